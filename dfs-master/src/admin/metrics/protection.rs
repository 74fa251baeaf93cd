//! Metrics of quotas, the trash, snapshots and the memory limit.
//!
//! The prefix `dfs_master_snapshot_` belongs to metadata checkpoints, so these names say `directory_snapshot`.

use std::fmt;

use dfs_admin::{Page, number};
use dfs_proto::protect::{MirrorReport, ProtectionReport};

pub(super) fn write_mirrors(page: &mut Page<'_>, mirrors: &[MirrorReport]) -> fmt::Result {
    let labels = |it: &MirrorReport| vec![("inode", it.ino.to_string()), ("source", it.source.clone())];
    page.gauges(
        "dfs_master_directory_mirror_age_seconds",
        "Age of the last complete copy in each directory that is the target of a snapshot mirror",
        mirrors.iter().map(|it| (labels(it), number(it.age_s))),
    )
}

pub(super) fn write(page: &mut Page<'_>, report: &ProtectionReport) -> fmt::Result {
    let gauges = [
        ("dfs_master_quotas", "Quotas of directories, users and groups", report.quotas),
        ("dfs_master_full_quotas", "Quotas whose usage has reached a limit", report.quotas_full),
        (
            "dfs_master_trash_retention_seconds",
            "Trash retention of the root directory; 0 if its trash is off",
            report.trash_keep_s,
        ),
        ("dfs_master_trash_entries", "Deleted names and file versions in the trash", report.trash_entries),
        ("dfs_master_trash_bytes", "File data in the trash, without replicas", report.trash_bytes),
        ("dfs_master_directory_snapshots", "Snapshots of directories", report.snapshots),
        (
            "dfs_master_directory_snapshot_bytes",
            "File data that only snapshots use, without replicas",
            report.snapshot_bytes,
        ),
        (
            "dfs_master_directory_snapshot_inodes",
            "Earlier versions of inodes that are kept in memory for snapshots",
            report.snapshot_inodes,
        ),
        (
            "dfs_master_directory_snapshot_schedules",
            "Directories with a snapshot schedule",
            report.snapshot_schedules,
        ),
        (
            "dfs_master_directory_snapshot_failing_schedules",
            "Snapshot schedules whose last attempt failed",
            report.snapshot_schedules_failing,
        ),
    ];
    for (name, help, value) in gauges {
        page.gauge(name, help, number(value))?;
    }
    page.counter(
        "dfs_master_trash_purged_early_entries",
        "Trash entries that this leader purged before they expired, for space or because the trash was full",
        report.trash_purged_early,
    )
}
