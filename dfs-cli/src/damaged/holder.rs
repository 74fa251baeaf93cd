//! Identifies the remaining user of a damaged chunk: a live file, a snapshot or the trash.

use std::collections::BTreeMap;

use dfs_proto::admin::FileInfo;
use dfs_proto::ids::Ino;
use dfs_proto::protect::ListTrash;
use dfs_proto::units::ChunkIndex;

use crate::connect::Connection;

/// Paths are from the root of the filesystem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Holder {
    File(Vec<u8>),
    Snapshot(Vec<u8>),
    /// Has the path from which it was deleted.
    Trash(Vec<u8>),
    /// Has no name and is not in the caller's part of the trash.
    Deleted,
    /// The master reported no path.
    Unknown,
}

/// Returns the holder of each inode.
pub(super) fn holders(conn: &Connection, inos: impl Iterator<Item = Ino>) -> BTreeMap<Ino, Holder> {
    let mut all: BTreeMap<Ino, Holder> = inos.map(|ino| (ino, holder(conn, ino))).collect();
    let mut from = Some(0);
    while let Some(at) = from.filter(|_| all.values().any(|holder| *holder == Holder::Deleted)) {
        // A monitor may not list the trash.
        let Ok(page) = conn.call(&ListTrash { dir: Ino::ROOT, rest: Vec::new(), from: at }) else { break };
        for entry in page.entries {
            if let Some(holder @ Holder::Deleted) = all.get_mut(&entry.ino) {
                *holder = Holder::Trash([b"/", &entry.path[..]].concat());
            }
        }
        from = page.next;
    }
    all
}

fn holder(conn: &Connection, ino: Ino) -> Holder {
    match conn.call(&FileInfo { ino, from: ChunkIndex(u64::MAX) }) {
        Ok(report) if report.attr.nlink == 0 => Holder::Deleted,
        Ok(report) if report.path.is_empty() => Holder::Unknown,
        Ok(report) if ino.is_in_snapshot() => Holder::Snapshot(report.path.into_vec()),
        Ok(report) => Holder::File(report.path.into_vec()),
        Err(_) => Holder::Unknown,
    }
}
