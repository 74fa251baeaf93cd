//! Creates, lists and deletes the snapshots of a directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use axum::response::Response;
use dfs_client::fs::Filesystem;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{CreateSnapshot, DeleteSnapshot, ListSnapshots, SNAPSHOTS_DIR, SnapshotReport};
use serde_json::json;

use super::error::{Result, bail, error, found};
use super::query::invalid;
use super::{Call, done, reply};
use crate::{clock, secret};

/// HDFS's name for [`SNAPSHOTS_DIR`].
const ALIAS: &str = ".snapshot";

/// The bits of a live inode number that a file ID in a snapshot has room for, beside the snapshot's 19.
const ID_BITS: u32 = 33;

/// Returns the `fileId` of an inode. It is below 2^53, because many JSON parsers round larger numbers.
///
/// IDs are distinct while the cluster's inode numbers fit into [`ID_BITS`]. Beyond that, they stay distinct from live
/// IDs, within each snapshot, and among the versions of one file.
pub(super) fn file_id(ino: Ino) -> u64 {
    if !ino.is_in_snapshot() {
        return ino.0;
    }
    let (snapshot, live) = (ino.0 >> Ino::LIVE_BITS, ino.0 % (1 << Ino::LIVE_BITS));
    // An odd factor gives each value of the high bits another offset.
    let high = (snapshot + (live >> ID_BITS) * 324_027) % (1 << (52 - ID_BITS));
    (1 << 52) | (high << ID_BITS) | (live % (1 << ID_BITS))
}

/// Replaces a `.snapshot` in a path with `.snapshots`, unless there is a real entry of that name.
pub(super) async fn resolve_alias(fs: &Filesystem, path: PathBuf) -> Result<PathBuf> {
    let Some(alias) = path.ancestors().find(|above| above.ends_with(ALIAS)) else { return Ok(path) };
    if found(fs.symlink_metadata(alias).await)?.is_some() {
        return Ok(path);
    }
    let real = alias.with_file_name(OsStr::from_bytes(SNAPSHOTS_DIR));
    Ok(real.iter().chain(path.iter().skip(alias.iter().count())).collect())
}

async fn directory(call: &Call) -> Result<Ino> {
    let dir = call.user.fs.metadata(&call.path).await?;
    if !dir.is_dir() {
        bail!(Refused, "{} is not a directory", call.path.display());
    }
    Ok(Ino(dir.ino()))
}

fn path_of(dir: &Path, name: &[u8]) -> PathBuf {
    dir.join(OsStr::from_bytes(SNAPSHOTS_DIR)).join(OsStr::from_bytes(name))
}

/// Refuses to delete a tree with snapshots. Its files would be deleted, and only then would its directory fail.
pub(super) async fn check_none_below(call: &Call, dir: Ino) -> Result<()> {
    if dir.is_in_snapshot() {
        return Ok(());
    }
    // As root, because snapshots that the user cannot reach are in the way too. None of them is named.
    match call.tools().call(None, &ListSnapshots { dir, recursive: true, from: 0 }).await {
        Ok(list) if !list.snapshots.is_empty() => Err(error!(
            Snapshot,
            "cannot delete {}: it or a directory in it has snapshots; delete them first, with DELETESNAPSHOT",
            call.path.display()
        )),
        Err(error) if error.errno() != libc::ENOENT => Err(error.into()),
        _ => Ok(()),
    }
}

/// Serves ALLOWSNAPSHOT, which changes nothing: every directory allows snapshots.
pub(super) async fn allow(call: &Call) -> Result<Response> {
    directory(call).await.map(|_| done())
}

pub(super) async fn create(call: &Call) -> Result<Response> {
    // As in HDFS: s20260131-235959.123
    let time = dfs_proto::words::utc(clock::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    let default = time.strftime("s%Y%m%d-%H%M%S%.3f").to_string();
    let name = call.query.bytes("snapshotname").unwrap_or(default.as_bytes());
    let token = u64::from_le_bytes(secret::random());
    let request = CreateSnapshot { root: directory(call).await?, name: Some(Name::from(name)), token };
    call.call_as_user(&request).await?;
    Ok(reply(&json!({ "Path": path_of(&call.path, name).to_string_lossy() })))
}

/// Returns the directory's snapshots, of which the master allows a bounded number.
async fn all(call: &Call) -> Result<Vec<SnapshotReport>> {
    let (mut request, mut all) =
        (ListSnapshots { dir: directory(call).await?, recursive: false, from: 0 }, Vec::new());
    loop {
        let page = call.call_as_user(&request).await?;
        all.extend(page.snapshots);
        let Some(next) = page.next else { return Ok(all) };
        request.from = next;
    }
}

pub(super) async fn delete(call: &Call) -> Result<Response> {
    let name =
        call.query.bytes("snapshotname").ok_or_else(|| invalid("snapshotname", "a snapshot's name"))?;
    let Some(snapshot) = all(call).await?.into_iter().find(|snapshot| snapshot.name[..] == *name) else {
        let (dir, name) = (call.path.display(), String::from_utf8_lossy(name));
        bail!(NotFound, "the snapshot {name} of {dir} does not exist");
    };
    call.call_as_user(&DeleteSnapshot { id: snapshot.id }).await?;
    Ok(done())
}

pub(super) async fn list(call: &Call) -> Result<Response> {
    let mut list = Vec::new();
    for SnapshotReport { id, name, .. } in all(call).await? {
        let path = path_of(&call.path, &name);
        let Some(dir) = found(call.user.fs.metadata(&path).await)? else { continue };
        let status = call.describe(&path, &dir, &String::from_utf8_lossy(&name)).await?;
        // Hadoop derives the directory from this path, and expects its own name in it.
        let path = call.path.join(ALIAS).join(OsStr::from_bytes(&name));
        let path = path.to_string_lossy();
        list.push(
            json!({ "snapshotID": id, "deletionStatus": "ACTIVE", "fullPath": path, "dirStatus": status }),
        );
    }
    Ok(reply(&json!({ "SnapshotList": list })))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn file_ids_are_distinct_and_below_2_to_the_53() {
        let mut seen = BTreeSet::new();
        for snapshot in [0, 1, 511, 512, 513, (1 << 19) - 1] {
            for live in [0, 1, (1 << ID_BITS) - 1, 1 << ID_BITS, (1 << Ino::LIVE_BITS) - 1] {
                let id = file_id(Ino((snapshot << Ino::LIVE_BITS) | live));
                assert!(id < 1 << 53 && seen.insert(id), "{snapshot} {live}");
            }
        }
    }
}
