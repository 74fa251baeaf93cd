//! Creates folders and moves entries. Each change is durable when it is acknowledged.

use axum::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Result, bail};
use super::names::{self, WebPath, encode};
use super::scope::Scope;
use super::versions;
use crate::state::if_exists;

#[derive(Debug, Deserialize)]
pub(super) struct Folder {
    path: WebPath,
    /// Also create missing parents, and accept an existing folder.
    #[serde(default)]
    parents: bool,
    /// The ID of the parent; see [`Scope::follow`].
    folder: Option<u64>,
}

pub(super) async fn create_folder(
    scope: Scope,
    Json(Folder { path, parents, folder }): Json<Folder>,
) -> Result<Json<Value>> {
    let path = scope.follow(&path, folder).await?;
    if parents { scope.fs().create_dir_all(&path).await } else { scope.fs().create_dir(&path).await }?;
    scope.fs().sync_dir(names::split(&path)?.0).await?;
    Ok(Json(json!({ "id": scope.stat(&path).await?.ino(), "path": encode(path) })))
}

/// A request to move or to copy an entry.
#[derive(Debug, Deserialize)]
pub(super) struct Move {
    pub(super) from: WebPath,
    pub(super) to: WebPath,
    /// If `to` exists, choose a free name instead of failing.
    #[serde(default)]
    pub(super) keep_both: bool,
}

/// Renames or moves an entry, and never overwrites. With `keep_both`, a name that is taken is replaced by a free variant.
pub(super) async fn rename(
    scope: Scope,
    Json(Move { from, to, keep_both }): Json<Move>,
) -> Result<Json<Value>> {
    let (fs, from_dir, to_dir) = (scope.fs(), names::split(&from)?.0, names::split(&to)?.0);
    if to_dir.starts_with(&*from) {
        bail!(invalid, "cannot move {} into itself", from.display());
    }
    let mut target = to.to_path_buf();
    if keep_both && if_exists(fs.symlink_metadata(&target).await)?.is_some() {
        target = names::free_variant(fs, &to, None).await?;
    }
    versions::tie(&scope, &from).await?;
    fs.rename_noreplace(&*from, &target).await?;
    fs.sync_dir(to_dir).await?;
    if from_dir != to_dir {
        fs.sync_dir(from_dir).await?;
    }
    Ok(Json(json!({ "path": encode(target) })))
}
