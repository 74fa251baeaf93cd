//! Chooses the orphans to free and the replicas to delete, a round at a time, and sends the orders.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{COMMAND_BATCH, Delete, DeleteChunk, Deleted};
use dfs_proto::ids::{ChunkId, ConfigNum, Ino, LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;

use super::{Gc, SHORT_DELAY_MS, SHORT_PARTS, StaleReason, TOMBSTONES_PER_ROUND};
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::cluster::liveness::Inventory;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::replication::{Context, ReplicaView, Replication, context};
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::Command;
use crate::core::state::ops::FreeInodes;

/// Most orphans examined per tick.
const ORPHANS_PER_TICK: usize = 4096;
/// A record frees no further file after this many chunks, because applying it blocks all requests for milliseconds.
const FREED_CHUNKS: u64 = 4096;
/// Most stale replicas examined per round. Each takes longer than a tombstone, because its chunk's members are checked.
const STALE_PER_ROUND: usize = 4096;
/// The usual interval between rounds.
const ROUND_MS: u64 = 1_000;
/// The interval between rounds while a writer needs the space.
const URGENT_ROUND_MS: u64 = 250;
/// A tombstone outlives its replicas by a week. If a server was offline for longer, an operator decides about the
/// replicas that it brings back.
const HORIZON_S: i64 = 7 * 24 * 3600;

/// One round of deletions.
#[derive(Debug)]
struct Round {
    /// The last record that the checkpoints of a majority include.
    checkpoint: LogIndex,
    /// The servers whose disks are nearly full, and those that delete without delay.
    short: BTreeSet<ServerNum>,
    expedited: BTreeSet<ServerNum>,
    orders: BTreeMap<ServerNum, Vec<DeleteChunk>>,
    /// Some deletions need a newer checkpoint first.
    wants_checkpoint: bool,
}

impl Gc {
    /// Returns the next unlinked inodes that no client has open. Waits until every session has reconnected, because a missing
    /// one may have any of them open.
    fn next_orphans(&mut self, cx: &Context<'_>) -> Vec<Ino> {
        if self.freeing || !cx.coherence.sessions().all_resumed() {
            return Vec::new();
        }
        let from = self.orphan_cursor;
        let (mut inos, mut chunks, mut next) = (Vec::new(), 0, Ino(0));
        for ino in cx.state.ns.orphans().skip_while(|ino| *ino < from).take(ORPHANS_PER_TICK) {
            next = Ino(ino.0 + 1);
            // A truncation in progress ends with its file: it may be waiting for the space that this frees.
            if cx.coherence.grants().is_in_use(ino) {
                self.reclaim.open_orphans.entry(ino).or_insert(cx.now.mono);
                continue;
            }
            inos.push(ino);
            chunks += cx.state.ns.inode(ino).map_or(0, |inode| cx.state.ns.allocated_chunks(ino, &inode));
            if chunks >= FREED_CHUNKS {
                break;
            }
        }
        self.orphan_cursor = next;
        inos
    }

    /// Begins a round, if one is due.
    fn begin_round(&mut self, cx: &Context<'_>, checkpoint: LogIndex) -> Option<Round> {
        let now = cx.now.mono;
        let interval_ms = if self.is_urgent(now) { URGENT_ROUND_MS } else { ROUND_MS };
        if now.ms_since(self.last_round) < interval_ms {
            return None;
        }
        self.last_round = now;
        let is_orphan = |ino: &Ino| cx.state.ns.inode(*ino).is_ok_and(|inode| inode.nlink == 0);
        self.reclaim.open_orphans.retain(|ino, _| is_orphan(ino));
        self.end_avoidable_waits(cx);
        self.reclaim_for_repair(cx);
        let is_short = |(total, free): (u64, u64)| free < total / SHORT_PARTS;
        let short = cx.cluster.servers().iter().filter(|(_, live)| is_short(live.space()));
        Some(Round {
            checkpoint,
            short: short.map(|(server, _)| server).collect(),
            expedited: self.reclaim.expedited(now),
            orders: BTreeMap::new(),
            wants_checkpoint: false,
        })
    }

    /// Adds delete orders for the replicas of tombstones. Returns the tombstones that have no replica left.
    fn order_tombstoned(&mut self, cx: &Context<'_>, round: &mut Round) -> Vec<ChunkId> {
        let Round { checkpoint, short, expedited, orders, wants_checkpoint } = round;
        let (mut done, applied) = (Vec::new(), cx.state.applied);
        let (old, soon) = self.age(cx.now.mono, applied, cx.config.gc_delay_ms);
        let limit = if short.is_empty() { old } else { soon };
        let limit = if expedited.is_empty() { limit } else { applied };
        let mut tombstones = self.next_discarded();
        let others = self.next_unfinished(limit);
        tombstones.extend(others.into_iter().filter(|key| !self.discarded.contains(key)));
        for (index, chunk) in tombstones {
            let Some(tombstone) = cx.state.tombstones.get(chunk).filter(|tombstone| !tombstone.done) else {
                self.unfinished.remove(&(index, chunk));
                continue;
            };
            let is_discarded = self.discarded.contains(&(index, chunk));
            let is_due = |server: &ServerNum| {
                is_discarded
                    || index <= old
                    || (index <= soon && short.contains(server))
                    || expedited.contains(server)
            };
            if index > old && !tombstone.servers.iter().any(is_due) {
                continue;
            }
            if index > *checkpoint {
                *wants_checkpoint = true;
                continue;
            }
            let gone = self.deleted.get(&chunk);
            // If a removed server returns, its inventory reports the replica.
            let is_left = |server: &ServerNum| {
                !gone.is_some_and(|gone| gone.contains(server))
                    && !cx.cluster.is_unlisted(cx.state, *server, cx.now.mono)
            };
            let mut left = tombstone.servers.iter().copied().filter(is_left).peekable();
            if left.peek().is_none() {
                done.push(chunk);
            }
            for server in left.filter(is_due) {
                let order = DeleteChunk { chunk, up_to: None, tombstone: index, surplus: is_discarded };
                orders.entry(server).or_default().push(order);
            }
        }
        done
    }

    /// Returns the expired tombstones in the next batch. Uses the wall clock, which survives restarts. That clock can jump, so
    /// the monotonic one must agree unless every server has reported its replicas.
    fn past_horizon(&mut self, cx: &Context<'_>) -> Vec<ChunkId> {
        let (keep_s, now) = (HORIZON_S.saturating_add_unsigned(cx.config.gc_delay_ms / 1000), cx.now.mono);
        let ancient = self.ancient.advance(now, cx.state.applied, keep_s.unsigned_abs().saturating_mul(1000));
        let have_reported = cx.cluster.servers().iter().all(|(server, live)| {
            (cx.cluster.servers().is_up(server, now) && live.inventory == Inventory::Complete)
                || cx.cluster.is_unlisted(cx.state, server, now)
        });
        let (from, mut past, mut next) = (self.horizon_cursor, Vec::new(), ChunkId(0));
        for (chunk, tombstone) in cx.state.tombstones.iter_from(from).take(TOMBSTONES_PER_ROUND) {
            next = ChunkId(chunk.0.saturating_add(1));
            // Replicas that are kept for an operator must not reappear as unknown chunks.
            let kept = cx.state.accepted_losses.contains_key(&chunk)
                || cx.state.comparison.unsaved(chunk).next().is_some();
            let is_due = tombstone.done && !kept && cx.now.wall.sec.saturating_sub(tombstone.sec) > keep_s;
            if is_due
                && (tombstone.index <= ancient
                    || (have_reported && self.stale_holders(chunk).next().is_none()))
            {
                past.push(chunk);
            }
        }
        self.horizon_cursor = next;
        past
    }

    pub(crate) fn deleted(
        &mut self,
        cx: &Context<'_>,
        server: ServerNum,
        chunks: &[ChunkId],
        result: Result<Deleted, Status>,
    ) {
        self.busy.remove(&server);
        let results = result.map(|deleted| deleted.results).unwrap_or_default();
        let mut removed = Vec::new();
        for (chunk, status) in chunks.iter().zip(results) {
            if status != Status::Ok {
                log::warn!(chunk:%, server:%; "cannot delete a replica: {status}; retrying");
                continue;
            }
            removed.push(*chunk);
            let stale = self.remove_stale(server, *chunk);
            if let Some(meta) = cx.state.chunks.get(*chunk)
                && stale.is_some_and(|stale| stale.why == StaleReason::LeftBehind)
            {
                self.rate_limit.deleted(cx.state.chunk_bytes(&meta));
            }
            if cx.state.tombstones.get(*chunk).is_some_and(|tombstone| !tombstone.done) {
                self.deleted.entry(*chunk).or_default().insert(server);
            }
        }
        let free = cx.cluster.servers().get(server).map_or(0, |live| live.space().1);
        self.reclaim.deleted(server, &removed, cx.now.mono, free);
    }

    fn tombstones_proposed(&mut self, state: &State, done: &[ChunkId], highest_expired: ChunkId) {
        self.finishing = true;
        self.highest_expired = self.highest_expired.max(highest_expired);
        for chunk in done {
            self.deleted.remove(chunk);
            if let Some(tombstone) = state.tombstones.get(*chunk) {
                self.unfinished.remove(&(tombstone.index, *chunk));
            }
        }
    }
}

impl ReplicaView<'_> {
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
        let members = meta.layout.replicas().iter().enumerate();
        let serving = members.filter(|&(at, member)| self.serves(chunk, meta, at, member));

        !holds
            && meta.is_active()
            && !meta.open
            && self.faults(chunk, meta).is_none()
            && serving.count() >= self.state.goal_of(meta)
    }
}

impl Replication {
    /// Adds delete orders for stale replicas.
    fn order_stale(&mut self, cx: &Context<'_>, round: &mut Round, raising: &BTreeSet<ChunkId>) {
        let Round { checkpoint, short, expedited, orders, wants_checkpoint } = round;
        let (now, from) = (cx.now.mono, self.gc.stale_cursor);
        let (all, chunk_size) =
            (cx.cluster.census().counts().all, u64::from(cx.state.ns.chunk_size().bytes()));
        let in_flight = self.gc.limited_in_flight();
        let mut allowance = self.gc.rate_limit.allowance(now, all, chunk_size, in_flight);
        let (mut last, mut examined) = (from, 0);
        for ((chunk, server), stale) in self.gc.stale.range(from..).take(STALE_PER_ROUND) {
            (last, examined) = ((*chunk, ServerNum(server.0.saturating_add(1))), examined + 1);
            let kept = cx.state.accepted_losses.contains_key(chunk)
                || cx.state.comparison.unsaved(*chunk).any(|unsaved| unsaved == *server);
            let meta = cx.state.chunks.get(*chunk);
            let surplus = stale.why == StaleReason::Surplus && meta.is_some();
            // A replica that a recovery left behind keeps its delay for as long as its chunk lives.
            let is_expedited =
                expedited.contains(server) && (meta.is_none() || stale.why == StaleReason::Left);
            // A conversion must not cost a server the last of its space for long.
            let is_coded = meta.as_ref().is_some_and(ChunkMeta::is_coded);
            let age_ms = now.ms_since(stale.since);
            let is_due = age_ms >= cx.config.gc_delay_ms
                || (is_coded && short.contains(server) && age_ms >= SHORT_DELAY_MS);
            if kept || (!surplus && !is_expedited && !is_due) {
                continue;
            }
            // A server that is down must not use up the hourly allowance.
            if !cx.cluster.servers().is_up(*server, now) {
                continue;
            }
            let tombstone = cx.state.tombstones.get(*chunk);
            let index = tombstone.map_or(stale.index, |tombstone| tombstone.index);
            if index > *checkpoint {
                *wants_checkpoint = true;
                continue;
            }
            let up_to = match meta {
                None if tombstone.is_some() || planted!(DeleteFromInventory) => None,
                None => continue,
                Some(meta) => {
                    if raising.contains(chunk) || !self.view(cx).is_spare(*server, *chunk, &meta) {
                        continue;
                    }
                    // A server that is short of space is exempt, or applications would get ENOSPC because of stale
                    // data.
                    let is_limited = stale.why == StaleReason::LeftBehind && !short.contains(server);
                    if is_limited && !allowance.take(cx.state.chunk_bytes(&meta)) {
                        continue;
                    }
                    // The stale replica belongs to a configuration before the current one, or is from an abandoned build.
                    Some((meta.version, ConfigNum(meta.config.0.saturating_sub(u32::from(!is_coded)))))
                }
            };
            let order = DeleteChunk { chunk: *chunk, up_to, tombstone: index, surplus: surplus || is_coded };
            orders.entry(*server).or_default().push(order);
        }
        let ended = examined < STALE_PER_ROUND;
        self.gc.stale_cursor = if ended { (ChunkId(0), ServerNum(0)) } else { last };
        self.gc.rate_limit.defer(allowance.held, ended);
    }
}

impl Core {
    /// Frees orphans and deletes replicas. Stale replicas of `raising` chunks stay, because a backfill may resume from them.
    pub(crate) fn gc_tick(&mut self, raising: &BTreeSet<ChunkId>) {
        if self.engine.hold().is_active() {
            return;
        }
        self.replication.gc.adopt_tombstones(&self.state.tombstones);
        let inos = self.replication.gc.next_orphans(context!(self));
        if !inos.is_empty() {
            self.replication.gc.freeing = self.propose_own(Command::FreeInodes(FreeInodes { inos }));
        }
        let Some(mut round) = self.replication.gc.begin_round(context!(self), self.majority_checkpoint())
        else {
            return;
        };
        let done = self.replication.gc.order_tombstoned(context!(self), &mut round);
        self.replication.order_stale(context!(self), &mut round, raising);
        if round.wants_checkpoint {
            self.request_majority_checkpoint();
        }
        self.send_orders(round.orders);
        let forget = self.replication.gc.past_horizon(context!(self));
        self.finish_tombstones(done, forget);
    }

    fn send_orders(&mut self, orders: BTreeMap<ServerNum, Vec<DeleteChunk>>) {
        let (term, checkpoint) = (self.term(), self.majority_checkpoint());
        for (server, mut chunks) in orders {
            if !self.is_up(server) || self.replication.gc.busy.contains_key(&server) {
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

    fn finish_tombstones(&mut self, done: Vec<ChunkId>, forget: Vec<ChunkId>) {
        if self.replication.gc.finishing || (done.is_empty() && forget.is_empty()) {
            return;
        }
        self.replication.gc.reclaim.expire(&forget);
        let highest_expired = forget.iter().max().copied().unwrap_or_default();
        if self.propose_own(Command::Tombstones { done: done.clone(), forget }) {
            self.replication.gc.tombstones_proposed(&self.state, &done, highest_expired);
        }
    }
}
