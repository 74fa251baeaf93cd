//! Quotas, the trash, snapshots and memory pressure in words, for `dfs status` and `dfs doctor`.

use dfs_proto::protect::{MemoryPressure, ProtectionReport};

use crate::output::{bytes, span};
use crate::secure::summary::Statement;

/// How long an early purge of the trash stays a warning.
const PURGE_WARNING_MS: u64 = 3_600_000;

pub(crate) fn statements(report: &ProtectionReport) -> Vec<Statement> {
    [trash(report), snapshots(report), quotas(report)].into_iter().chain(memory(report)).collect()
}

/// Returns a warning if the master refuses growth.
fn memory(report: &ProtectionReport) -> Option<Statement> {
    let (used, limit) = (bytes(report.memory_bytes), bytes(report.memory_limit_bytes));
    (report.memory_pressure != MemoryPressure::None).then(|| Statement {
        label: "memory",
        text: format!("the master uses {used} of {limit}; {}", report.memory_pressure.text()),
        remedy: Some("delete files or snapshots, or give the masters more memory"),
    })
}

fn trash(report: &ProtectionReport) -> Statement {
    let retention = match report.trash_keep_s {
        0 => "off".to_owned(),
        keep_s => format!("kept for {}", span(keep_s.saturating_mul(1000))),
    };
    let mut text =
        format!("{} entries, {}; {retention} at the root", report.trash_entries, bytes(report.trash_bytes));
    let mut remedy = None;
    if let Some(ago_ms) = report.trash_purged_early_ago_ms {
        text.push_str(&format!("; {} purged early, last {} ago", report.trash_purged_early, span(ago_ms)));
        remedy = (ago_ms < PURGE_WARNING_MS).then_some("see `dfs events --kind trash-purged`");
    }
    Statement { label: "trash", text, remedy }
}

fn snapshots(report: &ProtectionReport) -> Statement {
    let mut text = report.snapshots.to_string();
    if report.snapshots > 0 {
        text.push_str(&format!(", with {} that no live file uses", bytes(report.snapshot_bytes)));
    }
    if report.snapshot_schedules > 0 {
        text.push_str(&format!("; {} schedules", report.snapshot_schedules));
    }
    let mut remedy = None;
    if report.snapshot_schedules_failing > 0 {
        text.push_str(&format!(", {} failing", report.snapshot_schedules_failing));
        remedy = Some("see `dfs events --kind snapshot-failed`");
    }
    Statement { label: "snapshots", text, remedy }
}

fn quotas(report: &ProtectionReport) -> Statement {
    let (text, remedy) = match report.quotas_full {
        0 => (report.quotas.to_string(), None),
        full => (format!("{}, of which {full} full", report.quotas), Some("see `dfs quota list`")),
    };
    Statement { label: "quotas", text, remedy }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_problems_have_a_remedy() {
        let warnings =
            |report| Vec::from_iter(statements(&report).iter().map(|statement| statement.remedy.is_some()));
        let purged =
            |ago_ms| ProtectionReport { trash_purged_early_ago_ms: Some(ago_ms), ..Default::default() };
        let (failing, full) = (
            ProtectionReport { snapshot_schedules: 2, snapshot_schedules_failing: 1, ..Default::default() },
            ProtectionReport { quotas: 2, quotas_full: 1, ..Default::default() },
        );
        assert_eq!(warnings(ProtectionReport::default()), [false; 3]);
        assert_eq!(warnings(purged(PURGE_WARNING_MS - 1)), [true, false, false]);
        assert_eq!(warnings(purged(PURGE_WARNING_MS)), [false; 3]);
        assert_eq!(warnings(failing), [false, true, false]);
        assert_eq!(warnings(full), [false, false, true]);
        let short = ProtectionReport { memory_pressure: MemoryPressure::AllUsers, ..Default::default() };
        assert_eq!(warnings(short), [false, false, false, true]);
        assert!(trash(&purged(PURGE_WARNING_MS)).text.ends_with("purged early, last 1 h 0 min ago"));
    }
}
