//! The disks' features and the space for repairs in words, for `dfs status` and `dfs doctor`.

use dfs_proto::admin::DiskSummary;

use crate::output::bytes;
use crate::secure::summary::Statement;

/// Returns the statements. A master of an earlier release reports no disks, and gets none.
pub(crate) fn statements(disks: &DiskSummary) -> Vec<Statement> {
    let DiskSummary {
        count, reflinks, compressing, encrypted, unencrypted, encryption_unknown: unknown, ..
    } = *disks;
    if count == 0 {
        return Vec::new();
    }
    let features =
        format!("{count} on chunk servers, {reflinks} with reflinks, {compressing} with compression");
    let mut encryption =
        format!("{encrypted} of {} disks of chunk servers and masters", encrypted + unencrypted + unknown);
    if unknown > 0 {
        encryption.push_str(&format!(", {unknown} unknown"));
    }
    let remedy = disks.is_partly_encrypted().then_some("encrypt the others, which can hold the same data");
    let mut all = vec![
        Statement { label: "disks", text: features, remedy: None },
        Statement { label: "encrypted", text: encryption, remedy },
    ];
    all.extend(disks.shortfall.iter().map(|it| Statement {
        label: "repair space",
        text: format!("{it} ({} of {})", bytes(it.fitting_bytes), bytes(it.needed_bytes)),
        remedy: Some("add disks or servers, or delete files and snapshots"),
    }));
    all
}
