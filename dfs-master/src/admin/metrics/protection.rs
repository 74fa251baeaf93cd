//! Metrics of quotas, the trash, snapshots and the memory limit.
//!
//! The prefix `dfs_master_snapshot_` belongs to metadata checkpoints, so these names say `directory_snapshot`.

use std::fmt;

use dfs_admin::{Page, number};
use dfs_proto::protect::{MirrorReport, ProtectionReport};

pub(super) fn write_mirrors(page: &mut Page<'_>, mirrors: &[MirrorReport]) -> fmt::Result {
    let labels = |it: &MirrorReport| vec![("inode", it.ino.to_string()), ("source", it.source.clone())];
    let help = "Age of the last complete copy in each directory that is the target of a snapshot mirror";
    let rows = mirrors.iter().map(|it| (labels(it), number(it.age_s)));
    page.gauges("dfs_master_directory_mirror_age_seconds", help, rows)
}

pub(super) fn write(page: &mut Page<'_>, report: &ProtectionReport) -> fmt::Result {
    let help = "Quotas of directories, users and groups";
    page.gauge("dfs_master_quotas", help, number(report.quotas))?;
    let help = "Quotas whose usage has reached a limit";
    page.gauge("dfs_master_full_quotas", help, number(report.quotas_full))?;
    let help = "Trash retention of the root directory; 0 if its trash is off";
    page.gauge("dfs_master_trash_retention_seconds", help, number(report.trash_keep_s))?;
    let help = "Deleted names and file versions in the trash";
    page.gauge("dfs_master_trash_entries", help, number(report.trash_entries))?;
    let help = "File data in the trash, without replicas";
    page.gauge("dfs_master_trash_bytes", help, number(report.trash_bytes))?;
    let help = "Snapshots of directories";
    page.gauge("dfs_master_directory_snapshots", help, number(report.snapshots))?;
    let help = "File data that only snapshots use, without replicas";
    page.gauge("dfs_master_directory_snapshot_bytes", help, number(report.snapshot_bytes))?;
    let help = "Earlier versions of inodes that are kept in memory for snapshots";
    page.gauge("dfs_master_directory_snapshot_inodes", help, number(report.snapshot_inodes))?;
    let help = "Directories with a snapshot schedule";
    page.gauge("dfs_master_directory_snapshot_schedules", help, number(report.snapshot_schedules))?;
    let help = "Snapshot schedules whose last attempt failed";
    page.gauge(
        "dfs_master_directory_snapshot_failing_schedules",
        help,
        number(report.snapshot_schedules_failing),
    )?;
    page.counter(
        "dfs_master_trash_purged_early_entries",
        "Trash entries that this leader purged before they expired, for space or because the trash was full",
        report.trash_purged_early,
    )
}
