//! Finds empty directories that only their snapshots keep. `rmdir` can say no more of them than ENOTEMPTY.

use std::collections::BTreeSet;
use std::path::Path;

use dfs_proto::admin::ClusterReport;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ListSnapshots, SnapshotList};

use super::{Findings, advice, good};
use crate::connect::Target;
use crate::location::Resolver;
use crate::mounts;
use crate::output::{counted, from_root};
use crate::snapshot::list_all;

/// The most directories that the finding names.
const NAMED_MAX: usize = 8;

pub(super) fn check(target: &Target, status: Option<&ClusterReport>, findings: &mut Findings) {
    let list = match status {
        Some(status) if status.protection.snapshots == 0 => return,
        Some(_) => target.connection(None).and_then(|conn| list_all(&conn, all_below(Ino::ROOT))),
        // A mount that has failed its check could block this one.
        None if findings.has_error() => return,
        None => list_through_mount(target),
    };
    let snapshots = match list {
        Ok(list) => list.snapshots,
        Err(error) => return findings.add("empty directories", good(format!("not checked: {error:#}"))),
    };
    let keeping = snapshots.iter().filter(|one| one.keeps_directory);
    let kept = BTreeSet::from_iter(keeping.map(|one| from_root(&one.path)));
    if !kept.is_empty() {
        let count = counted(kept.len() as u64, "empty directory", "empty directories");
        let more = (kept.len() > NAMED_MAX).then(|| "...".to_owned());
        let names = Vec::from_iter(kept.into_iter().take(NAMED_MAX).chain(more)).join(", ");
        let found =
            format!("snapshots keep {count}, for which rmdir fails with \"Directory not empty\": {names}");
        let todo = "to remove one, first run `dfs snapshot schedule DIR --off` and `dfs snapshot remove DIR --all` (docs/guide/homes.md)";
        findings.add("empty directories", advice(found, todo));
    }
}

fn all_below(dir: Ino) -> ListSnapshots {
    ListSnapshots { dir, recursive: true, from: 0 }
}

/// Lists the snapshots that the caller can reach in the current directory's mount, or else in the cluster's first mount.
fn list_through_mount(target: &Target) -> anyhow::Result<SnapshotList> {
    let here = mounts::containing(Path::new(".")).ok();
    // With mounts of several clusters, none is the default.
    let others = if target.addr(None).is_ok() { mounts::of_dfs()? } else { Vec::new() };
    let Some(mount) = here.into_iter().chain(others).find(|mount| target.admits(mount)) else {
        return Ok(SnapshotList::default());
    };
    let top = Resolver::new(target).follow(&mount.at)?;
    list_all(&top.conn, all_below(top.directory()?))
}
