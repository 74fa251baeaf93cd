//! Starts backfills for the queued chunks that are below their goal.

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::replication::comparison::Compared;
use crate::core::replication::gc::{Need, Purge};
use crate::core::replication::ranked_queue::Key;
use crate::core::replication::{ReplicaView, context};
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::LearnerChange;

/// Most backfills started per tick, all in one record.
const BATCH: usize = 256;
/// Queued chunks examined per tick, at the head of the queue and again behind it.
const EXAMINED: usize = 256;

/// The next step of a chunk's repair.
enum Step {
    /// Add a learner on this server.
    Begin(ServerNum),
    Later,
    Done,
}

/// A chunk that needs a backfill and has no other change in progress.
pub(super) struct Repair {
    pub(super) meta: ChunkMeta,
    pub(super) source: ServerNum,
    pub(super) is_source_serving: bool,
    /// The chunk has all its replicas, and no writer waits for it.
    pub(super) is_drain_only: bool,
    /// The chunk is one failure from being lost, or a writer waits for it.
    pub(super) is_urgent: bool,
    /// A writer waits for the replica to leave a full disk.
    is_awaited: bool,
    /// The chunk may stay as it is if its replicas cannot be compared.
    is_optional: bool,
}

impl ReplicaView<'_> {
    /// Returns the repair that a queued chunk needs, or else its next step.
    fn needed_repair(&self, chunk: ChunkId) -> Result<Repair, Step> {
        let meta = self.state.chunks.get(chunk).ok_or(Step::Done)?;
        if self.effective_replicas(chunk, &meta) >= self.state.goal_of(&meta) || !meta.learners.is_empty() {
            return Err(Step::Done);
        }
        // The scan offers the chunk again once an operator has discarded the block.
        if self.has_unrecoverable_block(chunk, &meta) {
            return Err(Step::Done);
        }
        if !meta.is_active()
            || meta.leaving.is_some()
            || self.replication.is_reconfiguring(chunk)
            || self.replication.finalizer.defers_backfill(chunk)
        {
            return Err(Step::Later);
        }
        let source = meta.layout.replicas().primary().ok_or(Step::Done)?;
        let is_awaited = self.lacks_space(chunk, source);
        let has_goal = !meta.layout.is_below(self.state.goal_of(&meta));
        let is_optional = has_goal && !self.has_refusing_disk(chunk, &meta);
        let is_last = !is_optional && meta.layout.is_below(self.state.min_write(&meta).max(2));
        Ok(Repair {
            source,
            is_source_serving: self.serves(chunk, &meta, 0, source),
            is_drain_only: !is_awaited && has_goal && self.all_serve(chunk, &meta, None),
            is_awaited,
            is_urgent: is_awaited || is_last,
            is_optional,
            meta,
        })
    }
}

impl Core {
    /// Queues an urgent repair for a chunk that has too few members to be written. Returns the writer's status.
    pub(crate) fn repair_on_demand(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Status {
        if self.replicas().has_unrecoverable_block(chunk, meta) {
            return Status::Io;
        }
        self.replication.backfills.want(chunk, meta.layout.replicas().len(), true);
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        let Err(status) = self.cluster.choose(&holders, 1, 1) else { return Status::Recovering };
        let is_other = |server| !holders.contains(&server);
        let awaits_space = status == Status::NoSpace
            && self.replication.gc.awaits_space(context!(self), Need::Write, Purge::IfNeeded, is_other);
        if awaits_space { Status::Recovering } else { status }
    }

    pub(crate) fn repair_tick(&mut self) {
        self.backfills_tick();
        self.sample_repair_progress();
        let mut learners = Vec::new();
        if let Some(next) = self.examine_wanted(Key::default(), &mut learners)
            && learners.len() < BATCH
        {
            let first = self.replication.backfills.wanted.begin_turn(next, usize::MAX);
            let stop = self.examine_wanted(first, &mut learners);
            self.replication.backfills.wanted.end_turn(stop);
        }
        if self.add_learners(&learners) {
            self.observe_repair_backfills(&learners);
            learners.iter().for_each(|learner| self.replication.backfills.wanted.remove(learner.chunk));
        }
    }

    /// Chooses learners for queued chunks, within one budget. Returns where to continue, unless the queue has ended.
    fn examine_wanted(&mut self, first: Key, learners: &mut Vec<LearnerChange>) -> Option<Key> {
        let keys = self.replication.backfills.wanted.keys(first, usize::MAX, EXAMINED);
        let visits_end = self.cluster.visits_end();
        for (count, (rank, chunk)) in (1..).zip(keys) {
            match self.repair_step(chunk) {
                Step::Begin(server) => learners.push(LearnerChange { chunk, server }),
                Step::Later => {}
                Step::Done => self.replication.backfills.wanted.remove(chunk),
            }
            if count == EXAMINED || learners.len() == BATCH || self.cluster.visits() >= visits_end {
                return Some((rank, ChunkId(chunk.0.saturating_add(1))));
            }
        }
        None
    }

    /// Takes the next step for a chunk. A new backfill is tracked at once, so that it counts towards the limits.
    fn repair_step(&mut self, chunk: ChunkId) -> Step {
        let repair = match self.replicas().needed_repair(chunk) {
            Ok(repair) => repair,
            Err(step) => return step,
        };
        if !repair.is_source_serving {
            self.request_reports(chunk, &repair.meta);
        }
        if !repair.is_awaited {
            match self.replication.compare_before_copy(context!(self), chunk, &repair.meta) {
                Compared::Pending => return Step::Later,
                Compared::Failed if repair.is_optional => return Step::Done,
                Compared::Failed | Compared::Equal => {}
            }
        }
        let mut rng = self.cluster.fork_rng();
        let Some(target) = self.replicas().repair_target(chunk, &repair, &mut rng) else {
            return Step::Later;
        };
        self.replication.backfills.begin(chunk, repair.source, target, self.now.mono);
        Step::Begin(target)
    }
}
