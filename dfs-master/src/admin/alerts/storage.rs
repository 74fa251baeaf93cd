//! Alerts about storage classes and erasure coding.

use dfs_proto::admin::{Spill, StorageReport};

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
