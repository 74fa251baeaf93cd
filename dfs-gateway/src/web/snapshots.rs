//! Lists, creates, deletes and restores snapshots. They are browsed as the directories `FOLDER/.snapshots/NAME`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use axum::Json;
use axum::extract::Query;
use dfs_client::fs::Filesystem;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{
    CopyTree, CreateSnapshot, DeleteSnapshot, ListSnapshots, SNAPSHOTS_DIR, SnapshotReport,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Error, Result, bail};
use super::names::{WebPath, decode, encode};
use super::progress::Progress;
use super::scope::Scope;
use super::trash::name_of;
use crate::secret;
use crate::state::if_exists;

/// The most snapshots in a listing.
const LIST_MAX: usize = 10_000;

/// Returns the snapshots of a directory, oldest first, and whether there are further ones.
async fn fetch(scope: &Scope, dir: &Path, recursive: bool) -> Result<(Vec<SnapshotReport>, bool)> {
    let (dir, mut snapshots, mut next) = (Ino(scope.stat(dir).await?.ino()), Vec::new(), Some(0));
    while let Some(from) = next.filter(|_| snapshots.len() < LIST_MAX) {
        let page = scope.call(&ListSnapshots { dir, recursive, from }).await?;
        snapshots.extend(page.snapshots);
        next = page.next;
    }
    Ok((snapshots, next.is_some()))
}

/// Returns the snapshot's directory as a path in the account's root, if the account may know of it.
async fn folder_of(scope: &Scope, snapshot: &SnapshotReport) -> Result<Option<PathBuf>> {
    match scope.fs().path_of(snapshot.ino.live().0).await {
        Err(error) if matches!(error.errno(), libc::ENOENT | libc::EACCES) => Ok(None),
        result => Ok(Some(result?)),
    }
}

pub(super) async fn list(scope: Scope) -> Result<Json<Value>> {
    let (snapshots, truncated) = fetch(&scope, Path::new("/"), true).await?;
    let (mut rows, mut folders) = (Vec::new(), std::collections::HashMap::new());
    for snapshot in snapshots.iter().rev() {
        if !folders.contains_key(&snapshot.path) {
            folders.insert(&snapshot.path, folder_of(&scope, snapshot).await?.map(encode));
        }
        let Some(Some(folder)) = folders.get(&snapshot.path) else { continue };
        rows.push(json!({
            "folder": folder, "name": encode(OsStr::from_bytes(&snapshot.name)), "kind": snapshot.kind,
            "created": snapshot.created.sec, "bytes": snapshot.bytes,
        }));
    }
    Ok(Json(json!({ "snapshots": rows, "truncated": truncated })))
}

#[derive(Debug, Deserialize)]
pub(super) struct Which {
    folder: WebPath,
    name: String,
}

impl Which {
    async fn find(&self, scope: &Scope) -> Result<SnapshotReport> {
        let ((snapshots, _), name) = (fetch(scope, &self.folder, false).await?, name_of(&decode(&self.name)));
        let missing = || Error::not_found(format!("{} has no snapshot {}", self.folder.display(), self.name));
        snapshots.into_iter().find(|snapshot| snapshot.name == name).ok_or_else(missing)
    }
}

fn token() -> u64 {
    u64::from_le_bytes(secret::random())
}

pub(super) async fn create(scope: Scope, Json(which): Json<Which>) -> Result<Json<Value>> {
    let (root, name) = (Ino(scope.stat(&which.folder).await?.ino()), Some(name_of(&decode(&which.name))));
    let created = scope.call(&CreateSnapshot { root, name, token: token() }).await?;
    Ok(Json(json!({ "complete": created.unresponsive.is_empty(), "hidden": created.is_hidden })))
}

pub(super) async fn delete(scope: Scope, Query(which): Query<Which>) -> Result<Json<Value>> {
    scope.call(&DeleteSnapshot { id: which.find(&scope).await?.id }).await?;
    Ok(Json(json!({})))
}

#[derive(Debug, Deserialize)]
pub(super) struct Restore {
    #[serde(flatten)]
    which: Which,
    /// A path in the snapshot. `/` restores all of it.
    path: WebPath,
}

/// Makes a live path equal to its state in a snapshot. Replaced entries go to the trash, even where that is off.
///
/// It cannot be stopped, because the master may remove the old files before it creates any.
pub(super) async fn restore(
    scope: Scope,
    Restore { which, path }: Restore,
    progress: Progress,
) -> Result<Value> {
    let snapshot = which.find(&scope).await?;
    let live = scope.fs().with_root(&*which.folder).await?;
    let saved = Path::new(OsStr::from_bytes(SNAPSHOTS_DIR)).join(decode(&which.name));
    let saved = if_exists(live.with_root(saved).await)?;
    let hidden = || Error::conflict("an entry named .snapshots hides the snapshot; rename that entry first");
    let saved = saved.ok_or_else(hidden)?;
    if saved.metadata("/").await?.ino() != snapshot.ino.0 {
        return Err(hidden());
    }
    // The master would roll back the accounts and keys too.
    let target: PathBuf =
        Path::new(OsStr::from_bytes(&snapshot.path)).iter().chain(path.iter().skip(1)).collect();
    if scope.state_dir().starts_with(&target) || target.starts_with(scope.state_dir()) {
        bail!(denied, "this folder holds the gateway's own state; restore the items in it instead");
    }
    let request = request_for(&live, &saved, &path).await?;
    let (mut created, mut removed, mut skipped) = (0, 0, 0);
    loop {
        let batch = scope.call(&request).await?;
        (created, removed, skipped) =
            (created + batch.created, removed + batch.removed, skipped + batch.skipped);
        progress.advance(batch.created + batch.removed, 0);
        if batch.done {
            return Ok(json!({ "created": created, "removed": removed, "skipped": skipped }));
        }
    }
}

/// Returns the request that restores `path`. Follows no symlink.
///
/// The master creates the missing directories above the path, so that a refused restore leaves none behind.
async fn request_for(live: &Filesystem, saved: &Filesystem, path: &Path) -> Result<CopyTree> {
    let mut from = Ino(saved.symlink_metadata(path).await?.ino());
    let (mut at, mut parent) = (PathBuf::from("/"), Ino(live.metadata("/").await?.ino()));
    for name in path.parent().unwrap_or(path).iter().skip(1) {
        let next = at.join(name);
        let (model, found) =
            (saved.symlink_metadata(&next).await?, if_exists(live.symlink_metadata(&next).await)?);
        if !model.is_dir() || found.as_ref().is_some_and(|found| !found.is_dir()) {
            bail!(conflict, "{} is not a folder; restore that path instead", next.display());
        }
        let Some(found) = found else {
            from = Ino(saved.symlink_metadata(&at).await?.ino());
            break;
        };
        (at, parent) = (next, Ino(found.ino()));
    }
    let rest: PathBuf = path.iter().skip(at.iter().count()).collect();
    let name = rest.file_name().map(|_| name_of(rest.as_os_str()));
    Ok(CopyTree { token: token(), from, parent, name, exclusive: false })
}
