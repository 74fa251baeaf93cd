//! Events for the start and end of re-replication. One pair covers all chunks that are repaired together.

use dfs_proto::admin::Severity;
use dfs_proto::units::Micros;

use super::backfills::Backfills;
use super::context;
use crate::core::Core;
use crate::core::engine::labels::chunks;
use crate::core::state::State;
use crate::core::state::command::LearnerChange;

/// A repair is reported as stalled after this long without a copy.
const STALL_MS: u64 = 60_000;

/// A repair in progress.
#[derive(Clone, Copy, Debug)]
struct Run {
    started: Micros,
    /// When a copy last started or finished.
    active: Micros,
    created: u64,
    /// An earlier leader began it, so its duration and its copies are unknown.
    is_inherited: bool,
}

/// The repair in progress, if there is one.
#[derive(Debug, Default)]
pub(super) struct RepairRun(Option<Run>);

impl RepairRun {
    /// Continues a run whose start is logged, and whose end is not.
    pub(super) fn inherited(state: &State, now: Micros) -> RepairRun {
        let last = state.events.iter().rfind(|event| event.kind.starts_with("repair-"));
        let run = Run { started: now, active: now, created: 0, is_inherited: true };
        RepairRun(last.filter(|event| event.kind == "repair-started").map(|_| run))
    }

    /// Notes the copies that repair has started, and returns whether they begin a run. Moves of a replica do not count.
    fn backfills_started(&mut self, state: &State, learners: &[LearnerChange], now: Micros) -> bool {
        let mut metas = learners.iter().filter_map(|learner| state.chunks.get(learner.chunk));
        if !metas.any(|meta| meta.layout.is_below(state.goal_of(&meta))) {
            return false;
        }
        let is_new = self.0.is_none();
        self.0.get_or_insert(Run { started: now, active: now, created: 0, is_inherited: false }).active = now;
        is_new
    }

    pub(super) fn replica_created(&mut self, now: Micros) {
        if let Some(run) = &mut self.0 {
            (run.active, run.created) = (now, run.created + 1);
        }
    }

    /// Ends a run that has finished or stalled, and returns its event. A scan that began at `began` found `below` chunks.
    /// `is_settled`: it found no member whose state is unknown.
    fn end(
        &mut self,
        began: Micros,
        (below, is_settled): (u64, bool),
        backfills: &Backfills,
    ) -> Option<(Severity, &'static str, String)> {
        let Run { started, active, created, is_inherited } = self.0?;
        let event = if below == 0 && is_inherited {
            let message = format!("repair finished; replicas created since this master took over: {created}");
            is_settled.then_some((Severity::Info, "repair-finished", message))?
        } else if below == 0 && began > started {
            let seconds = active.ms_since(started).div_ceil(1000);
            let message = format!("repair finished in {seconds} s; replicas created: {created}");
            (Severity::Info, "repair-finished", message)
        } else if began.ms_since(active) >= STALL_MS && backfills.count_by_target().is_empty() {
            let message = format!(
                "repair stalled with {} below goal; check `dfs server list` and `dfs damaged`",
                chunks(below)
            );
            (Severity::Warning, "repair-stalled", message)
        } else {
            return None;
        };
        self.0 = None;
        Some(event)
    }
}

impl Core {
    /// Reports the start of a repair, if these learners begin one.
    pub(super) fn observe_repair_backfills(&mut self, learners: &[LearnerChange]) {
        if self.replication.repair_run.backfills_started(&self.state, learners, self.now.mono) {
            let below = chunks(self.cluster.census().below_goal_so_far().max(1));
            self.event(
                Severity::Info,
                "repair-started",
                &format!("repair started: at least {below} below goal"),
            );
        }
    }

    /// Reports the end of a repair after a chunk scan that began at `began`.
    pub(crate) fn observe_repair_end(&mut self, began: Micros, is_settled: bool) {
        self.replication.drop_repaired_failures(context!(self));
        let below = self.cluster.census().counts().below_goal;
        let ended = self.replication.repair_run.end(began, (below, is_settled), &self.replication.backfills);
        if let Some((severity, kind, message)) = ended {
            self.event(severity, kind, &message);
        }
    }
}
