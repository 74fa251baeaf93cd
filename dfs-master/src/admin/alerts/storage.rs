//! Alerts about storage classes, erasure coding and the disks as a whole.

use dfs_proto::admin::{DiskSummary, Spill, StorageReport};

use super::Level;

pub(super) fn check(report: &StorageReport, emit: &mut impl FnMut(Level, String, &str)) {
    for Spill { class, chunks } in &report.spilled {
        emit(
            Level::Warning,
            format!("Chunks that are partly outside their storage class {class}: {chunks}"),
            "The class is full or on too few hosts. Add servers or space to it; the data then moves by itself.",
        );
    }
    for why in &report.blocked {
        emit(
            Level::Warning,
            format!("Erasure coding is waiting: {why}"),
            "The data keeps its layout until then.",
        );
    }
}

pub(super) fn check_disks(disks: &DiskSummary, emit: &mut impl FnMut(Level, String, &str)) {
    if let Some(shortfall) = &disks.shortfall {
        emit(
            Level::Warning,
            format!("Too little space for a repair: {shortfall}"),
            "Add disks or servers, or delete files and snapshots.",
        );
    }
    if disks.is_partly_encrypted() {
        emit(
            Level::Warning,
            format!("Disks without encryption, beside {} with it: {}", disks.encrypted, disks.unencrypted),
            "They can hold the same data. `dfs server list` and `dfs status` show which are encrypted.",
        );
    }
}
