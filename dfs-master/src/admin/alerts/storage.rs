//! Alerts about storage classes, erasure coding and the disks as a whole.

use dfs_proto::admin::{DiskSummary, Spill, StorageReport};

use super::Alerts;

pub(super) fn check(report: &StorageReport, alerts: &mut Alerts) {
    for Spill { class, chunks } in &report.spilled {
        let todo = "The class is full or on too few hosts. Add servers or space to it; the data then moves \
                    by itself.";
        alerts.warning(format!("Chunks that are partly outside their storage class {class}: {chunks}"), todo);
    }
    for why in &report.blocked {
        alerts.warning(format!("Erasure coding is waiting: {why}"), "The data keeps its layout until then.");
    }
}

pub(super) fn check_disks(disks: &DiskSummary, alerts: &mut Alerts) {
    if let Some(shortfall) = &disks.shortfall {
        let todo = "Add disks or servers, or delete files and snapshots.";
        alerts.warning(format!("Too little space for a repair: {shortfall}"), todo);
    }
    if disks.is_partly_encrypted() {
        let todo = "They can hold the same data. `dfs server list` and `dfs status` show which are \
                    encrypted.";
        alerts.warning(
            format!("Disks without encryption, beside {} with it: {}", disks.encrypted, disks.unencrypted),
            todo,
        );
    }
}
