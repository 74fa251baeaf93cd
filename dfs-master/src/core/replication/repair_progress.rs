//! Estimates how long the repair will take, from how fast its backlog has shrunk.
//!
//! The backlog also grows, while the scans find more work. Only its decreases count as progress.

use std::collections::VecDeque;

use dfs_proto::admin::RepairProgress;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::cluster::liveness::Liveness;

const SAMPLE_EVERY_MS: u64 = 1_000;
const SAMPLES_MAX: usize = 60;

/// The backlog at each of the last samples, oldest first. Empty while there is none.
#[derive(Debug, Default)]
pub(super) struct Backlogs {
    samples: VecDeque<(Micros, u64)>,
    due: Micros,
}

impl Backlogs {
    fn record(&mut self, now: Micros, left: u64) {
        self.due = now.plus_ms(SAMPLE_EVERY_MS);
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, left));
        if left == 0 {
            self.samples.clear();
        }
    }

    fn progress(&self) -> Option<RepairProgress> {
        let (&(first, _), &(last, left)) = self.samples.front().zip(self.samples.back())?;
        let steps = self.samples.iter().zip(self.samples.iter().skip(1));
        let done: u64 = steps.map(|(before, after)| before.1.saturating_sub(after.1)).sum();
        Some(RepairProgress { left, left_ms: left.saturating_mul(last.ms_since(first)).checked_div(done) })
    }
}

impl Core {
    pub(super) fn sample_repair_progress(&mut self) {
        let now = self.now.mono;
        if now < self.replication.backlogs.due {
            return;
        }
        // The replicas of a lost server join the queue only after their recoveries.
        let lost = self.cluster.servers().iter().filter(|(server, live)| {
            live.liveness(now) == Liveness::Gone
                && !self.state.is_in_maintenance(*server)
                && self.is_past_repair_delay(*server)
        });
        let on_lost: u64 = lost.map(|(server, _)| self.state.chunks.replicas_on(server)).sum();
        let census = self.cluster.census();
        let is_repairing = on_lost > 0 || census.counts().below_goal > 0 || census.below_goal_so_far() > 0;
        let left = on_lost.max(census.layouts().degraded) + self.replication.backfills.pending() as u64;
        self.replication.backlogs.record(now, if is_repairing { left } else { 0 });
    }

    pub(crate) fn repair_progress(&self) -> Option<RepairProgress> {
        self.replication.backlogs.progress()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_uses_the_decreases_of_the_last_minute() {
        let (mut backlogs, mut now) = (Backlogs::default(), Micros(0));
        let mut after = |left| {
            now = now.plus_ms(SAMPLE_EVERY_MS);
            backlogs.record(now, left);
            backlogs.progress().map(|progress| progress.left_ms)
        };
        assert_eq!(
            [100, 90, 200, 180].map(&mut after),
            [Some(None), Some(Some(9_000)), Some(Some(40_000)), Some(Some(18_000))]
        );
        assert_eq!([180; SAMPLES_MAX].map(&mut after)[SAMPLES_MAX - 1], Some(None), "it has stalled");
        assert_eq!(after(0), None);
    }
}
