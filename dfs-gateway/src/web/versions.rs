//! Lists and restores the earlier versions of a file, which are its entries in the trash.
//!
//! A version is first restored as a copy, and then renamed over the file. The rename puts the current contents into the
//! trash. Where it would not, the version stays a copy, so the current contents are never lost.

use std::path::{Path, PathBuf};

use axum::Json;
use axum::extract::Query;
use dfs_manage::restore::plan::Item;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::Undelete;
use dfs_proto::status::Status;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Error, Result};
use super::names::{self, At, encode};
use super::scope::Scope;
use super::{listing, trash};

/// Returns a file's path without symlinks, and its versions, oldest first.
async fn fetch(scope: &Scope, path: &Path) -> Result<(PathBuf, Vec<Item>)> {
    let found = scope.fs().symlink_metadata(path).await?;
    let path = if found.is_symlink() {
        scope.fs().path_of(scope.stat(path).await?.ino()).await?
    } else {
        let (dir, name) = names::split(path)?;
        scope.fs().path_of(scope.stat(dir).await?.ino()).await?.join(name)
    };
    if !scope.stat(&path).await?.is_file() {
        return Err(Error::conflict(format!("{} is not a file, so it has no versions", path.display())));
    }
    let (mut items, _) = trash::fetch(scope, &path).await?;
    items.retain(|item| item.path == path && item.entry.kind == FileKind::File);
    Ok((path, items))
}

pub(super) async fn list(scope: Scope, Query(At { path }): Query<At>) -> Result<Json<Value>> {
    let (path, items) = fetch(&scope, &path).await?;
    let versions: Vec<Value> = items.iter().rev().map(trash::describe).collect();
    Ok(Json(
        json!({ "versions": versions, "keep": listing::retention(&scope, names::split(&path)?.0).await? }),
    ))
}

#[derive(Debug, Deserialize)]
pub(super) struct Restore {
    #[serde(flatten)]
    which: trash::Which,
    /// Leave the current file in place.
    #[serde(default)]
    copy: bool,
}

pub(super) async fn restore(
    scope: Scope,
    Json(Restore { which, copy }): Json<Restore>,
) -> Result<Json<Value>> {
    let (fs, (path, items)) = (scope.fs(), fetch(&scope, &which.path).await?);
    let (entry, dir) = (&trash::find(&items, which.id)?.entry, names::split(&path)?.0);
    let (current, uid) = (fs.metadata(&path).await?, scope.user.account.uid);
    // Another user's file would go to that user's trash.
    let is_kept = listing::retention(&scope, dir).await? > 0 && (uid == 0 || uid == current.uid());
    let replaces = is_kept && !copy;
    if replaces {
        fs.access(&path, 2).await?;
    }
    let beside = names::free_variant(fs, &path, Some("restored")).await?;
    let (parent, name) = (Ino(fs.metadata(dir).await?.ino()), trash::name_of(names::split(&beside)?.1));
    match trash::undelete(&scope, vec![Undelete { id: entry.id, ino: entry.ino, parent, name }])
        .await?
        .first()
    {
        Some(Status::Ok) => {}
        status => return Err(trash::restore_error(&path, status.copied().unwrap_or(Status::NotFound))),
    }
    if !replaces {
        return Ok(Json(json!({ "path": encode(beside), "replaced": false })));
    }
    // The file may have been made private since that version.
    if u32::from(entry.mode) & 0o7777 != current.mode() & 0o7777 {
        fs.set_permissions(&beside, current.permissions()).await?;
    }
    fs.rename(&beside, &path).await?;
    fs.sync_dir(dir).await?;
    Ok(Json(json!({ "path": encode(path), "replaced": true })))
}
