//! Alerts about quotas, the trash, snapshot schedules and memory pressure.

use dfs_proto::protect::{MemoryPressure, ProtectionReport};

use super::Alerts;

/// How long an early purge of the trash stays an alert.
const PURGE_ALERT_MS: u64 = 3_600_000;

pub(super) fn check(report: &ProtectionReport, alerts: &mut Alerts) {
    if report.memory_pressure != MemoryPressure::None {
        let todo = "Applications get ENOSPC. Delete files or snapshots, or give the masters more memory.";
        alerts.critical(
            format!("The master is near its memory limit: {}", report.memory_pressure.text()),
            todo,
        );
    }
    if report.snapshot_schedules_failing > 0 {
        let todo = "Run `dfs events --kind snapshot-failed` for the directories and causes.";
        alerts.warning(
            format!("Snapshot schedules that are failing: {}", report.snapshot_schedules_failing),
            todo,
        );
    }
    if let Some(ago_ms) = report.trash_purged_early_ago_ms.filter(|ago_ms| *ago_ms < PURGE_ALERT_MS) {
        let todo = "The oldest deleted files can no longer be restored. `dfs events --kind trash-purged` \
                    gives the cause. Add capacity, or shorten the retention with `dfs trash set`.";
        alerts.warning(format!("Trash was purged before it expired, {} min ago", ago_ms / 60_000), todo);
    }
    if report.quotas_full > 0 {
        let todo = "Applications get EDQUOT. Run `dfs quota list`, then raise the limit or delete files.";
        alerts.info(format!("Quotas that have reached a limit: {}", report.quotas_full), todo);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_has_an_alert_with_its_remedy() {
        let healthy =
            ProtectionReport { quotas: 2, trash_entries: 9, snapshot_schedules: 1, ..Default::default() };
        let purged = |ago_ms| ProtectionReport {
            trash_purged_early: 5,
            trash_purged_early_ago_ms: Some(ago_ms),
            ..healthy
        };
        for (report, remedy) in [
            (healthy, None),
            (ProtectionReport { quotas_full: 1, ..healthy }, Some("dfs quota list")),
            (ProtectionReport { snapshot_schedules_failing: 1, ..healthy }, Some("snapshot-failed")),
            (
                ProtectionReport { memory_pressure: MemoryPressure::LargeUsers, ..healthy },
                Some("more memory"),
            ),
            (purged(PURGE_ALERT_MS - 1), Some("trash-purged")),
            (purged(PURGE_ALERT_MS), None),
        ] {
            let mut alerts = Alerts::default();
            check(&report, &mut alerts);
            let remedies = Vec::from_iter(alerts.0.into_iter().map(|alert| alert.todo));
            assert_eq!(remedies.len(), usize::from(remedy.is_some()), "{report:?}");
            assert!(remedy.is_none_or(|remedy| remedies[0].contains(remedy)), "{remedies:?}");
        }
    }
}
