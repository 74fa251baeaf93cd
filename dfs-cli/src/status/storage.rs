//! Layouts, redundancy and storage classes in words, for `dfs status` and `dfs doctor`.

use dfs_proto::admin::{LayoutUsage, Spill, StorageReport};

use crate::output::{bytes, counted};
use crate::secure::summary::Statement;

/// Returns the statements. A cluster with only replicas and no classes gets one, on its redundancy.
pub(crate) fn statements(report: &StorageReport) -> Vec<Statement> {
    let (mut all, chunks) = (Vec::new(), |count| counted(count, "chunk", "chunks"));
    let mut add = |label, text, remedy| all.push(Statement { label, text, remedy });
    if report.has_coded_data() {
        for LayoutUsage { layout, chunks: count, file_bytes, disk_bytes } in &report.layouts {
            let (data, on_disk) = (bytes(*file_bytes), bytes(*disk_bytes));
            add("layout", format!("{layout}: {data} in {}, {on_disk} on disk", chunks(*count)), None);
        }
        let mut text = format!("{} by erasure coding", bytes(report.saved_bytes));
        if report.former_replica_bytes > 0 {
            text += &format!(", once {} of former replicas are deleted", bytes(report.former_replica_bytes));
        }
        add("saved", text, None);
    }
    if let Some(failures) = report.lowest_redundancy {
        let survived = counted(failures.into(), "further failure", "further failures");
        let mut text = match failures {
            0 => "some chunks survive no further failure".to_owned(),
            _ => format!("every available chunk survives {survived}"),
        };
        if report.degraded > 0 {
            text += &format!("; coded chunks that lack a fragment: {}", report.degraded);
        }
        add("redundancy", text, (report.degraded > 0).then_some("see `dfs server list`"));
    }
    if report.converting > 0 {
        add("converting", format!("{} to another layout", chunks(report.converting)), None);
    }
    for why in &report.blocked {
        add("converting", why.clone(), Some("the data keeps its layout until then"));
    }
    if report.misplaced > 0 {
        add("classes", format!("{} to move into their class", chunks(report.misplaced)), None);
    }
    for Spill { class, chunks: count } in &report.spilled {
        let text = format!("{class} is full or on too few hosts, with {} partly outside it", chunks(*count));
        add("classes", text, Some("add servers or space to the class"));
    }
    all
}
