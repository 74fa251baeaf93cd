//! Makes space that awaits deletion usable: `df` counts it, and a writer that needs it expedites the deletion and waits.
//!
//! Expediting skips only the deletion delay. A replica still needs a tombstone in a durable checkpoint (I17).
//! A writer waits only if the deletions can free enough space and make progress; otherwise it gets ENOSPC.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::DataUsage;
use dfs_proto::ids::{ChunkId, Ino, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex, Micros, RESERVE_PARTS};

use super::backlog::{Backlog, Size};
use super::{Gc, Purge};
use crate::core::Core;
use crate::core::cluster::census::Counts;
use crate::core::engine::Engine;
use crate::core::placement::{self, FULL_PARTS, SPARE_PARTS};
use crate::core::replication::read_only::REPLICAS_KEPT;
use crate::core::replication::{Context, ReplicaView, Replication, context};
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::sizes::OVERHEAD_BLOCKS;
use crate::core::state::{State, min_write_for};

/// A server's deletions stay expedited for this long after a writer's last request.
const EXPEDITE_MS: u64 = 3_000;
/// An allocation expedites deletions on servers that have space for fewer chunks than this, so writers rarely wait.
const HEADROOM_CHUNKS: u64 = 2;
/// Writers stop waiting if nothing is deleted for this long, plus an allowance for the checkpoint.
const STALL_MS: u64 = 30_000;
/// An unlinked file that is still open counts as deleted for this long, because clients release handles asynchronously.
const RELEASE_MS: u64 = 1_500;
/// Most orphans, and most chunks of orphans, that one request examines.
const ORPHAN_SCAN_MAX: usize = 4096;
/// If a primary refuses a write although its heartbeat shows free space, the writer waits this long for a newer report.
const MISMATCH_WAIT_MS: u64 = 3_000;
/// The writer then retries until this time, because the server may have emptied its trash.
const MISMATCH_RETRY_MS: u64 = 5_000;
/// Longest wait for deletions that may not help the writer, because they may be on other disks or servers.
const UNCERTAIN_WAIT_MS: u64 = 10_000;
/// A primary that has refused writes for this long is replaced if possible, whatever space it reports.
const REFUSALS_MAX_MS: u64 = 15_000;

/// An unbroken series of requests.
#[derive(Clone, Copy, Debug)]
struct Streak {
    first: Micros,
    last: Micros,
}

/// Extends the streak, or starts a new one after a gap of `gap_ms`. Returns its age in milliseconds.
fn extend(streak: &mut Option<Streak>, now: Micros, gap_ms: u64) -> u64 {
    let first = streak.filter(|streak| now.ms_since(streak.last) < gap_ms).map_or(now, |streak| streak.first);
    *streak = Some(Streak { first, last: now });
    now.ms_since(first)
}

#[derive(Clone, Debug, Default)]
struct ServerState {
    backlog: Backlog,
    /// Its stale replicas of live chunks.
    left: Backlog,
    expedited_until: Micros,
    /// Requests that have waited since the last deletion.
    waiting: Option<Streak>,
    /// Refusals that the heartbeat contradicts.
    mismatch: Option<Streak>,
    /// Requests that wait under [`UNCERTAIN_WAIT_MS`].
    uncertain: Option<Streak>,
    /// Requests that wait although other servers have space.
    avoidable: Option<Streak>,
    /// All writes that it has refused. Deletions do not end this streak.
    refusals: Option<Streak>,
}

/// Pending deletions and the demand for them.
#[derive(Clone, Debug, Default)]
pub(super) struct Reclaim {
    servers: BTreeMap<ServerNum, ServerState>,
    /// When each open orphan was first seen. Bounded by the number of open files.
    pub(super) open_orphans: BTreeMap<Ino, Micros>,
}

impl Reclaim {
    fn server(&mut self, server: ServerNum) -> &mut ServerState {
        self.servers.entry(server).or_default()
    }

    pub(super) fn add(&mut self, server: ServerNum, chunk: ChunkId, bytes: Option<u32>) {
        self.server(server).backlog.add(chunk, bytes);
        self.set_left(server, chunk, None);
    }

    /// Sets the size of a replica that has left its chunk, or with `None` drops it.
    pub(super) fn set_left(&mut self, server: ServerNum, chunk: ChunkId, bytes: Option<u32>) {
        let left = &mut self.server(server).left;
        match bytes {
            Some(_) => left.add(chunk, bytes),
            None => _ = left.remove(chunk),
        }
    }

    pub(super) fn deleted(&mut self, server: ServerNum, chunks: &[ChunkId], now: Micros, free_before: u64) {
        if !chunks.is_empty() {
            let state = self.server(server);
            state.backlog.deleted(chunks, now, free_before);
            state.left.deleted(chunks, now, free_before);
            (state.waiting, state.mismatch) = (None, None);
        }
    }

    /// Drops the chunks whose tombstones have expired, which must be in ascending order.
    pub(super) fn expire(&mut self, chunks: &[ChunkId]) {
        self.servers.values_mut().for_each(|state| state.backlog.remove_all(chunks));
    }

    /// Returns the servers that delete without delay.
    pub(super) fn expedited(&self, now: Micros) -> BTreeSet<ServerNum> {
        let expedited = self.servers.iter().filter(|(_, state)| now < state.expedited_until);
        expedited.map(|(server, _)| *server).collect()
    }
}

/// How much free space a caller needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need {
    /// Enough to accept writes.
    Write,
    /// Enough to take over a replica from a full server.
    Takeover,
    /// Enough to accept writes, and at least this many bytes.
    Bytes(u64),
}

impl Need {
    /// Returns how many more bytes a disk or server has to free.
    pub(super) fn deficit(self, (total, free): (u64, u64)) -> u64 {
        let to_write = total / FULL_PARTS + 1;
        let needed = match self {
            Need::Write => to_write,
            Need::Takeover => to_write + total / SPARE_PARTS,
            Need::Bytes(bytes) => to_write.max(bytes),
        };
        needed.saturating_sub(free)
    }
}

/// Returns whether a chunk can replace its `full` member or do without it. `spare` are the other servers with spare space.
fn can_continue_without(meta: &ChunkMeta, full: ServerNum, spare: &[ServerNum]) -> bool {
    let is_replaceable = spare.iter().any(|other| !meta.layout.is_held_by(*other));
    let others: Vec<ServerNum> = meta.layout.holders().filter(|member| *member != full).collect();
    is_replaceable || (others.len() >= 2 && others.iter().all(|other| spare.contains(other)))
}

impl Gc {
    /// Returns whether a writer needs space that awaits deletion: an expedited server has replicas to delete.
    pub(crate) fn is_urgent(&self, now: Micros) -> bool {
        let mut expedited = self.reclaim.servers.values().filter(|state| now < state.expedited_until);
        expedited.any(|state| state.backlog.pending() != Size::default())
    }

    /// Adds the replicas of a chunk that has just received its tombstone to their servers' backlogs.
    pub(super) fn add_to_backlogs(&mut self, state: &State, chunk: ChunkId, bytes: u32) {
        let Some(tombstone) = state.tombstones.get(chunk) else { return };
        let stale: Vec<_> =
            self.stale_holders(chunk).filter(|_| !state.accepted_losses.contains_key(&chunk)).collect();
        for server in tombstone.servers.iter().copied().chain(stale) {
            self.reclaim.add(server, chunk, Some(bytes));
        }
    }

    /// Returns, per server, the bytes of unlinked files that are about to receive tombstones.
    pub(super) fn orphan_bytes(&self, cx: &Context<'_>) -> BTreeMap<ServerNum, u64> {
        let is_closing = |ino: &Ino| {
            let seen = self.reclaim.open_orphans.get(ino);
            !cx.coherence.grants().is_in_use(*ino)
                || seen.is_none_or(|seen| cx.now.mono.ms_since(*seen) < RELEASE_MS)
        };
        let orphans = cx.state.ns.orphans().take(ORPHAN_SCAN_MAX).filter(is_closing);
        let mut totals = BTreeMap::new();
        let sizes = orphans.flat_map(|ino| cx.state.replica_sizes(ino, ChunkIndex(0)));
        for (chunk, bytes) in sizes.take(ORPHAN_SCAN_MAX) {
            let meta = cx.state.chunks.get(chunk).filter(|meta| cx.state.is_only_in_trash(chunk, meta));
            for (server, bytes) in meta.iter().flat_map(|meta| meta.layout.pieces(bytes.into())) {
                *totals.entry(server).or_default() += bytes;
            }
        }
        totals
    }

    /// Returns the amounts of data that are stored and that await deletion.
    pub(crate) fn data_usage(&self, cx: &Context<'_>, counts: Option<Counts>) -> DataUsage {
        let servers = self.reclaim.servers.iter();
        let listed = servers.filter(|(server, _)| !cx.cluster.is_unlisted(cx.state, **server, cx.now.mono));
        let pending = listed.fold(Size::default(), |size, (_, state)| size.plus(state.backlog.pending()));
        let (is_counting, counts) =
            (counts.is_none(), counts.unwrap_or_else(|| cx.cluster.census().counts()));
        DataUsage {
            is_counting,
            stored_bytes: counts.stored_bytes,
            replica_bytes: counts.replica_bytes,
            deleting_chunks: self.unfinished.len() as u64,
            deleting_bytes: pending.bytes,
            deleting_unsized: pending.unknown,
        }
    }

    /// Returns the free space that a server will report once its pending deletions are done, given that it reports `free` now.
    pub(crate) fn free_after_deletions(&self, server: ServerNum, free: u64, now: Micros) -> u64 {
        let Some(ServerState { backlog, left, .. }) = self.reclaim.servers.get(&server) else { return free };
        backlog.free(free, now).max(left.free(free, now)) + backlog.pending().bytes + left.pending().bytes
    }

    /// Adds the reclaimable bytes to the cluster's free space.
    fn sum_available_bytes(&self, cx: &Context<'_>, (total, free): (u64, u64)) -> u64 {
        let (now, orphans, none) = (cx.now.mono, self.orphan_bytes(cx), Backlog::default());
        let chunk_size = u64::from(cx.state.ns.chunk_size().bytes());
        let (mut sum, mut reported_sum) = (0_u64, 0_u64);
        for (server, live) in cx.cluster.servers().iter_up(now) {
            let backlog = self.reclaim.servers.get(&server).map_or(&none, |state| &state.backlog);
            let (total, reported) = live.space();
            reported_sum += reported;
            let capacity = (total - total / RESERVE_PARTS).max(reported);
            let known =
                backlog.free(reported, now) + backlog.pending().bytes + orphans.get(&server).unwrap_or(&0);
            // Replicas of unknown size occupy at most the used space that live files do not explain.
            let overhead = cx.state.chunks.replicas_on(server) * u64::from(OVERHEAD_BLOCKS * BLOCK_SIZE);
            let in_files =
                cx.cluster.census().impact(server).map_or(capacity, |impact| impact.bytes + overhead);
            let unknown = backlog.pending().plus(backlog.unreported(now)).unknown.saturating_mul(chunk_size);
            sum += (known + unknown.min(capacity.saturating_sub(known + in_files))).min(capacity);
        }
        // The sum includes the free space of a shared filesystem once per disk.
        let sum = sum.saturating_sub(reported_sum.saturating_sub(free));
        sum.saturating_add(cx.trash_replica_bytes()).min(sum.max(total - total / RESERVE_PARTS)).min(total)
    }

    fn expedite(&mut self, server: ServerNum, now: Micros) {
        self.reclaim.server(server).expedited_until = now.plus_ms(EXPEDITE_MS);
    }

    /// Expedites the server's deletions, and may purge trash if they are too few. Returns whether they may free `deficit`
    /// bytes and are making progress.
    pub(super) fn try_to_free(
        &mut self,
        cx: &Context<'_>,
        server: ServerNum,
        deficit: u64,
        purge: Purge,
        orphans: &BTreeMap<ServerNum, u64>,
    ) -> bool {
        self.expedite(server, cx.now.mono);
        let (now, chunk_size) = (cx.now.mono, u64::from(cx.state.ns.chunk_size().bytes()));
        let stall_ms = STALL_MS + Engine::checkpoint_pause_ms(cx.state);
        let state = self.reclaim.server(server);
        let size = state.backlog.pending().plus(state.backlog.unreported(now));
        // Preallocation can double the disk usage of a recently written chunk.
        let at_most = 2 * (size.bytes + orphans.get(&server).unwrap_or(&0)) + size.unknown * chunk_size;
        // The space that a deleted snapshot frees is known only after its sweep.
        let may_free = at_most >= deficit
            || cx.state.ns.needs_sweep()
            || (purge == Purge::IfNeeded && self.demand_trash(cx, server, deficit + chunk_size));
        if !may_free {
            self.reclaim.server(server).waiting = None;
            return false;
        }
        let state = self.reclaim.server(server);
        extend(&mut state.waiting, now, STALL_MS) < stall_ms
    }

    /// Bounds the wait of a writer that could continue without the full server. If another program keeps the disk full, a
    /// steady stream of deletions never makes space.
    pub(crate) fn may_wait_avoidably(&mut self, server: ServerNum, now: Micros) -> bool {
        extend(&mut self.reclaim.server(server).avoidable, now, STALL_MS) < UNCERTAIN_WAIT_MS
    }

    /// Returns whether a chunk can continue without its full member, and has waited long enough for it.
    fn should_exclude_full(&mut self, cx: &Context<'_>, meta: &ChunkMeta, server: ServerNum) -> bool {
        can_continue_without(meta, server, &cx.spare_servers_except(server))
            && !self.may_wait_avoidably(server, cx.now.mono)
    }

    /// Lets writers wait again for the servers that have got space.
    pub(super) fn end_avoidable_waits(&mut self, cx: &Context<'_>) {
        for (server, state) in &mut self.reclaim.servers {
            state.avoidable.take_if(|_| !cx.cluster.is_full(*server));
        }
    }

    /// Expedites deletions on the selected servers that lack space. Returns whether a writer should wait for any of them.
    pub(in crate::core::replication) fn awaits_space(
        &mut self,
        cx: &Context<'_>,
        need: Need,
        purge: Purge,
        selected: impl Fn(ServerNum) -> bool,
    ) -> bool {
        let up = cx.cluster.servers().iter_up(cx.now.mono);
        let writable = up.filter(|(server, live)| selected(*server) && !live.is_read_only());
        let deficits = writable.map(|(server, live)| (server, need.deficit(live.space())));
        let lacking: Vec<_> = deficits.filter(|(_, deficit)| *deficit > 0).collect();
        if lacking.is_empty() {
            return false;
        }
        let (orphans, mut waits) = (self.orphan_bytes(cx), false);
        for (server, deficit) in lacking {
            waits |= self.try_to_free(cx, server, deficit, purge, &orphans);
        }
        waits
    }

    /// Expedites deletions on servers that could take over from a full primary. Returns whether the writer should wait.
    pub(crate) fn awaits_space_for_takeover(&mut self, cx: &Context<'_>, primary: ServerNum) -> bool {
        self.awaits_space(cx, Need::Takeover, Purge::IfNeeded, |other| other != primary)
            && self.may_wait_uncertain(primary, cx.now.mono)
    }

    /// Bounds a wait that a steady stream of unrelated deletions would otherwise prolong forever.
    pub(super) fn may_wait_uncertain(&mut self, server: ServerNum, now: Micros) -> bool {
        extend(&mut self.reclaim.server(server).uncertain, now, EXPEDITE_MS) < UNCERTAIN_WAIT_MS
    }

    /// Expedites deletions on the servers that are low on space. `takers` servers have space for a new chunk.
    fn make_headroom(&mut self, cx: &Context<'_>, goal: usize, takers: usize) -> Result<(), Status> {
        let headroom = HEADROOM_CHUNKS * u64::from(cx.state.ns.chunk_size().bytes());
        let low = cx.cluster.candidates().iter().filter(|it| it.usable_bytes() < headroom);
        let low: Vec<ServerNum> = low.map(|it| it.server).collect();
        low.iter().for_each(|server| self.expedite(*server, cx.now.mono));
        let is_low = |server| low.binary_search(&server).is_ok();
        if takers >= goal || !self.awaits_space(cx, Need::Write, Purge::IfNeeded, is_low) {
            return Ok(());
        }
        let full: Vec<ServerNum> = low.into_iter().filter(|server| cx.cluster.is_full(*server)).collect();
        let waits = takers < min_write_for(goal)
            || full.into_iter().any(|server| self.may_wait_avoidably(server, cx.now.mono));
        if waits { Err(Status::Recovering) } else { Ok(()) }
    }

    /// Frees space for re-replication while chunks are below their goal and too few servers can take a replica.
    pub(super) fn reclaim_for_repair(&mut self, cx: &Context<'_>) {
        let is_short = placement::takers(cx.cluster.candidates()).0 < cx.state.goal();
        if is_short && cx.cluster.census().counts().below_goal > 0 && !cx.state.ns.trash().is_empty() {
            self.awaits_space(cx, Need::Write, Purge::IfNeeded, |_| true);
        }
    }
}

impl Context<'_> {
    /// Returns the smallest deficit among the server's working disks that lack space, or `None` if none does.
    pub(in crate::core::replication) fn disk_deficit(&self, server: ServerNum) -> Option<u64> {
        let disks = self.cluster.servers().get(server)?.working_disks().filter(|disk| disk.total_bytes > 0);
        let deficits = disks.map(|disk| Need::Write.deficit((disk.total_bytes, disk.free_bytes)));
        deficits.filter(|deficit| *deficit > 0).min()
    }

    fn spare_servers_except(&self, full: ServerNum) -> Vec<ServerNum> {
        let mut spare = placement::with_spare_space(self.cluster.candidates());
        spare.retain(|other| *other != full);
        spare
    }
}

impl ReplicaView<'_> {
    fn purge_for_member(&self, chunk: ChunkId, meta: &ChunkMeta, full: ServerNum) -> Purge {
        // One of the last replicas leaves only after a backfill, and none replaces a server that is expected back.
        let may_be_stuck = meta.layout.replicas().len() <= REPLICAS_KEPT
            && (self.replication.backfills.keeps_failing(chunk) || !self.state.no_server_in_maintenance());
        let spare = self.spare_servers_except(full);
        if may_be_stuck || !can_continue_without(meta, full, &spare) {
            return Purge::IfNeeded;
        }
        Purge::for_goal(self.state.goal_of(meta), spare.len())
    }
}

impl Replication {
    /// Expedites deletions on a full secondary. Returns whether the chunk should wait for it instead of excluding it.
    pub(in crate::core::replication) fn awaits_full_member(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
        server: ServerNum,
    ) -> bool {
        let purge = self.view(cx).purge_for_member(chunk, meta, server);
        self.gc.awaits_space(cx, Need::Write, purge, |other| other == server)
            && !self.gc.should_exclude_full(cx, meta, server)
    }

    /// Handles a write that `server` refused for lack of space. Returns whether the writer should retry there.
    ///
    /// # Errors
    /// `Recovering` while the writer should wait.
    pub(in crate::core::replication) fn reclaim_for_write(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
        server: ServerNum,
    ) -> Result<bool, Status> {
        let (now, deficit) = (cx.now.mono, cx.disk_deficit(server));
        let purge = self.view(cx).purge_for_member(chunk, meta, server);
        let is_freeing =
            self.gc.try_to_free(cx, server, deficit.unwrap_or(1), purge, &self.gc.orphan_bytes(cx));
        // A server that reports space also gets backfills. They fail, and their deletions would renew the waits below forever.
        let refused_ms = extend(&mut self.gc.reclaim.server(server).refusals, now, EXPEDITE_MS);
        if refused_ms >= REFUSALS_MAX_MS
            && can_continue_without(meta, server, &cx.spare_servers_except(server))
        {
            return Ok(false);
        }
        let heard = cx.cluster.servers().get(server).map(|live| live.heard).unwrap_or_default();
        let is_full = cx.cluster.is_full(server);
        let is_partly_full = !is_full && deficit.is_some();
        let is_freeing = is_freeing && (!is_partly_full || self.gc.may_wait_uncertain(server, cx.now.mono));
        let is_freeing = is_freeing && !(is_full && self.gc.should_exclude_full(cx, meta, server));
        let state = self.gc.reclaim.server(server);
        // The master does not know which disk holds the replica, so only a retry can tell whether it has space.
        if !is_full && state.backlog.deleted_before(heard, now) && is_freeing {
            return Ok(true);
        }
        if is_freeing {
            return Err(Status::Recovering);
        }
        if deficit.is_some() {
            state.mismatch = None;
            return Ok(false);
        }
        match extend(&mut state.mismatch, now, MISMATCH_WAIT_MS) {
            ..MISMATCH_WAIT_MS => Err(Status::Recovering),
            age_ms => Ok(age_ms < MISMATCH_RETRY_MS),
        }
    }
}

impl Core {
    /// Returns the bytes that are free, await deletion or are in the trash, on all servers that are up.
    pub(crate) fn available_bytes(&self) -> u64 {
        let sum = || self.replication.gc.sum_available_bytes(context!(self), self.space());
        self.memoized(|memos| &memos.available_bytes, sum)
    }

    /// Prepares the allocation of a chunk with `goal` replicas.
    ///
    /// # Errors
    /// `Recovering` if the chunk would lack replicas now, and deletions are about to change that.
    pub(crate) fn reclaim_for_new_chunk(&mut self, goal: usize) -> Result<(), Status> {
        let mut is_recounted = false;
        let count_takers = || {
            is_recounted = true;
            self.cluster.candidates().iter().filter(|candidate| candidate.has_space()).count()
        };
        let takers = self.memoized(|memos| &memos.takers, count_takers);
        // Servers stay expedited for longer than the count is cached.
        if takers >= goal && !is_recounted {
            return Ok(());
        }
        self.replication.gc.make_headroom(context!(self), goal, takers)
    }
}
