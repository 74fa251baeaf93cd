//! Compares a chunk's replicas by content, for the [`passes`] over all chunks and before replicas are copied or discarded.
//!
//! All members hash their replicas while writes continue. Equal hashes prove equal replicas even so, because each member applies
//! every write. Different hashes may be due to a write. The primary then pauses writes, and a recovery compares the blocks.

mod jobs;
mod passes;
mod stripes;

use dfs_proto::admin::ConflictId;
use dfs_proto::control::{BlocksAction, BlocksReply, HashReplicas, ReplicaHash, ReplicaHashes};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

pub(crate) use self::jobs::{Compared, Comparisons};
use self::jobs::{Reason, Step};
pub(crate) use self::passes::Passes;
pub(crate) use self::stripes::StripeCheck;
use super::{Context, Replication, context};
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::Command;
use crate::core::state::comparison::ComparisonCommand;

/// A server finishes the replica that it has begun, which takes this long at 0.5 MiB/s.
const HASH_DEADLINE_MS: u32 = 130_000;
/// The most chunks whose writes are paused at a time.
const PAUSED_MAX: usize = 4;
/// How long a pause waits for the writes in flight.
const DRAIN_MS: u64 = 1_000;

/// What a job's step needs from the core.
enum Effect {
    LogDifference,
    PauseWrites,
}

impl Context<'_> {
    fn can_compare(&self, meta: &ChunkMeta) -> bool {
        meta.layout.replicas().iter().all(|server| self.cluster.has_registered(server))
    }
}

impl Replication {
    /// Returns whether the replicas were recently found equal, and starts a comparison otherwise.
    pub(crate) fn demand_comparison(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
    ) -> Compared {
        if cx.state.comparison.is_disputed(chunk) {
            Compared::Failed
        } else if !cx.state.has_replicas_to_compare(chunk, meta) {
            Compared::Equal
        } else if cx.can_compare(meta) {
            let reason =
                if meta.layout.is_below(cx.state.goal_of(meta)) { Reason::Repair } else { Reason::Demanded };
            self.comparisons.demand(chunk, meta, reason, cx.now.mono)
        } else {
            Compared::Failed
        }
    }

    /// Like [`Self::demand_comparison`], but any earlier comparison is enough.
    pub(crate) fn demand_first_comparison(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
    ) -> Compared {
        if !cx.state.is_uncompared(chunk, meta) {
            return Compared::Equal;
        }
        // The result counts once it is in the log.
        match self.demand_comparison(cx, chunk, meta) {
            Compared::Failed => Compared::Failed,
            Compared::Equal | Compared::Pending => Compared::Pending,
        }
    }

    /// Compares the replicas of an idle chunk before one is copied. A block that contains its own CRC32C can have lost a write
    /// unnoticed, and its copy would repeat its vote. Only the first comparison must succeed, because a lost replica is the greater risk.
    pub(crate) fn compare_before_copy(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
    ) -> Compared {
        if meta.content_epoch().is_some() && self.demand_comparison(cx, chunk, meta) == Compared::Pending {
            return Compared::Pending;
        }
        self.demand_first_comparison(cx, chunk, meta)
    }

    /// Takes a job's next step.
    fn advance_comparison(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
        step: Step,
    ) -> Option<Effect> {
        let (now, configuration) = (cx.now.mono, (meta.version, meta.config));
        let is_recovering = self.recovery.is_running(chunk);
        let is_ready = meta.is_active()
            && !meta.index.is_spare()
            && meta.leaving.is_none()
            && !is_recovering
            && cx.can_compare(meta)
            && self.view(cx).all_serve(chunk, meta, None);
        let is_trivial = !cx.state.has_replicas_to_compare(chunk, meta);
        let jobs = &mut self.comparisons;
        match step {
            Step::Waiting if is_trivial => self.note_compared(cx, chunk, meta),
            Step::Waiting if is_ready => {
                let hashes = meta.layout.replicas().iter().map(|server| (server, ReplicaHash::Postponed));
                jobs.set_step(chunk, Step::Hashing(configuration, hashes.collect()));
            }
            Step::Hashing(hashed, hashes) => {
                let hashes = hashes.iter().map(|(_, hash)| *hash);
                let is_corrupt =
                    hashes.clone().any(|hash| matches!(hash, ReplicaHash::Hashed { is_corrupt: true, .. }));
                if hashed != configuration || hashes.clone().any(|hash| hash == ReplicaHash::Unavailable) {
                    jobs.retry(chunk, Step::Waiting, now);
                } else if hashes.clone().is_sorted_by(|left, right| left == right) {
                    self.note_compared(cx, chunk, meta);
                } else if is_corrupt && !jobs.is_last_attempt(chunk) {
                    // Block repair needs no recovery.
                    jobs.retry(chunk, Step::Waiting, now);
                } else {
                    jobs.set_step(chunk, Step::Suspect);
                    let is_news =
                        !cx.state.is_differing(chunk, meta) && !cx.state.comparison.is_disputed(chunk);
                    return (is_news && !is_corrupt && meta.content_epoch().is_some())
                        .then_some(Effect::LogDifference);
                }
            }
            // A recovery would restart the backfills.
            Step::Suspect if is_ready && meta.learners.is_empty() => {
                jobs.set_step(chunk, Step::Pausing);
                return Some(Effect::PauseWrites);
            }
            Step::Recovering if !is_recovering => jobs.retry(chunk, Step::Waiting, now),
            // The chunk was decoded meanwhile.
            Step::Locating(_) | Step::Checking(_) => jobs.set_step(chunk, Step::Waiting),
            Step::Waiting | Step::Suspect | Step::Pausing | Step::Recovering => jobs.wait(chunk, now),
        }
        None
    }

    pub(crate) fn replicas_hashed(
        &mut self,
        server: ServerNum,
        number: u64,
        result: Result<ReplicaHashes, Status>,
    ) {
        self.comparisons.end_call(server, number, &result.map(|reply| reply.results).unwrap_or_default());
    }

    /// Records that the chunk's members are equal, apart from the blocks of logged conflicts.
    pub(super) fn note_compared(&mut self, cx: &Context<'_>, chunk: ChunkId, meta: &ChunkMeta) {
        if cx.awaits_repair(chunk) {
            self.comparisons.back_off(chunk, cx.now.mono);
        } else {
            self.comparisons.finish(chunk, Some(meta.open_num), cx.now.mono);
        }
        self.passes.note_compared(cx.state, chunk);
    }
}

impl Core {
    pub(crate) fn comparison_tick(&mut self) {
        if self.engine.hold().is_active() {
            return;
        }
        self.recall_stale_caches();
        self.advance_passes();
        let now = self.now.mono;
        self.replication.comparisons.end_calls(|server| !self.cluster.servers().is_up(server, now));
        let mut paused = self.replication.comparisons.count_paused();
        let mut checkers = self.replication.comparisons.checkers();
        for (chunk, step) in self.replication.comparisons.due(now) {
            match self.state.chunks.get(chunk) {
                // The first pass only counts coded chunks.
                Some(meta) if meta.is_coded() && !self.state.comparison.is_uncompared(chunk) => {
                    self.check_stripe(chunk, &meta, &step, &mut checkers);
                }
                Some(_) if step == Step::Suspect && paused >= PAUSED_MAX => {}
                Some(meta) => match self.replication.advance_comparison(context!(self), chunk, &meta, step) {
                    Some(Effect::PauseWrites) => self.pause_writes(chunk, &meta, now),
                    // The vote does not depend on this record, which only makes it wait for absent members.
                    Some(Effect::LogDifference) => {
                        let differ = ComparisonCommand::Differ(chunk, meta.config);
                        self.propose_own(Command::Comparison(differ));
                    }
                    None => {}
                },
                None => self.replication.comparisons.finish(chunk, None, now),
            }
            paused += usize::from(self.replication.comparisons.is_pausing(chunk));
        }
        self.send_hash_requests();
    }

    fn send_hash_requests(&mut self) {
        for (server, batch) in self.replication.comparisons.next_batches() {
            let paced = batch.reason.is_paced() && self.cluster.is_used_by_applications(server);
            let request = HashReplicas { term: self.term(), chunks: batch.chunks.clone(), paced };
            let number = self.replication.comparisons.begin_call(server, batch);
            let pending_call = PendingCall::HashReplicas { server, number };
            if !self.is_up(server)
                || !self.call(server, &request, pending_call, HASH_DEADLINE_MS, self.state.applied)
            {
                self.replication.comparisons.end_call(server, number, &[]);
            }
        }
    }

    fn pause_writes(&mut self, chunk: ChunkId, meta: &ChunkMeta, since: Micros) {
        let request =
            self.replicas().blocks_request(ConflictId { chunk, version: meta.version }, BlocksAction::Pause);
        let (pending_call, index) = (PendingCall::PauseWrites { chunk, since }, self.state.applied);
        let primary = meta.layout.replicas().primary();
        if !primary.is_some_and(|primary| self.call(primary, &request, pending_call, CALL_DEADLINE_MS, index))
        {
            self.writes_paused(chunk, since, &Err(Status::Disconnected));
        }
    }

    pub(crate) fn writes_paused(
        &mut self,
        chunk: ChunkId,
        since: Micros,
        result: &Result<BlocksReply, Status>,
    ) {
        let now = self.now.mono;
        match (result, self.state.chunks.get(chunk)) {
            _ if !self.replication.comparisons.is_pausing(chunk) => {}
            (Ok(_), Some(meta)) => {
                self.replication.comparisons.set_step(chunk, Step::Recovering);
                self.recover_anyway(chunk, &meta);
            }
            (Err(Status::Busy), Some(meta)) if now.ms_since(since) < DRAIN_MS => {
                self.pause_writes(chunk, &meta, since)
            }
            _ => self.replication.comparisons.retry(chunk, Step::Suspect, now),
        }
    }
}
