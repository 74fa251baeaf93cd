//! Finalizes chunks that a snapshot, a copy-on-write or an fsync waits for.
//!
//! An idle chunk can wait for a member that fails to finalize it. An awaited one continues without that member, as it
//! would for a write. It also interrupts its backfills, which resume later.

use dfs_proto::control::{COMMAND_BATCH, ServerEvent};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Finalizer;
use crate::core::Core;
use crate::core::replication::{Context, ReplicaView, Replication, context};
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::Command;

/// How long a backfill, or a member that reports a stalled disk, may delay the finalization.
const GRACE_MS: u64 = 2_000;
/// A chunk whose recovery takes longer than this counts as unavailable.
const RECOVERY_MAX_MS: u64 = 10_000;
/// Backfills wait for the finalization for at most this long.
const DEFER_MAX_MS: u64 = 30_000;
/// An obstacle counts for this long, unless it recurs.
const OBSTACLE_MS: u64 = 2_000;
/// A chunk is no longer awaited after this long without a request. Waiters repeat theirs at least once a second.
const IDLE_MS: u64 = 5_000;

/// The wait for one chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    since: Micros,
    last_request: Micros,
    /// The member that has missed a deadline.
    late: Option<ServerNum>,
    /// The latest failure of a member without which the chunk cannot continue.
    obstacle: Option<(ServerNum, Status, Micros)>,
}

impl Awaited {
    pub(super) fn is_expired(&self, now: Micros) -> bool {
        now.ms_since(self.last_request) >= IDLE_MS
    }
}

impl Finalizer {
    /// Returns whether the chunk must be finalized before its next backfill.
    pub(crate) fn defers_backfill(&self, chunk: ChunkId) -> bool {
        let entry = self.awaited.get(&chunk);
        entry.is_some_and(|it| it.obstacle.is_none() && it.last_request.ms_since(it.since) < DEFER_MAX_MS)
    }

    /// Records a request for the chunk. Once its grace period is over, returns the members that have not replied in time.
    fn note_awaited(&mut self, chunk: ChunkId, meta: &ChunkMeta, now: Micros) -> Option<Vec<ServerNum>> {
        let new = Awaited { since: now, last_request: now, late: None, obstacle: None };
        let entry = self.awaited.entry(chunk).or_insert(new);
        entry.last_request = now;
        if now.ms_since(entry.since) < GRACE_MS {
            return None;
        }
        let job = self.jobs.get(&chunk).filter(|job| now.ms_since(job.since) >= GRACE_MS);
        let is_outstanding = |server: &ServerNum| {
            job.is_some_and(|job| {
                job.pending.contains(server)
                    && (job.sent_to_secondaries || meta.layout.replicas().primary() == Some(*server))
            })
        };
        Some(meta.layout.replicas().iter().filter(is_outstanding).collect())
    }

    /// Returns the member that keeps an awaited chunk from being finalized and cannot be excluded, with its error.
    pub(crate) fn finalization_obstacle(&self, chunk: ChunkId, now: Micros) -> Option<(ServerNum, Status)> {
        let (server, status, at) = self.awaited.get(&chunk)?.obstacle?;
        (now.ms_since(at) < OBSTACLE_MS).then_some((server, status))
    }
}

impl Context<'_> {
    /// Returns whether each member has applied all its events, or cannot serve before it has.
    pub(crate) fn members_are_informed(&self, meta: &ChunkMeta) -> bool {
        meta.layout.replicas().iter().filter_map(|server| self.cluster.servers().get(server)).all(|live| {
            live.lease.is_over(self.now.mono) || (live.boot.is_some() && live.events.backlog() == 0)
        })
    }
}

impl ReplicaView<'_> {
    /// Returns whether a member that has refused a command since `since` should count as hung. It refuses while an earlier
    /// operation on the replica is stuck. The stalled disk may be another one, so all other members must be sound.
    pub(crate) fn is_stuck(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        server: ServerNum,
        since: Micros,
    ) -> bool {
        let is_sound = |(at, other): (usize, ServerNum)| {
            self.serves(chunk, meta, at, other) && self.fault(chunk, meta, at, other).is_none()
        };
        self.cluster.is_stalled(server)
            && self.now.mono.ms_since(since) >= GRACE_MS
            && meta.layout.replicas().iter().enumerate().filter(|(_, other)| *other != server).all(is_sound)
    }

    /// Returns whether the chunk can be neither written nor finalized until a server returns or an operator acts.
    pub(crate) fn is_unavailable(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let entry = self.replication.finalizer.awaited.get(&chunk);
        let is_overdue = entry.is_some_and(|entry| self.now.mono.ms_since(entry.since) >= RECOVERY_MAX_MS);
        self.all_faulty(chunk, meta, |_, _| true)
            || (is_overdue && !meta.is_active())
            || self.replication.finalizer.finalization_obstacle(chunk, self.now.mono).is_some()
    }
}

impl Replication {
    /// Records a member's failure to finalize an awaited chunk. Returns whether to exclude it, which needs a healthier member.
    fn note_finalize_failure(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        server: ServerNum,
        status: Status,
    ) -> bool {
        let (is_stalled, now) = (cx.cluster.is_stalled(server), cx.now.mono);
        let Some(entry) = self.finalizer.awaited.get_mut(&chunk) else { return false };
        let (since, meta) = (entry.since, cx.state.chunks.get(chunk));
        let is_unfit = match status {
            Status::DiskFailed | Status::Io | Status::NoSpace => true,
            // A busy disk may need more than one deadline for its sync.
            Status::Deadline => is_stalled || entry.late.replace(server) == Some(server),
            _ => meta.as_ref().is_some_and(|meta| self.view(cx).is_stuck(chunk, meta, server, since)),
        };
        let Some(meta) = meta.filter(|_| is_unfit) else { return false };
        let is_healthy = |(at, other): (usize, ServerNum)| {
            other != server
                && self.view(cx).serves(chunk, &meta, at, other)
                && !(status == Status::NoSpace && cx.cluster.is_full(other))
                && !cx.cluster.is_stalled(other)
                && cx.cluster.servers().get(other).is_some_and(|live| !live.is_read_only())
        };
        let has_healthier = meta.layout.replicas().iter().enumerate().any(is_healthy);
        if !has_healthier && let Some(entry) = self.finalizer.awaited.get_mut(&chunk) {
            entry.obstacle = Some((server, status, now));
        }
        has_healthier
    }
}

impl Core {
    /// Starts or continues to finalize chunks. The caller repeats the call for as long as it waits.
    pub(crate) fn finalize_awaited(&mut self, chunks: impl IntoIterator<Item = ChunkId>) {
        let (chunks, now): (Vec<ChunkId>, _) = (chunks.into_iter().collect(), self.now.mono);
        for &chunk in &chunks {
            let Some(meta) = self.state.chunks.get(chunk) else { continue };
            let Some(outstanding) = self.replication.finalizer.note_awaited(chunk, &meta, now) else {
                continue;
            };
            if let Some(server) = outstanding.into_iter().find(|server| self.cluster.is_stalled(*server)) {
                self.member_failed_to_finalize(chunk, server, Status::Deadline);
            }
            if self.replication.finalizer.defers_backfill(chunk) {
                meta.learners.iter().for_each(|learner| self.drop_learner(chunk, *learner));
            }
        }
        self.finalize_now(chunks);
    }

    /// Excludes a primary that has not replied to a command in time. It would have reported a secondary that delays it.
    pub(crate) fn replace_slow_primary(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        // A full secondary stays while it deletes, and the primary waits for it.
        let can_take_over = |server| !self.cluster.is_full(server) && !self.cluster.is_stalled(server);
        match meta.layout.replicas().as_slice() {
            [primary, others @ ..] if !others.is_empty() && others.iter().copied().all(can_take_over) => {
                log::warn!(chunk:%, server:% = primary; "excluding a primary that does not respond");
                self.exclude(chunk, *primary);
            }
            _ => self.recover_on_demand(chunk, meta),
        }
    }

    /// Logs that active chunks need a recovery, without starting one: a scan or a client does that once it can succeed.
    /// Returns whether all records were proposed.
    pub(crate) fn deactivate(&mut self, chunks: &[ChunkId]) -> bool {
        let generation = self.generation();
        let raised = |chunk: &ChunkId| {
            let meta = self.state.chunks.get(*chunk).filter(ChunkMeta::is_active)?;
            // A recovery logs its own version.
            (!self.replication.recovery.is_running(*chunk)).then(|| (*chunk, meta.fence().raised(generation)))
        };
        let raised: Vec<_> = chunks.iter().filter_map(raised).collect();
        raised
            .chunks(COMMAND_BATCH)
            .all(|part| self.propose_own(Command::Recovering { chunks: part.to_vec() }))
    }

    /// Tells the members of an inactive chunk to serve nothing of it until its recovery. Unlike a fence, this needs no disk,
    /// and reaches a paused server before its next lease does (L5).
    pub(crate) fn suspend_members(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        assert!(!meta.is_active(), "{chunk} is suspended while it is active");
        for server in meta.layout.replicas().iter() {
            let event = ServerEvent::NotMember { chunk, version: meta.fence(), config: meta.config };
            self.cluster.queue_event(server, self.state.applied, event);
        }
    }

    /// Excludes a member that failed to finalize an awaited chunk, if a healthier one remains.
    pub(super) fn member_failed_to_finalize(&mut self, chunk: ChunkId, server: ServerNum, status: Status) {
        if self.replication.note_finalize_failure(context!(self), chunk, server, status) {
            log::warn!(chunk:%, server:%; "excluding a replica that cannot be finalized: {status}");
            self.exclude(chunk, server);
        }
    }
}
