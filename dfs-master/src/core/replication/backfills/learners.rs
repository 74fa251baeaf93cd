//! Carries out backfills: proposes learners, asks their primaries to copy, and follows up on promotions and failures.

use dfs_proto::chunk::Member;
use dfs_proto::control::AddLearner;
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::replication::{Context, ReplicaEvent, Replication, context};
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, LearnerChange};

impl Replication {
    /// Ends a backfill, and marks the target's replica as stale. Returns the chunk if both it and the backfill existed.
    fn abandon_backfill(&mut self, cx: &Context<'_>, chunk: ChunkId, target: ServerNum) -> Option<ChunkMeta> {
        let backfill = self.backfills.end(chunk, target, cx.now.mono)?;
        let meta = cx.state.chunks.get(chunk)?;
        // `surplus` needs this entry, so it cannot wait for `retire_replica`.
        self.gc.stale(target, chunk, cx.state.applied, cx.now.mono);
        let is_below_goal = meta.layout.is_below(cx.state.goal_of(&meta));
        if !is_below_goal {
            self.gc.surplus(target, chunk);
        }
        if backfill.ending && (is_below_goal || self.view(cx).lacks_space(chunk, backfill.source)) {
            self.backfills.count_failure(chunk, target);
        }
        Some(meta)
    }

    /// Ends a backfill whose learner became a member in record `index`. Returns whether that member is confirmed.
    fn finish_backfill(
        &mut self,
        cx: &Context<'_>,
        index: LogIndex,
        chunk: ChunkId,
        meta: &ChunkMeta,
        target: ServerNum,
    ) -> bool {
        // A backfill that a previous leader began can finish before this one has adopted it.
        let completed =
            self.backfills.end(chunk, target, cx.now.mono).and_then(|backfill| backfill.completed);
        self.backfills.failed.remove(&chunk);
        // Its previous replica may have been on a read-only disk.
        self.read_only.replica_replaced(chunk, target);
        self.finalizer.may_be_opened(chunk, index);
        self.seen.insert(chunk.0, ());
        // Another process may have registered since the proposal. Only a recovery can confirm that one.
        let current = cx.cluster.servers().get(target).map(|live| live.incarnation);
        let Some(incarnation) = completed.filter(|_| completed == current) else { return false };
        self.confirmed.set(chunk, meta.layout.replicas().len() - 1, incarnation);
        true
    }
}

impl Core {
    /// Proposes the learners of tracked backfills. If the log refuses, stops tracking them and returns false.
    pub(crate) fn add_learners(&mut self, learners: &[LearnerChange]) -> bool {
        self.begin_backfills(learners, Command::AddLearners { learners: learners.to_vec() })
    }

    /// Like [`Self::add_learners`], but proposes the given command.
    pub(crate) fn begin_backfills(&mut self, learners: &[LearnerChange], command: Command) -> bool {
        let begun = learners.is_empty() || self.propose_own(command);
        if !begun {
            for learner in learners {
                self.replication.backfills.untrack(learner.chunk, learner.server);
            }
        }
        begun
    }

    /// Asks the primaries to backfill the learners of an applied record.
    pub(crate) fn learners_applied(&mut self, index: LogIndex, learners: &[LearnerChange]) {
        for LearnerChange { chunk, server } in learners {
            match self.state.chunks.get(*chunk).filter(|meta| meta.learners.contains(server)) {
                Some(meta) => {
                    // A finalization in progress does not include the future member.
                    self.replication.finalizer.cancel_finalize(*chunk, self.now.mono);
                    self.send_add_learner(index, *chunk, &meta, *server);
                }
                None => {
                    self.replication.backfills.untrack(*chunk, *server);
                    self.replica_event(*chunk, ReplicaEvent::BackfillFailed { server: *server });
                }
            }
        }
    }

    /// Has the learners of the chunk's lanes copy all of it, in the order of their pipeline.
    pub(crate) fn widen_lanes(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        self.replication.backfills.widen(chunk);
        for target in &meta.learners {
            if self.replication.backfills.lanes(chunk).any(|(server, _)| server == *target) {
                self.send_add_learner(self.state.applied, chunk, meta, *target);
            }
        }
    }

    fn send_add_learner(&mut self, index: LogIndex, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) {
        let boot = self.cluster.servers().get(target).and_then(|live| live.boot);
        let (Some(boot), Some(source)) = (boot, meta.layout.replicas().primary()) else {
            return self.drop_learner(chunk, target);
        };
        let learner = Member { server: target, boot };
        let (version, config) = (meta.version, meta.config);
        let upstream = meta.learners.iter().copied().take_while(|learner| *learner != target).last();
        let lane = self.replication.backfills.copied_lane(chunk, target);
        let seed = self.replicas().seed_for(chunk, meta, target);
        let request = AddLearner { term: self.term(), chunk, version, config, learner, upstream, lane, seed };
        let pending_call = PendingCall::AddLearner { chunk, learner };
        if !self.call(source, &request, pending_call, CALL_DEADLINE_MS, index) {
            self.drop_learner(chunk, target);
        }
    }

    /// Handles the primary's reply to an `AddLearner` request.
    pub(crate) fn add_learner_completed(
        &mut self,
        chunk: ChunkId,
        learner: Member,
        result: Result<Done, Status>,
    ) {
        if let Err(status) = result
            && self.replication.backfills.refused(chunk, learner.server, status, self.now.mono)
        {
            log::info!("chunk {chunk}: the primary refused to backfill {}: {status}", learner.server);
            self.drop_learner(chunk, learner.server);
            // The chunk was never written, so its members do not know it. A recovery informs them.
            if status == Status::NoChunk
                && let Some(meta) = self.state.chunks.get(chunk)
            {
                self.recover_anyway(chunk, &meta);
            }
        }
    }

    pub(crate) fn drop_learner(&mut self, chunk: ChunkId, server: ServerNum) {
        let learners = vec![LearnerChange { chunk, server }];
        if self.propose_own(Command::DropLearners { learners }) {
            self.replication.backfills.mark_ending(chunk, server);
        }
    }

    pub(crate) fn learners_dropped(&mut self, learners: &[LearnerChange]) {
        for LearnerChange { chunk, server } in learners {
            self.learner_lost(*chunk, *server);
            self.cluster.request_scan();
        }
    }

    /// Ends all backfills of a chunk whose recovery has begun.
    pub(in crate::core::replication) fn learners_lost(&mut self, chunk: ChunkId) {
        for target in self.replication.backfills.targets(chunk).collect::<Vec<_>>() {
            self.learner_lost(chunk, target);
        }
    }

    /// Ends a backfill that produced no member.
    fn learner_lost(&mut self, chunk: ChunkId, target: ServerNum) {
        let Some(meta) = self.replication.abandon_backfill(context!(self), chunk, target) else { return };
        self.retire_replica(self.state.applied, chunk, &meta, target);
        self.replica_event(chunk, ReplicaEvent::BackfillFailed { server: target });
    }

    /// Follows up on the promotion of a learner.
    pub(crate) fn learner_committed(&mut self, index: LogIndex, chunk: ChunkId, target: ServerNum) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        let is_confirmed = self.replication.finish_backfill(context!(self), index, chunk, &meta, target);
        if !is_confirmed {
            self.cluster.request_scan();
        }
        self.notify_members(index, chunk, &meta);
        self.replication.gc.not_stale(target, chunk);
        self.replica_event(chunk, ReplicaEvent::Added { meta: &meta, server: target });
        if meta.layout.is_above(self.state.goal_of(&meta)) {
            self.cluster.request_scan();
        } else {
            self.replication.repair_run.replica_created(self.now.mono);
        }
        self.replication.backfills.want_if_below_goal(&self.state, chunk, &meta);
    }

    /// Takes over a learner that a previous leader added.
    pub(crate) fn adopt_learner(&mut self, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) {
        let Some(source) = meta.layout.replicas().primary() else { return };
        let now = self.now.mono;
        let serving = self.replicas().serves(chunk, meta, 0, source);
        // The log does not say whether a learner for load was meant to copy only a lane. The policy decides again.
        if !meta.open
            && self.state.hot_chunks.contains(&chunk)
            && !meta.layout.is_below(self.state.goal_of(meta))
        {
            self.replication.backfills.begin(chunk, source, target, now);
            self.drop_learner(chunk, target);
        } else if serving && self.cluster.servers().is_up(target, now) {
            self.replication.backfills.begin(chunk, source, target, now);
            self.send_add_learner(self.state.applied, chunk, meta, target);
        } else if self.cluster.servers().get(target).is_some_and(|live| live.lease.is_over(now)) {
            self.drop_learner(chunk, target);
        }
    }

    /// Drops the learners on a server that has restarted, because their backfills are lost.
    pub(crate) fn end_backfills_to(&mut self, server: ServerNum) {
        for (chunk, target) in self.replication.backfills.select(|backfill| backfill.target == server) {
            self.drop_learner(chunk, target);
        }
    }

    /// Drops the learners whose backfills cannot finish, and repeats the requests that are due.
    pub(super) fn backfills_tick(&mut self) {
        for (chunk, target) in self.replication.backfills.dead(&self.cluster, self.now.mono) {
            self.drop_learner(chunk, target);
        }
        for (chunk, target) in self.replication.backfills.take_resends(self.now.mono) {
            match self.state.chunks.get(chunk).filter(|meta| meta.learners.contains(&target)) {
                Some(meta) => self.send_add_learner(self.state.applied, chunk, &meta, target),
                None => drop(self.replication.backfills.untrack(chunk, target)),
            }
        }
    }
}
