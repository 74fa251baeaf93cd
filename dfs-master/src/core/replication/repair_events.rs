//! Events for the start and end of re-replication. One pair covers all chunks that are repaired together.

use dfs_proto::admin::Severity;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::labels::chunks;
use crate::core::state::command::LearnerChange;

/// A repair is reported as stalled after this long without a copy.
const STALL_MS: u64 = 60_000;

/// A repair in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    started: Micros,
    /// When a copy last started or finished.
    active: Micros,
    created: u64,
}

impl Core {
    /// Notes the copies that repair has started. Those that only move a replica do not count.
    pub(super) fn observe_repair_backfills(&mut self, learners: &[LearnerChange]) {
        let mut metas = learners.iter().filter_map(|learner| self.state.chunks.get(learner.chunk));
        if !metas.any(|meta| meta.layout.is_below(self.state.goal_of(&meta))) {
            return;
        }
        let now = self.now.mono;
        if let Some(run) = &mut self.replication.repair_run {
            run.active = now;
            return;
        }
        self.replication.repair_run = Some(Run { started: now, active: now, created: 0 });
        let below = chunks(self.cluster.census().below_goal_so_far().max(1));
        self.event(Severity::Info, "repair-started", &format!("repair started: at least {below} below goal"));
    }

    pub(super) fn observe_repaired_replica(&mut self) {
        if let Some(run) = &mut self.replication.repair_run {
            (run.active, run.created) = (self.now.mono, run.created + 1);
        }
    }

    /// Reports the end of a repair after a chunk scan that began at `began`.
    pub(crate) fn observe_repair_end(&mut self, began: Micros) {
        self.drop_repaired_failures();
        let Some(Run { started, active, created }) = self.replication.repair_run else { return };
        let below = self.cluster.census().counts().below_goal;
        if below == 0 && began > started {
            let seconds = active.ms_since(started).div_ceil(1000);
            let message = format!("repair finished in {seconds} s; replicas created: {created}");
            self.event(Severity::Info, "repair-finished", &message);
        } else if began.ms_since(active) >= STALL_MS
            && self.replication.backfills.count_by_target().is_empty()
        {
            let message = format!(
                "repair stalled with {} below goal; check `dfs server list` and `dfs damaged`",
                chunks(below)
            );
            self.event(Severity::Warning, "repair-stalled", &message);
        } else {
            return;
        }
        self.replication.repair_run = None;
    }
}
