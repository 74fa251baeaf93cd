//! Layouts, redundancy and storage classes in words, for `dfs status` and `dfs doctor`.

use dfs_proto::admin::{LayoutUsage, Spill, StorageReport};

use crate::output::{bytes, counted};
use crate::secure::summary::Statement;

/// Returns the statements. A cluster with only replicas and no classes gets one, on its redundancy.
pub(crate) fn statements(report: &StorageReport) -> Vec<Statement> {
    let plain = |label, text| Statement { label, text, remedy: None };
    let chunks = |count| counted(count, "chunk", "chunks");
    let mut all = Vec::new();
    if report.has_coded_data() {
        all.extend(report.layouts.iter().map(
            |LayoutUsage { layout, chunks: count, file_bytes, disk_bytes }| {
                plain(
                    "layout",
                    format!(
                        "{layout}: {} in {}, {} on disk",
                        bytes(*file_bytes),
                        chunks(*count),
                        bytes(*disk_bytes)
                    ),
                )
            },
        ));
        let former = (report.former_replica_bytes > 0)
            .then(|| format!(", once {} of former replicas are deleted", bytes(report.former_replica_bytes)));
        all.push(plain(
            "saved",
            format!("{} by erasure coding{}", bytes(report.saved_bytes), former.unwrap_or_default()),
        ));
    }
    all.extend(report.lowest_redundancy.map(|failures| {
        let mut text = match failures {
            0 => "some chunks survive no further failure".to_owned(),
            _ => format!(
                "every available chunk survives {}",
                counted(failures.into(), "further failure", "further failures")
            ),
        };
        if report.degraded > 0 {
            text.push_str(&format!("; coded chunks that lack a fragment: {}", report.degraded));
        }
        Statement {
            label: "redundancy",
            text,
            remedy: (report.degraded > 0).then_some("see `dfs server list`"),
        }
    }));
    all.extend(
        (report.converting > 0)
            .then(|| plain("converting", format!("{} to another layout", chunks(report.converting)))),
    );
    all.extend(report.blocked.iter().map(|why| Statement {
        label: "converting",
        text: why.clone(),
        remedy: Some("the data keeps its layout until then"),
    }));
    all.extend(
        (report.misplaced > 0)
            .then(|| plain("classes", format!("{} to move into their class", chunks(report.misplaced)))),
    );
    all.extend(report.spilled.iter().map(|Spill { class, chunks: count }| Statement {
        label: "classes",
        text: format!("{class} is full or on too few hosts, with {} partly outside it", chunks(*count)),
        remedy: Some("add servers or space to the class"),
    }));
    all
}
