//! Runs the backfills of each raise. They start together and form a pipeline. A failed backfill is retried on the same
//! server, where it resumes.

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::crowds::Crowd;
use crate::core::Core;
use crate::core::policy::CopyStep;
use crate::core::replication::backfills::TRIES_IN_A_ROW;
use crate::core::replication::comparison::Compared;
use crate::core::replication::context;
use crate::core::replication::recovery::MemberState;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, LearnerChange};

/// Delay before a failed backfill is retried. The learner first has to hear that the previous attempt ended.
const RETRY_MS: u64 = 1_000;
/// A raise waits this long for its chunk to be recovered.
const BLOCKED_MAX_MS: u64 = 20_000;

/// Why a raise must be cancelled.
type Why = &'static str;

/// The unfinished copies of one chunk.
#[derive(Debug)]
pub(super) struct Raise {
    copies: Vec<PlannedCopy>,
    /// When the chunk was last able to take learners.
    unblocked: Micros,
    /// Set while its learners copy only their lanes.
    pub(super) crowd: Option<Crowd>,
}

#[derive(Clone, Copy, Debug)]
struct PlannedCopy {
    step: CopyStep,
    failures: u32,
    not_before: Micros,
}

impl Raise {
    pub(super) fn new(steps: Vec<CopyStep>, now: Micros) -> Raise {
        let copies =
            steps.into_iter().map(|step| PlannedCopy { step, failures: 0, not_before: now }).collect();
        Raise { copies, unblocked: now, crowd: None }
    }

    pub(super) fn steps(&self) -> impl ExactSizeIterator<Item = CopyStep> + '_ {
        self.copies.iter().map(|copy| copy.step)
    }
}

impl Core {
    /// Starts the backfills that are due.
    pub(super) fn advance_raises(&mut self) {
        let mut learners = Vec::new();
        for chunk in self.balancing.load.raises.keys().copied().collect::<Vec<_>>() {
            if let Err(why) = self.advance_raise(chunk, &mut learners) {
                self.cancel_raise(chunk, why);
            }
        }
        // If the log refuses the record, the next tick tries again.
        self.begin_backfills(&learners, Command::RaiseParallel { learners: learners.clone() });
    }

    fn advance_raise(&mut self, chunk: ChunkId, learners: &mut Vec<LearnerChange>) -> Result<(), Why> {
        let now = self.now.mono;
        let meta = self.state.chunks.get(chunk).ok_or("the chunk was deleted")?;
        let allowed = self.most_replicas(meta.ino).saturating_sub(super::readers(&meta));
        if allowed == 0 {
            return Err("the replica limit was reached");
        }
        if meta.is_coded() {
            return self.advance_coded_raise(chunk, &meta, allowed);
        }
        match self.replication.demand_first_comparison(context!(self), chunk, &meta) {
            Compared::Equal => {}
            Compared::Pending => return Ok(()),
            Compared::Failed => return Err("its replicas cannot be compared yet"),
        }
        let source = self.backfill_source(chunk, &meta);
        let Some(raise) = self.balancing.load.raises.get_mut(&chunk) else { return Ok(()) };
        let Some(source) = source else {
            if now.ms_since(raise.unblocked) > BLOCKED_MAX_MS {
                return Err("the primary is unavailable");
            }
            self.exclude_dead_holders(chunk);
            return Ok(());
        };
        raise.unblocked = now;
        let (copies, crowd) = (raise.copies.clone(), raise.crowd.clone());

        for PlannedCopy { step: CopyStep { target, .. }, not_before, .. } in copies {
            if self.replication.backfills().is_running_to(chunk, target) {
                continue;
            }
            if now < not_before || self.replication.backfills().targets(chunk).count() >= allowed {
                break;
            }
            if self.replicas().can_accept_replica(target, chunk, &meta) {
                let lane = crowd.as_ref().and_then(|crowd| crowd.lane_of(target));
                self.replication.backfills_mut().begin_for_load((chunk, lane), source, target, now);
                learners.push(LearnerChange { chunk, server: target });
            } else {
                self.skip_copy(chunk, target);
            }
        }
        Ok(())
    }

    /// Has the due targets of a coded chunk's raise build their replicas, all in one job.
    fn advance_coded_raise(&mut self, chunk: ChunkId, meta: &ChunkMeta, allowed: usize) -> Result<(), Why> {
        let Some(raise) = self.balancing.load.raises.get(&chunk).filter(|_| !self.coding.is_running(chunk))
        else {
            return Ok(());
        };
        if !self.replicas().health_of(chunk, meta).is_some_and(|health| health.is_whole()) {
            return Err("a fragment is unavailable");
        }
        let due =
            raise.copies.iter().filter(|copy| copy.not_before <= self.now.mono).map(|copy| copy.step.target);
        let (targets, unfit): (Vec<_>, Vec<_>) =
            due.take(allowed).partition(|target| self.replicas().can_accept_replica(*target, chunk, meta));
        unfit.into_iter().for_each(|target| self.skip_copy(chunk, target));
        if !targets.is_empty() {
            self.raise_coded(chunk, meta, &targets);
        }
        Ok(())
    }

    fn skip_copy(&mut self, chunk: ChunkId, target: ServerNum) {
        let what = format!("skipped the copy to {}, which is unavailable", self.server_name(target));
        self.end_copy(chunk, target, what);
    }

    /// Returns the primary, if the chunk can take learners now.
    fn backfill_source(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        let is_stable =
            meta.is_active() && meta.leaving.is_none() && !self.replication.recovery().is_running(chunk);
        let serves = |primary: &ServerNum| self.replicas().serves(chunk, meta, 0, *primary);
        meta.layout.replicas().primary().filter(|primary| is_stable && serves(primary))
    }

    /// Recovers a hot chunk without holders whose lease has expired. Its readers cannot wait for the repair delay.
    pub(super) fn exclude_dead_holders(&mut self, chunk: ChunkId) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        let is_gone =
            |(at, server)| self.replicas().member_state(chunk, &meta, at, server) == MemberState::Gone;
        if meta.layout.replicas().iter().enumerate().any(is_gone) {
            self.recover_in_background(chunk, &meta);
        }
    }

    /// Ends a raise and its running backfills, except those that a chunk below its goal needs.
    pub(super) fn cancel_raise(&mut self, chunk: ChunkId, why: &str) {
        let Some(raise) = self.balancing.load.raises.remove(&chunk) else { return };
        let what = format!("raise cancelled: {why}");
        log::info!("chunk {chunk}: {what}");
        self.note_history(chunk, what);
        let has_goal =
            self.state.chunks.get(chunk).is_some_and(|meta| !meta.layout.is_below(self.state.goal_of(&meta)));
        for step in raise.steps() {
            if (has_goal || raise.crowd.is_some())
                && self.replication.backfills().is_running_to(chunk, step.target)
            {
                self.drop_learner(chunk, step.target);
            }
        }
        if let Some(meta) = raise.crowd.and_then(|_| self.state.chunks.get(chunk)) {
            self.push_location(chunk, &meta);
        }
    }

    /// Records that a learner has become a member.
    pub(crate) fn raised(&mut self, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) {
        if meta.layout.is_above(self.state.goal_of(meta)) {
            self.balancing.load.above.insert(chunk);
        }
        let (name, count) = (self.server_name(target), meta.layout.replicas().len());
        self.end_copy(chunk, target, format!("added a replica on {name}, now {count}"));
        self.push_location(chunk, meta);
    }

    /// Records a failed backfill, and schedules its retry if it belongs to a raise.
    pub(crate) fn raise_copy_failed(&mut self, chunk: ChunkId, target: ServerNum) {
        let name = self.server_name(target);
        let Some(raise) = self.balancing.load.raises.get_mut(&chunk) else { return };
        let Some(copy) = raise.copies.iter_mut().find(|copy| copy.step.target == target) else { return };
        copy.failures += 1;
        copy.not_before = self.now.mono.plus_ms(RETRY_MS);
        if copy.failures >= TRIES_IN_A_ROW {
            let what = format!("abandoned the copy to {name} after {TRIES_IN_A_ROW} attempts");
            self.end_copy(chunk, target, what);
        } else {
            self.note_history(chunk, format!("the copy to {name} was interrupted"));
        }
    }

    pub(super) fn end_copy(&mut self, chunk: ChunkId, target: ServerNum, what: String) {
        let load = &mut self.balancing.load;
        let Some(raise) = load.raises.get_mut(&chunk) else { return };
        raise.copies.retain(|copy| copy.step.target != target);
        if raise.copies.is_empty() {
            load.raises.remove(&chunk);
        }
        self.note_history(chunk, what);
    }
}
