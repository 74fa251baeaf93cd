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

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{COMMAND_BATCH, Delete, DeleteChunk, Deleted};
use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::aged::Aged;
use self::rate_limit::DeletionLimit;
use self::reclaim::Reclaim;
use self::trash::TrashDemand;
use super::recovery::MemberState;
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::Command;
use crate::core::state::ops::FreeInodes;
use crate::core::state::tombstones::Tombstones;

pub(crate) use self::reclaim::{ChunkSizes, Need};
pub(crate) use self::trash::Purge;

/// Most orphans examined per tick.
const ORPHANS_PER_TICK: usize = 4096;
/// A record frees no further file after this many chunks, because applying it blocks all requests for milliseconds.
const FREED_CHUNKS: u64 = 4096;
/// Most tombstones examined per round.
const TOMBSTONES_PER_ROUND: usize = 8192;
/// Most stale replicas examined per round. Each takes longer than a tombstone, because its chunk's members are checked.
const STALE_PER_ROUND: usize = 4096;
/// The usual interval between rounds.
const ROUND_MS: u64 = 1_000;
/// The interval between rounds while a writer needs the space.
const URGENT_ROUND_MS: u64 = 250;
/// A tombstone outlives its replicas by a week. If a server was offline for longer, an operator decides about the
/// replicas that it brings back.
const HORIZON_S: i64 = 7 * 24 * 3600;
/// A server with less than 1/`SHORT_PARTS` of its space free deletes after at most `SHORT_DELAY_MS` (D2).
const SHORT_PARTS: u64 = 10;
const SHORT_DELAY_MS: u64 = 60_000;
/// Most stale replicas tracked. Later inventories report the others again.
const STALE_MAX: usize = 1 << 20;

/// A replica that is in no configuration.
#[derive(Clone, Copy, Debug)]
struct Stale {
    /// The last applied record when the replica was found to be stale.
    index: LogIndex,
    since: Micros,
    why: StaleReason,
    /// Its size, if it is a former replica of a coded chunk.
    former_bytes: u32,
}

/// Why a replica is stale.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StaleReason {
    /// A recovery excluded it, or a server's inventory reported it.
    LeftBehind,
    /// A logged graceful removal dropped it while the other members stayed.
    Left,
    /// It left a chunk that is at its goal without it, so its deletion needs no delay (D3).
    Surplus,
}

/// The progress of garbage collection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gc {
    freeing: bool,
    finishing: bool,
    orphan_cursor: Ino,
    last_round: Micros,
    /// Tombstones whose replicas are not all known to be deleted, ordered by the record that created them.
    unfinished: BTreeSet<(LogIndex, ChunkId)>,
    cursor: (LogIndex, ChunkId),
    /// Where this leader's first pass over the tombstones continues.
    unadopted: Option<ChunkId>,
    /// The subset of `unfinished` that belongs to discarded clones.
    discarded: BTreeSet<(LogIndex, ChunkId)>,
    /// Where the search for expired tombstones continues.
    horizon_cursor: ChunkId,
    /// The records older than the deletion delay, and (`soon`) older than the delay of servers that are short of space.
    old: Aged,
    soon: Aged,
    /// The chunks of each server's outstanding DELETE.
    busy: BTreeMap<ServerNum, Vec<ChunkId>>,
    /// The servers that have deleted their replica, per tombstone.
    deleted: BTreeMap<ChunkId, BTreeSet<ServerNum>>,
    stale: BTreeMap<(ChunkId, ServerNum), Stale>,
    stale_counts: BTreeMap<ServerNum, usize>,
    /// The sum over `stale`.
    former_bytes: u64,
    stale_cursor: (ChunkId, ServerNum),
    rate_limit: DeletionLimit,
    reclaim: Reclaim,
    trash: TrashDemand,
    /// The highest chunk whose tombstone this leader has expired.
    highest_expired: ChunkId,
}

impl Gc {
    /// Returns the state of a new leader.
    pub(crate) fn new(tombstones: &Tombstones) -> Gc {
        let mut gc = Gc { unadopted: Some(ChunkId(0)), ..Gc::default() };
        gc.adopt_tombstones(tombstones);
        gc
    }

    /// Takes over the next batch of the tombstones of earlier leaders. Millions at once would outlast the leader's lease.
    fn adopt_tombstones(&mut self, tombstones: &Tombstones) {
        let Some(from) = self.unadopted else { return };
        let mut rest = tombstones.iter_from(from);
        for (chunk, tombstone) in rest.by_ref().take(TOMBSTONES_PER_ROUND) {
            if !tombstone.done && self.unfinished.insert((tombstone.index, chunk)) {
                tombstone.servers.iter().for_each(|server| self.reclaim.add(*server, chunk, None));
            }
        }
        self.unadopted = rest.next().map(|(chunk, _)| chunk);
    }

    pub(super) fn inherit_ages(&mut self, before: Gc) {
        (self.old, self.soon) = (before.old, before.soon);
    }

    /// Returns the last records that are older than the delay, and than the delay of servers that are short of space.
    pub(super) fn age(&mut self, now: Micros, applied: LogIndex, delay_ms: u64) -> (LogIndex, LogIndex) {
        (
            self.old.advance(now, applied, delay_ms),
            self.soon.advance(now, applied, delay_ms.min(SHORT_DELAY_MS)),
        )
    }

    /// Adds a replica of unknown size to a server's pending deletions.
    pub(super) fn add_unsized(&mut self, server: ServerNum, chunk: ChunkId) {
        self.reclaim.add(server, chunk, None);
    }

    /// Returns whether a writer needs space that awaits deletion.
    pub(crate) fn is_urgent(&self, now: Micros) -> bool {
        self.reclaim.is_urgent(now)
    }

    /// Returns the next batch of unfinished tombstones of records up to `limit`. Wraps around after the last.
    fn next_unfinished(&mut self, limit: LogIndex) -> Vec<(LogIndex, ChunkId)> {
        let left = self.unfinished.range(self.cursor..).take_while(|(index, _)| *index <= limit);
        let next: Vec<(LogIndex, ChunkId)> = left.take(TOMBSTONES_PER_ROUND).copied().collect();
        let last = next.last().filter(|_| next.len() == TOMBSTONES_PER_ROUND);
        let after = |(index, chunk): &(LogIndex, ChunkId)| (*index, ChunkId(chunk.0.saturating_add(1)));
        self.cursor = last.map(after).unwrap_or_default();
        next
    }

    /// Records a replica that is in no configuration.
    pub(super) fn stale(&mut self, server: ServerNum, chunk: ChunkId, index: LogIndex, now: Micros) {
        if self.stale.len() < STALE_MAX
            && let Entry::Vacant(entry) = self.stale.entry((chunk, server))
        {
            *self.stale_counts.entry(server).or_default() += 1;
            entry.insert(Stale { index, since: now, why: StaleReason::LeftBehind, former_bytes: 0 });
        }
    }

    /// Records a stale replica that a graceful removal has left.
    pub(super) fn left(&mut self, server: ServerNum, chunk: ChunkId, index: LogIndex, now: Micros) {
        self.stale(server, chunk, index, now);
        self.set_stale_reason(server, chunk, StaleReason::Left);
    }

    /// Exempts a stale replica from the deletion delay, because it was above the goal.
    pub(crate) fn surplus(&mut self, server: ServerNum, chunk: ChunkId) {
        self.set_stale_reason(server, chunk, StaleReason::Surplus);
    }

    fn set_stale_reason(&mut self, server: ServerNum, chunk: ChunkId, why: StaleReason) {
        if let Some(stale) = self.stale.get_mut(&(chunk, server)) {
            stale.why = why;
        }
    }

    /// Returns the number of stale replicas that the hourly deletion limit defers.
    pub(crate) fn held(&self) -> u64 {
        self.rate_limit.held()
    }

    /// Counts the deletions in flight that are subject to the hourly limit.
    fn limited_in_flight(&self) -> u64 {
        let named =
            self.busy.iter().flat_map(|(server, chunks)| chunks.iter().map(|chunk| (*chunk, *server)));
        let counts = |named: &(ChunkId, ServerNum)| {
            self.stale.get(named).is_some_and(|stale| stale.why == StaleReason::LeftBehind)
        };
        named.filter(counts).count() as u64
    }

    /// Records that a stale replica is a member again.
    pub(super) fn not_stale(&mut self, server: ServerNum, chunk: ChunkId) {
        self.remove_stale(server, chunk);
    }

    fn remove_stale(&mut self, server: ServerNum, chunk: ChunkId) -> Option<Stale> {
        let stale = self.stale.remove(&(chunk, server))?;
        self.former_bytes -= u64::from(stale.former_bytes);
        self.stale_counts.entry(server).and_modify(|count| *count -= 1);
        Some(stale)
    }

    /// Records the size of a stale replica of a coded chunk.
    pub(super) fn count_former(&mut self, server: ServerNum, chunk: ChunkId, bytes: u64) {
        if let Some(stale) = self.stale.get_mut(&(chunk, server)).filter(|stale| stale.former_bytes == 0) {
            stale.former_bytes = bytes.try_into().unwrap_or(u32::MAX);
            self.former_bytes += u64::from(stale.former_bytes);
        }
    }

    pub(crate) fn former_bytes(&self) -> u64 {
        self.former_bytes
    }

    pub(super) fn is_surplus(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.stale.get(&(chunk, server)).is_some_and(|stale| stale.why == StaleReason::Surplus)
    }

    /// Returns whether the server has a stale replica that a backfill can start from.
    pub(crate) fn has_stale(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.stale.contains_key(&(chunk, server))
    }

    /// Returns the servers that have a stale replica of the chunk.
    pub(crate) fn stale_holders(&self, chunk: ChunkId) -> impl Iterator<Item = ServerNum> + '_ {
        self.stale.range((chunk, ServerNum(0))..=(chunk, ServerNum(u16::MAX))).map(|((_, server), _)| *server)
    }

    /// Counts the stale replicas of each server.
    pub(crate) fn stale_counts(&self) -> &BTreeMap<ServerNum, usize> {
        &self.stale_counts
    }

    /// Returns whether a DELETE of this replica is in flight.
    pub(crate) fn is_deleting(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.busy.get(&server).is_some_and(|chunks| chunks.contains(&chunk))
    }

    /// Returns whether an unknown chunk may have had a tombstone that this leader expired.
    pub(crate) fn may_have_expired(&self, chunk: ChunkId) -> bool {
        chunk <= self.highest_expired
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
        if self.engine.hold().is_active() {
            return;
        }
        self.replication.gc.adopt_tombstones(&self.state.tombstones);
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

    /// Frees unlinked inodes that no client has open. Waits until every session has reconnected, because a missing one
    /// may have any of them open.
    fn free_orphans(&mut self) {
        if self.replication.gc.freeing || !self.coherence.sessions().all_resumed() {
            return;
        }
        let from = self.replication.gc.orphan_cursor;
        let (mut inos, mut chunks, mut next) = (Vec::new(), 0, Ino(0));
        for ino in self.state.ns.orphans().skip_while(|ino| *ino < from).take(ORPHANS_PER_TICK) {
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

    /// Returns the expired tombstones in the next batch. Uses the wall clock, which survives restarts. A clock jump
    /// only changes how long the replicas of offline servers are recognised, and deletes no data.
    fn past_horizon(&mut self) -> Vec<ChunkId> {
        let keep_s = HORIZON_S.saturating_add_unsigned(self.config.gc_delay_ms / 1000);
        let (from, mut past, mut next) = (self.replication.gc.horizon_cursor, Vec::new(), ChunkId(0));
        for (chunk, tombstone) in self.state.tombstones.iter_from(from).take(TOMBSTONES_PER_ROUND) {
            next = ChunkId(chunk.0.saturating_add(1));
            // Replicas that are kept for an operator must not reappear as unknown chunks.
            let kept = self.state.accepted_losses.contains_key(&chunk)
                || self.state.comparison.unsaved(chunk).next().is_some();
            if tombstone.done && !kept && self.now.wall.sec.saturating_sub(tombstone.sec) > keep_s {
                past.push(chunk);
            }
        }
        self.replication.gc.horizon_cursor = next;
        past
    }

    /// Returns the servers whose disks are nearly full.
    fn short_of_space(&self) -> BTreeSet<ServerNum> {
        let is_short = |(total, free): (u64, u64)| free < total / SHORT_PARTS;
        let short = self.cluster.servers().iter().filter(|(_, live)| is_short(live.space()));
        short.map(|(server, _)| server).collect()
    }

    /// Adds delete orders for stale replicas. Returns whether some need a newer checkpoint first.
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
        let in_flight = self.replication.gc.limited_in_flight();
        let mut allowance = self.replication.gc.rate_limit.allowance(now, all, chunk_size, in_flight);
        let (mut last, mut examined, checkpoint) = (from, 0, self.majority_checkpoint());
        for ((chunk, server), stale) in self.replication.gc.stale.range(from..).take(STALE_PER_ROUND) {
            (last, examined) = ((*chunk, ServerNum(server.0.saturating_add(1))), examined + 1);
            let kept = self.state.accepted_losses.contains_key(chunk)
                || self.state.comparison.unsaved(*chunk).any(|unsaved| unsaved == *server);
            let meta = self.state.chunks.get(*chunk);
            let surplus = stale.why == StaleReason::Surplus && meta.is_some();
            // A replica that a recovery left behind keeps its delay for as long as its chunk lives.
            let is_expedited =
                expedited.contains(server) && (meta.is_none() || stale.why == StaleReason::Left);
            // A conversion must not cost a server the last of its space for long.
            let is_coded = meta.as_ref().is_some_and(ChunkMeta::is_coded);
            let age_ms = now.ms_since(stale.since);
            let is_due = age_ms >= self.config.gc_delay_ms
                || (is_coded && short.contains(server) && age_ms >= SHORT_DELAY_MS);
            if kept || (!surplus && !is_expedited && !is_due) {
                continue;
            }
            // A server that is down must not use up the hourly allowance.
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
                    // A server that is short of space is exempt, or applications would get ENOSPC because of stale
                    // data.
                    let is_limited = stale.why == StaleReason::LeftBehind && !short.contains(server);
                    if is_limited && !allowance.take(self.chunk_bytes(&meta)) {
                        continue;
                    }
                    // The stale replica belongs to a configuration before the current one, or is from an abandoned build.
                    let before =
                        dfs_proto::ids::ConfigNum(meta.config.0.saturating_sub(u32::from(!is_coded)));
                    Some((meta.version, before))
                }
            };
            let order = DeleteChunk { chunk: *chunk, up_to, tombstone: index, surplus: surplus || is_coded };
            orders.entry(*server).or_default().push(order);
        }
        let ended = examined < STALE_PER_ROUND;
        self.replication.gc.stale_cursor = if ended { (ChunkId(0), ServerNum(0)) } else { last };
        self.replication.gc.rate_limit.defer(allowance.held, ended);
        wants_checkpoint
    }

    /// Returns whether a stale replica can be deleted (D5). It may hold the last copy of some data until all members
    /// have synced and the digest is logged, and also while members are offline. For a coded chunk, every fragment must serve (E3).
    fn is_spare(&self, server: ServerNum, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        if let Some(health) = self.health_of(chunk, meta) {
            let is_member =
                meta.layout.replicas().contains(server) || self.replication.backfills.is_building(chunk);
            return !is_member && (health.is_whole() || planted!(ReplicasDeletedEarly));
        }
        let holds = meta.layout.is_held_by(server) || meta.learners.contains(&server);
        // This server may be a learner whose record is proposed but not applied.
        let holds = holds || self.replication.backfills.is_running(chunk);

        let serves = |(at, member): (usize, ServerNum)| {
            matches!(self.member_state(chunk, meta, at, member), MemberState::Serving(_))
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
            let pending_call = PendingCall::Delete { server, chunks: named.clone() };
            if self.call(server, &request, pending_call, COMMAND_DEADLINE_MS, checkpoint) {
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
            let stale = self.replication.gc.remove_stale(server, *chunk);
            if let Some(meta) = self.state.chunks.get(*chunk)
                && stale.is_some_and(|stale| stale.why == StaleReason::LeftBehind)
            {
                let bytes = self.chunk_bytes(&meta);
                self.replication.gc.rate_limit.deleted(bytes);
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
        self.replication.gc.reclaim.expire(&forget);
        let highest_expired = forget.iter().max().copied().unwrap_or_default();
        if self.propose_own(Command::Tombstones { done: done.clone(), forget }) {
            self.replication.gc.finishing = true;
            self.replication.gc.highest_expired = self.replication.gc.highest_expired.max(highest_expired);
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
    fn unfinished_tombstones_are_visited_in_batches_oldest_first() {
        let mut tombstones = Tombstones::default();
        let (all, few) = (3 * TOMBSTONES_PER_ROUND as u64, TOMBSTONES_PER_ROUND as u64 + 5);
        for chunk in 0..all {
            let (index, version, done) = (LogIndex(all - chunk), ChunkVersion(1), chunk < all - few);
            tombstones
                .insert(ChunkId(chunk), Tombstone { index, sec: 0, version, servers: Box::default(), done });
        }
        let mut gc = Gc::new(&tombstones);
        (0..2).for_each(|_| gc.adopt_tombstones(&tombstones));
        assert_eq!(gc.unadopted, None);
        for _ in 0..2 {
            let turns = [gc.next_unfinished(LogIndex(all)), gc.next_unfinished(LogIndex(all))];
            assert_eq!([turns[0].len(), turns[1].len()], [TOMBSTONES_PER_ROUND, 5]);
            assert!(turns.iter().flatten().map(|(index, _)| index.0).eq(1..=few));
        }
        assert_eq!(gc.next_unfinished(LogIndex(7)).len(), 7);
    }
}
