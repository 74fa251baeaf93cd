//! Garbage collection of inodes without names and handles, replicas of chunks with a tombstone, and stale
//! replicas.
//!
//! Invariant (the master's part of I17): a replica is deleted only for a logged decision that the durable
//! checkpoints of a majority of the masters contain. The deletion also waits for its delay, unless a writer needs the space ([`reclaim`]).
//! A missing or extra replica in an inventory never causes a deletion by itself.

mod aged;
mod backlog;
mod clones;
mod rate_limit;
mod reclaim;
mod trash;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{COMMAND_BATCH, Delete, DeleteChunk, Deleted};
use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::aged::Aged;
use self::rate_limit::Brake;
use self::reclaim::Reclaim;
use self::trash::TrashDemand;
use super::recovery::MemberStanding;
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::Asked;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::Command;
use crate::core::state::ops::FreeInodes;
use crate::core::state::tombstones::Tombstones;

pub(crate) use self::reclaim::{ChunkSizes, Need};

/// Orphans looked at in a tick.
const ORPHANS: usize = 4096;
/// With so many chunks a record frees no further file: it takes some milliseconds, in which nobody else is served.
const FREED_CHUNKS: u64 = 4096;
/// Tombstones looked at in a round.
const TOMBSTONES: usize = 8192;
/// Old replicas looked at in a round: their members' standing takes longer.
const OLD: usize = 4096;
/// Rounds come once a second.
const ROUND_MS: u64 = 1_000;
/// The interval between rounds while a writer needs the space.
const URGENT_ROUND_MS: u64 = 250;
/// A tombstone outlives its replicas by a week: a server that was away for longer is looked at by a
/// person before what it brings back is believed.
const HORIZON_S: i64 = 7 * 24 * 3600;
/// A server with less than one part in so many free gets its space back sooner, but not before this (D2).
const SHORT_PARTS: u64 = 10;
const SHORT_DELAY_MS: u64 = 60_000;
/// Replicas to delete that are remembered; inventories name the others again.
const STALE_MAX: usize = 1 << 20;

/// A replica that no configuration counts on.
#[derive(Clone, Copy, Debug)]
struct Stale {
    /// What the log held when it was known to be stale.
    index: LogIndex,
    since: Micros,
    why: Why,
}

/// How it came to be one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Why {
    /// A recovery went on without it, or a server brought it back.
    LeftBehind,
    /// The log had it leave while others stayed.
    Left,
    /// The same, and a configuration was content without it: nobody need wait (D3).
    Surplus,
}

/// What is under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gc {
    freeing: bool,
    finishing: bool,
    orphan_cursor: Ino,
    last_round: Micros,
    /// Tombstones whose replicas are not all known to be gone, by the records that made them.
    unfinished: BTreeSet<(LogIndex, ChunkId)>,
    cursor: (LogIndex, ChunkId),
    /// Those of them that are of discarded clones.
    discarded: BTreeSet<(LogIndex, ChunkId)>,
    /// Where the search for tombstones that are past their time goes on.
    horizon_cursor: ChunkId,
    /// Records older than the delay, and than the one of servers that are short of space.
    old: Aged,
    soon: Aged,
    /// Servers that have been told to delete these and have not answered.
    busy: BTreeMap<ServerNum, Vec<ChunkId>>,
    /// Which servers of a tombstone have deleted.
    deleted: BTreeMap<ChunkId, BTreeSet<ServerNum>>,
    stale: BTreeMap<(ServerNum, ChunkId), Stale>,
    stale_cursor: (ServerNum, ChunkId),
    brake: Brake,
    reclaim: Reclaim,
    trash: TrashDemand,
    /// The highest chunk whose tombstone this leader has given up.
    forgotten: ChunkId,
}

impl Gc {
    /// Returns the state of a new leader.
    pub(crate) fn new(tombstones: &Tombstones) -> Gc {
        let mut gc = Gc::default();
        for (chunk, tombstone) in tombstones.iter_from(ChunkId(0)).filter(|(_, tombstone)| !tombstone.done) {
            gc.unfinished.insert((tombstone.index, chunk));
            tombstone.servers.iter().for_each(|server| gc.reclaim.add(*server, chunk, None));
        }
        gc
    }

    pub(super) fn inherit_ages(&mut self, before: Gc) {
        (self.old, self.soon) = (before.old, before.soon);
    }

    /// Returns the last records that are older than the delay, and than the delay of servers that are short of space.
    pub(super) fn age(&mut self, now: Micros, applied: LogIndex, delay_ms: u64) -> (LogIndex, LogIndex) {
        (self.old.look(now, applied, delay_ms), self.soon.look(now, applied, delay_ms.min(SHORT_DELAY_MS)))
    }

    /// Adds a replica of unknown size to a server's pending deletions.
    pub(super) fn add_unsized(&mut self, server: ServerNum, chunk: ChunkId) {
        self.reclaim.add(server, chunk, None);
    }

    /// Returns whether a writer needs space that awaits deletion.
    pub(crate) fn is_urgent(&self, now: Micros) -> bool {
        self.reclaim.is_urgent(now)
    }

    /// Unfinished tombstones of records up to `limit`: each call gives the next ones, and begins again after the last.
    fn next_unfinished(&mut self, limit: LogIndex) -> Vec<(LogIndex, ChunkId)> {
        let left = self.unfinished.range(self.cursor..).take_while(|(index, _)| *index <= limit);
        let next: Vec<(LogIndex, ChunkId)> = left.take(TOMBSTONES).copied().collect();
        let last = next.last().filter(|_| next.len() == TOMBSTONES);
        let after = |(index, chunk): &(LogIndex, ChunkId)| (*index, ChunkId(chunk.0.saturating_add(1)));
        self.cursor = last.map(after).unwrap_or_default();
        next
    }

    /// A server has a replica that it should not have.
    pub(super) fn stale(&mut self, server: ServerNum, chunk: ChunkId, index: LogIndex, now: Micros) {
        if self.stale.len() < STALE_MAX {
            self.stale.entry((server, chunk)).or_insert(Stale { index, since: now, why: Why::LeftBehind });
        }
    }

    /// The log had it leave.
    pub(super) fn left(&mut self, server: ServerNum, chunk: ChunkId, index: LogIndex, now: Micros) {
        self.stale(server, chunk, index, now);
        self.is_stale_for(server, chunk, Why::Left);
    }

    /// A replica above the goal has left, which nobody need wait for.
    pub(crate) fn surplus(&mut self, server: ServerNum, chunk: ChunkId) {
        self.is_stale_for(server, chunk, Why::Surplus);
    }

    fn is_stale_for(&mut self, server: ServerNum, chunk: ChunkId, why: Why) {
        if let Some(stale) = self.stale.get_mut(&(server, chunk)) {
            stale.why = why;
        }
    }

    /// Old replicas that wait because very many went within the hour.
    pub(crate) fn held(&self) -> u64 {
        self.brake.held()
    }

    /// Orders under way for replicas that count for the brake.
    fn braked_under_way(&self) -> u64 {
        let named =
            self.busy.iter().flat_map(|(server, chunks)| chunks.iter().map(|chunk| (*server, *chunk)));
        let counts = |named: &(ServerNum, ChunkId)| {
            self.stale.get(named).is_some_and(|stale| stale.why == Why::LeftBehind)
        };
        named.filter(counts).count() as u64
    }

    /// It became a member again.
    pub(super) fn not_stale(&mut self, server: ServerNum, chunk: ChunkId) {
        self.stale.remove(&(server, chunk));
    }

    /// Whether it has an old replica that a fill can start from.
    pub(crate) fn has_stale(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.stale.contains_key(&(server, chunk))
    }

    /// Servers that have a replica of the chunk which no configuration counts on.
    pub(crate) fn stale_holders(&self, chunk: ChunkId) -> impl Iterator<Item = ServerNum> + '_ {
        self.stale.keys().filter(move |(_, of)| *of == chunk).map(|(server, _)| *server)
    }

    /// How many replicas of each server go.
    pub(crate) fn stale_counts(&self) -> BTreeMap<ServerNum, usize> {
        let mut counts = BTreeMap::new();
        self.stale.keys().for_each(|(server, _)| *counts.entry(*server).or_insert(0) += 1);
        counts
    }

    /// Whether an order to delete is under way there.
    pub(crate) fn is_deleting(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.busy.get(&server).is_some_and(|chunks| chunks.contains(&chunk))
    }

    /// Whether a chunk that is nowhere may have had a tombstone under this leader.
    pub(crate) fn may_have_forgotten(&self, chunk: ChunkId) -> bool {
        chunk <= self.forgotten
    }

    pub(super) fn freed(&mut self) {
        self.freeing = false;
    }

    pub(super) fn finished(&mut self) {
        self.finishing = false;
    }
}

impl Core {
    /// Frees orphans and deletes replicas. Stale replicas of `raising` chunks stay, because a backfill may resume from them.
    pub(crate) fn gc_tick(&mut self, raising: &BTreeSet<ChunkId>) {
        if self.engine.hold().stands() {
            return;
        }
        self.free_orphans();
        let now = self.now.mono;
        let interval_ms = if self.replication.gc.is_urgent(now) { URGENT_ROUND_MS } else { ROUND_MS };
        if now.ms_since(self.replication.gc.last_round) >= interval_ms {
            self.replication.gc.last_round = now;
            self.replication
                .gc
                .reclaim
                .open_orphans
                .retain(|ino, _| self.state.ns.inode(*ino).is_ok_and(|inode| inode.nlink == 0));
            self.end_avoidable_waits();
            self.reclaim_for_repair();
            self.delete_round(raising);
        }
    }

    /// Frees nameless inodes that nobody has open. Until every session has spoken, one that has not may
    /// have any of them open.
    fn free_orphans(&mut self) {
        if self.replication.gc.freeing || !self.coherence.sessions().all_spoke() {
            return;
        }
        let from = self.replication.gc.orphan_cursor;
        let (mut inos, mut chunks, mut next) = (Vec::new(), 0, Ino(0));
        for ino in self.state.ns.orphans().skip_while(|ino| *ino < from).take(ORPHANS) {
            next = Ino(ino.0 + 1);
            // A truncation in progress ends with its file: it may be waiting for the space that this frees.
            if self.coherence.grants().is_in_use(ino) {
                self.replication.gc.reclaim.open_orphans.entry(ino).or_insert(self.now.mono);
                continue;
            }
            inos.push(ino);
            chunks += self.state.ns.inode(ino).map_or(0, |inode| self.state.ns.allocated_chunks(ino, &inode));
            if chunks >= FREED_CHUNKS {
                break;
            }
        }
        self.replication.gc.orphan_cursor = next;
        if !inos.is_empty() {
            self.replication.gc.freeing = self.propose_own(Command::FreeInodes(FreeInodes { inos }));
        }
    }

    fn delete_round(&mut self, raising: &BTreeSet<ChunkId>) {
        let mut orders: BTreeMap<ServerNum, Vec<DeleteChunk>> = BTreeMap::new();
        let (mut done, mut wants_checkpoint) = (Vec::new(), false);
        let (now, applied, delay_ms) = (self.now.mono, self.state.applied, self.config.gc_delay_ms);
        let (old, soon) = self.replication.gc.age(now, applied, delay_ms);
        let (short, checkpoint) = (self.short_of_space(), self.majority_checkpoint());
        let expedited = self.replication.gc.reclaim.expedited(now);
        let limit = if short.is_empty() { old } else { soon };
        let limit = if expedited.is_empty() { limit } else { applied };
        let mut tombstones = self.replication.gc.next_discarded();
        let others = self.replication.gc.next_unfinished(limit);
        tombstones.extend(others.into_iter().filter(|key| !self.replication.gc.discarded.contains(key)));
        for (index, chunk) in tombstones {
            let Some(tombstone) = self.state.tombstones.get(chunk).filter(|tombstone| !tombstone.done) else {
                self.replication.gc.unfinished.remove(&(index, chunk));
                continue;
            };
            let is_discarded = self.replication.gc.discarded.contains(&(index, chunk));
            let is_due = |server: &ServerNum| {
                is_discarded
                    || index <= old
                    || (index <= soon && short.contains(server))
                    || expedited.contains(server)
            };
            if index > old && !tombstone.servers.iter().any(is_due) {
                continue;
            }
            if index > checkpoint {
                wants_checkpoint = true;
                continue;
            }
            let gone = self.replication.gc.deleted.get(&chunk);
            let left =
                tombstone.servers.iter().filter(|server| !gone.is_some_and(|gone| gone.contains(server)));
            let mut any = false;
            // If a removed server returns, its inventory reports the replica.
            for server in left.filter(|server| !self.is_unlisted(**server)) {
                any = true;
                if !is_due(server) {
                    continue;
                }
                let order = DeleteChunk { chunk, up_to: None, tombstone: index, surplus: is_discarded };
                orders.entry(*server).or_default().push(order);
            }
            if !any {
                done.push(chunk);
            }
        }
        wants_checkpoint |= self.order_stale(&short, &expedited, raising, &mut orders);
        if wants_checkpoint {
            self.request_majority_checkpoint();
        }
        self.send_orders(orders);
        let forget = self.past_horizon();
        self.finish_tombstones(done, forget);
    }

    /// Finished tombstones that are past their time, among the next ones. By the time of day, which outlives this
    /// process: when it jumps, servers that were away are recognised for less long or for longer, and nothing is
    /// deleted for that.
    fn past_horizon(&mut self) -> Vec<ChunkId> {
        let keep_s = HORIZON_S.saturating_add_unsigned(self.config.gc_delay_ms / 1000);
        let (from, mut past, mut next) = (self.replication.gc.horizon_cursor, Vec::new(), ChunkId(0));
        for (chunk, tombstone) in self.state.tombstones.iter_from(from).take(TOMBSTONES) {
            next = ChunkId(chunk.0.saturating_add(1));
            // What a person is to look at must not come back as a chunk that nobody knows.
            let kept = self.state.given_up.contains_key(&chunk);
            if tombstone.done && !kept && self.now.wall.sec.saturating_sub(tombstone.sec) > keep_s {
                past.push(chunk);
            }
        }
        self.replication.gc.horizon_cursor = next;
        past
    }

    /// Servers whose disks are about to be full.
    fn short_of_space(&self) -> BTreeSet<ServerNum> {
        let is_short = |(total, free): (u64, u64)| free < total / SHORT_PARTS;
        let short = self.cluster.servers().iter().filter(|(_, live)| is_short(live.space()));
        short.map(|(server, _)| server).collect()
    }

    /// Adds orders for replicas that configurations left behind. Whether a checkpoint is needed first.
    fn order_stale(
        &mut self,
        short: &BTreeSet<ServerNum>,
        expedited: &BTreeSet<ServerNum>,
        raising: &BTreeSet<ChunkId>,
        orders: &mut BTreeMap<ServerNum, Vec<DeleteChunk>>,
    ) -> bool {
        let mut wants_checkpoint = false;
        let (now, from) = (self.now.mono, self.replication.gc.stale_cursor);
        let (all, chunk_size) =
            (self.cluster.census().amount(), u64::from(self.state.ns.chunk_size().bytes()));
        let under_way = self.replication.gc.braked_under_way();
        let mut room = self.replication.gc.brake.room(now, all, chunk_size, under_way);
        let (mut last, mut looked, checkpoint) = (from, 0, self.majority_checkpoint());
        for ((server, chunk), stale) in self.replication.gc.stale.range(from..).take(OLD) {
            (last, looked) = ((*server, ChunkId(chunk.0.saturating_add(1))), looked + 1);
            let kept = self.state.given_up.contains_key(chunk);
            let meta = self.state.chunks.get(*chunk);
            let surplus = stale.why == Why::Surplus && meta.is_some();
            // A replica that a recovery left behind keeps its delay for as long as its chunk lives.
            let is_expedited = expedited.contains(server) && (meta.is_none() || stale.why == Why::Left);
            if kept || (!surplus && !is_expedited && now.ms_since(stale.since) < self.config.gc_delay_ms) {
                continue;
            }
            // Who can't be told must not use up what may go.
            if !self.cluster.servers().is_up(*server, now) {
                continue;
            }
            let tombstone = self.state.tombstones.get(*chunk);
            let index = tombstone.map_or(stale.index, |tombstone| tombstone.index);
            if index > checkpoint {
                wants_checkpoint = true;
                continue;
            }
            let up_to = match meta {
                None if tombstone.is_some() || planted!(DeleteFromInventory) => None,
                None => continue,
                Some(meta) => {
                    if raising.contains(chunk) || !self.is_spare(*server, *chunk, &meta) {
                        continue;
                    }
                    // Where there is no room, programs would be told so for the sake of old bytes.
                    let braked = stale.why == Why::LeftBehind && !short.contains(server);
                    if braked && !room.take(self.chunk_bytes(&meta)) {
                        continue;
                    }
                    // What it has is of an earlier configuration than the one it is not in.
                    let before = dfs_proto::ids::ConfigNum(meta.config.0.saturating_sub(1));
                    Some((meta.version, before))
                }
            };
            let order = DeleteChunk { chunk: *chunk, up_to, tombstone: index, surplus };
            orders.entry(*server).or_default().push(order);
        }
        let ended = looked < OLD;
        self.replication.gc.stale_cursor = if ended { (ServerNum(0), ChunkId(0)) } else { last };
        self.replication.gc.brake.hold(room.held, ended);
        wants_checkpoint
    }

    /// D5: whether a replica that is no member's can go. Until every member has all of it on its disk, and the log what it
    /// hashes to, an old replica may be the last that holds something; and so it may while members are away.
    fn is_spare(&self, server: ServerNum, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let holds = meta.layout.is_held_by(server) || meta.learners.contains(&server);
        // A learner whose record is on its way to the log may be this server.
        let holds = holds || self.replication.backfills.is_running(chunk);

        let serves = |(at, member): (usize, ServerNum)| {
            matches!(self.member_standing(chunk, meta, at, member), MemberStanding::Serving(_))
        };
        !holds
            && meta.is_active()
            && !meta.open
            && self.faults(chunk, meta).is_none()
            && meta.layout.replicas().iter().enumerate().filter(|member| serves(*member)).count()
                >= self.state.goal_of(meta)
    }

    fn send_orders(&mut self, orders: BTreeMap<ServerNum, Vec<DeleteChunk>>) {
        let (term, checkpoint) = (self.term(), self.majority_checkpoint());
        for (server, mut chunks) in orders {
            let up = self.cluster.servers().is_up(server, self.now.mono);
            if !up || self.replication.gc.busy.contains_key(&server) {
                continue;
            }
            chunks.truncate(COMMAND_BATCH);
            let named: Vec<ChunkId> = chunks.iter().map(|order| order.chunk).collect();
            let request = Delete { term, checkpoint, chunks };
            let asked = Asked::Delete { server, chunks: named.clone() };
            if self.call(server, &request, asked, COMMAND_DEADLINE_MS, checkpoint) {
                self.replication.gc.busy.insert(server, named);
            }
        }
    }

    pub(crate) fn deleted(&mut self, server: ServerNum, chunks: &[ChunkId], result: Result<Deleted, Status>) {
        self.replication.gc.busy.remove(&server);
        let results = result.map(|deleted| deleted.results).unwrap_or_default();
        let mut removed = Vec::new();
        for (chunk, status) in chunks.iter().zip(results) {
            if status != Status::Ok {
                log::warn!(chunk:%, server:%; "cannot delete a replica: {status}; retrying");
                continue;
            }
            removed.push(*chunk);
            let stale = self.replication.gc.stale.remove(&(server, *chunk));
            if let Some(meta) = self.state.chunks.get(*chunk)
                && stale.is_some_and(|stale| stale.why == Why::LeftBehind)
            {
                let bytes = self.chunk_bytes(&meta);
                self.replication.gc.brake.deleted(bytes);
            }
            if self.state.tombstones.get(*chunk).is_some_and(|tombstone| !tombstone.done) {
                self.replication.gc.deleted.entry(*chunk).or_default().insert(server);
            }
        }
        let free = self.cluster.servers().get(server).map_or(0, |live| live.space().1);
        self.replication.gc.reclaim.deleted(server, &removed, self.now.mono, free);
    }

    fn finish_tombstones(&mut self, done: Vec<ChunkId>, forget: Vec<ChunkId>) {
        if self.replication.gc.finishing || (done.is_empty() && forget.is_empty()) {
            return;
        }
        forget.iter().for_each(|chunk| self.replication.gc.reclaim.expire(*chunk));
        let forgotten = forget.iter().max().copied().unwrap_or_default();
        if self.propose_own(Command::Tombstones { done: done.clone(), forget }) {
            self.replication.gc.finishing = true;
            self.replication.gc.forgotten = self.replication.gc.forgotten.max(forgotten);
            done.iter().for_each(|chunk| {
                self.replication.gc.deleted.remove(chunk);
                if let Some(tombstone) = self.state.tombstones.get(*chunk) {
                    self.replication.gc.unfinished.remove(&(tombstone.index, *chunk));
                }
            });
        }
    }

    /// Queues the replicas of a chunk that has just received its tombstone for deletion.
    pub(crate) fn schedule_deletion(&mut self, chunk: ChunkId, sizes: &ChunkSizes) {
        if let Some(bytes) = sizes.get(&chunk) {
            self.add_to_backlogs(chunk, *bytes);
        }
        let made = self.state.tombstones.get(chunk).map(|tombstone| (tombstone.index, chunk));
        self.replication.gc.unfinished.extend(made);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::ChunkVersion;

    use super::*;
    use crate::core::state::tombstones::Tombstone;

    #[test]
    fn unfinished_tombstones_take_turns_the_oldest_first_and_no_finished_one_does() {
        let mut tombstones = Tombstones::default();
        let (all, few) = (3 * TOMBSTONES as u64, TOMBSTONES as u64 + 5);
        for chunk in 0..all {
            let (index, version, done) = (LogIndex(all - chunk), ChunkVersion(1), chunk < all - few);
            tombstones
                .insert(ChunkId(chunk), Tombstone { index, sec: 0, version, servers: Box::default(), done });
        }
        let mut gc = Gc::new(&tombstones);
        for _ in 0..2 {
            let turns = [gc.next_unfinished(LogIndex(all)), gc.next_unfinished(LogIndex(all))];
            assert_eq!([turns[0].len(), turns[1].len()], [TOMBSTONES, 5]);
            assert!(turns.iter().flatten().map(|(index, _)| index.0).eq(1..=few));
        }
        assert_eq!(gc.next_unfinished(LogIndex(7)).len(), 7);
    }
}
