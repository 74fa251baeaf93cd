//! Metrics of storage classes, erasure coding and the disks as a whole.

use std::fmt;

use dfs_admin::{Page, number};
use dfs_proto::admin::{DiskSummary, LayoutUsage, StorageReport};

pub(super) fn write(page: &mut Page<'_>, report: &StorageReport) -> fmt::Result {
    let each = |value: fn(&LayoutUsage) -> u64| {
        report.layouts.iter().map(move |usage| (vec![("layout", usage.layout.clone())], number(value(usage))))
    };
    let help = "File data by layout: replicas, or a code such as 4+2";
    page.gauges("dfs_master_layout_file_bytes", help, each(|it| it.file_bytes))?;
    let help = "File data by layout, counting every replica and fragment";
    page.gauges("dfs_master_layout_disk_bytes", help, each(|it| it.disk_bytes))?;
    let help = "Fewest further failures that any available chunk survives; absent without data";
    let rows = report.lowest_redundancy.map(|failures| (Vec::new(), failures.into()));
    page.gauges("dfs_master_lowest_redundancy_failures", help, rows)?;
    let spilled = report.spilled.iter().map(|spill| spill.chunks).sum();
    let blocked = if report.blocked.is_empty() { 0 } else { report.converting };
    let help = "Disk space that coded chunks would take in addition as replicas";
    page.gauge("dfs_master_coding_saved_bytes", help, number(report.saved_bytes))?;
    let help = "Coded chunks with a fragment that is offline, missing or corrupt";
    page.gauge("dfs_master_degraded_coded_chunks", help, number(report.degraded))?;
    let help = "Chunks that wait for a conversion to another layout";
    page.gauge("dfs_master_converting_chunks", help, number(report.converting))?;
    let help = "The same, while hosts, space or an upgrade are lacking for one of their codes";
    page.gauge("dfs_master_blocked_converting_chunks", help, number(blocked))?;
    let help = "Chunks that wait for a move into their storage class";
    page.gauge("dfs_master_misplaced_chunks", help, number(report.misplaced))?;
    let help = "Chunks partly outside their storage class, which is full or on too few hosts";
    page.gauge("dfs_master_spilled_chunks", help, number(spilled))
}

pub(super) fn write_disks(page: &mut Page<'_>, disks: &DiskSummary) -> fmt::Result {
    let states = [("yes", disks.encrypted), ("no", disks.unencrypted), ("unknown", disks.encryption_unknown)];
    let help = "Working disks of the chunk servers and masters that are up, by encryption";
    let rows = states.map(|(state, count)| (vec![("encrypted", state.to_owned())], number(count)));
    page.gauges("dfs_master_disks", help, rows)?;
    let help = "Logical size of the data that would find no proper place after the loss of one server";
    let value = number(disks.shortfall.as_ref().map_or(0, |it| it.needed_bytes - it.fitting_bytes));
    page.gauge("dfs_master_repair_shortfall_bytes", help, value)
}
