//! Metrics of storage classes, erasure coding and the disks as a whole.

use std::fmt;

use dfs_admin::{Page, number};
use dfs_proto::admin::{DiskSummary, LayoutUsage, StorageReport};

pub(super) fn write(page: &mut Page<'_>, report: &StorageReport) -> fmt::Result {
    let each = |value: fn(&LayoutUsage) -> u64| {
        report.layouts.iter().map(move |usage| (vec![("layout", usage.layout.clone())], number(value(usage))))
    };
    page.gauges(
        "dfs_master_layout_file_bytes",
        "File data by layout: replicas, or a code such as 4+2",
        each(|it| it.file_bytes),
    )?;
    page.gauges(
        "dfs_master_layout_disk_bytes",
        "File data by layout, counting every replica and fragment",
        each(|it| it.disk_bytes),
    )?;
    page.gauges(
        "dfs_master_lowest_redundancy_failures",
        "Fewest further failures that any available chunk survives; absent without data",
        report.lowest_redundancy.map(|failures| (Vec::new(), failures.into())),
    )?;
    let spilled = report.spilled.iter().map(|spill| spill.chunks).sum();
    let blocked = if report.blocked.is_empty() { 0 } else { report.converting };
    for (name, help, value) in [
        (
            "dfs_master_coding_saved_bytes",
            "Disk space that coded chunks would take in addition as replicas",
            report.saved_bytes,
        ),
        (
            "dfs_master_degraded_coded_chunks",
            "Coded chunks with a fragment that is offline, missing or corrupt",
            report.degraded,
        ),
        (
            "dfs_master_converting_chunks",
            "Chunks that wait for a conversion to another layout",
            report.converting,
        ),
        (
            "dfs_master_blocked_converting_chunks",
            "The same, while hosts, space or an upgrade are lacking for one of their codes",
            blocked,
        ),
        (
            "dfs_master_misplaced_chunks",
            "Chunks that wait for a move into their storage class",
            report.misplaced,
        ),
        (
            "dfs_master_spilled_chunks",
            "Chunks partly outside their storage class, which is full or on too few hosts",
            spilled,
        ),
    ] {
        page.gauge(name, help, number(value))?;
    }
    Ok(())
}

pub(super) fn write_disks(page: &mut Page<'_>, disks: &DiskSummary) -> fmt::Result {
    let states = [("yes", disks.encrypted), ("no", disks.unencrypted), ("unknown", disks.encryption_unknown)];
    page.gauges(
        "dfs_master_disks",
        "Working disks of the chunk servers and masters that are up, by encryption",
        states.map(|(state, count)| (vec![("encrypted", state.to_owned())], number(count))),
    )?;
    page.gauge(
        "dfs_master_repair_shortfall_bytes",
        "Logical size of the data that would find no proper place after the loss of one server",
        number(disks.shortfall.as_ref().map_or(0, |it| it.needed_bytes - it.fitting_bytes)),
    )
}
