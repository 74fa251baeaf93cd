//! Uploads a file in one request, and publishes the files of both kinds of upload.
//!
//! A file has no name until it is complete and durable, so an interrupted upload leaves nothing behind.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::body::{Body, HttpBody};
use axum::extract::Query;
use dfs_client::fs::{Condition, File, PublishOptions};
use futures_util::TryFutureExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{Error, Result, bail};
use super::names::{self, WebPath, encode};
use super::scope::Scope;
use crate::state::if_exists;
use crate::{secret, transfer};

/// How often a path is chosen again after another client has taken the name or renamed the directory.
const RENAMES_MAX: usize = 8;

/// The action to take if the name exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Conflict {
    #[default]
    Fail,
    Replace,
    KeepBoth,
}

/// The destination of an upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) path: WebPath,
    /// The ID of the directory; see [`Scope::follow`]. Without it, missing directories are created.
    pub(super) folder: Option<u64>,
    #[serde(default)]
    pub(super) conflict: Conflict,
    /// The file's mtime, in milliseconds since 1970.
    pub(super) modified: Option<u64>,
}

impl Target {
    /// Returns the path that the file would get instead of the `wanted` one, and whether that exists.
    async fn locate(&self, scope: &Scope, wanted: &Path) -> Result<(PathBuf, bool)> {
        let exists = if_exists(scope.fs().symlink_metadata(wanted).await)?.is_some();
        if exists && self.conflict == Conflict::KeepBoth {
            return Ok((names::free_variant(scope.fs(), wanted, None).await?, false));
        }
        Ok((wanted.to_owned(), exists))
    }

    /// Checks that a file of this size may be uploaded. Returns an unnamed file, and the path that it will get.
    pub(super) async fn open(&self, scope: &Scope, size: u64) -> Result<(File, PathBuf)> {
        let wanted = scope.follow(&self.path, self.folder).await?;
        let limit = scope.gateway().config.max_file_size;
        if size > limit {
            bail!(too_large, "the file exceeds the limit of {limit} bytes");
        }
        if self.conflict == Conflict::Replace && scope.visit.is_some() {
            bail!(denied, "a link's visitors cannot replace files");
        }
        // The name is usually free, so the creation does not wait for the lookup.
        let (located, created) =
            tokio::join!(self.locate(scope, &wanted), scope.fs().create_atomic(&wanted, 0o666));
        let (path, exists) = located?;
        if exists && self.conflict == Conflict::Fail {
            return Err(Error::of_errno(libc::EEXIST, format!("{} already exists", path.display())));
        }
        if path == wanted {
            return Ok((created?, path));
        }
        drop(created);
        Ok((scope.fs().create_atomic(&path, 0o666).await?, path))
    }

    /// Names a complete file. Returns the response.
    pub(super) async fn publish(
        &self,
        scope: &Scope,
        mut file: File,
        mut path: PathBuf,
    ) -> Result<Json<Value>> {
        let condition = if self.conflict == Conflict::Replace { Condition::Any } else { Condition::Absent };
        let modified =
            self.modified.and_then(|ms| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms)));
        let options = PublishOptions { condition, modified, xattr: None };
        for _ in 0..=RENAMES_MAX {
            if scope.follow(&self.path, self.folder).await?.parent() == path.parent() {
                let published = match file.publish(&options).await {
                    Err(error) if error.errno() == libc::ENOENT && self.folder.is_none() => {
                        let created = scope.fs().create_dir_all(path.parent().unwrap_or(&path));
                        created.and_then(|()| file.publish(&options)).await
                    }
                    published => published,
                };
                match published {
                    Ok(_) => {
                        file.close().await?;
                        return Ok(Json(json!({ "path": encode(path) })));
                    }
                    Err(error) if error.errno() == libc::EEXIST && self.conflict == Conflict::KeepBoth => {}
                    Err(error) if error.errno() == libc::ENOENT && self.folder.is_some() => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let (size, other);
            size = file.metadata().await?.len();
            (other, path) = self.open(scope, size).await?;
            other.copy_from(&file, 0, 0, size).await?;
            file = other;
        }
        Err(Error::unavailable("other clients keep taking the file's name or renaming its folder; try again"))
    }
}

/// Returns the path that an upload would get now. A client that then uploads to exactly this path can repeat its requests
/// without storing the file twice.
pub(super) async fn path(scope: Scope, Query(target): Query<Target>) -> Result<Json<Value>> {
    let wanted = scope.follow(&target.path, target.folder).await?;
    Ok(Json(json!({ "path": encode(target.locate(&scope, &wanted).await?.0) })))
}

#[derive(Debug, Deserialize)]
pub(super) struct Batch {
    path: WebPath,
    size: u64,
}

/// Returns the ID of the folder for several uploads, and whether all of them fit into it now.
pub(super) async fn folder(scope: Scope, Query(Batch { path, size }): Query<Batch>) -> Result<Json<Value>> {
    let unused = path.join(secret::token());
    scope.check_upload(&unused)?;
    let id = scope.stat(&path).await?.ino();
    // The uploads themselves report why they fail.
    let fits = async {
        let file = scope.fs().create_atomic(&unused, 0o666).await?;
        file.check_space(size).await?;
        file.close().await
    };
    Ok(Json(json!({ "id": id, "fits": fits.await.is_ok() })))
}

pub(super) async fn put(scope: Scope, Query(target): Query<Target>, body: Body) -> Result<Json<Value>> {
    let (file, path) = target.open(&scope, body.size_hint().lower()).await?;
    transfer::receive(&file, 0, body.into_data_stream(), scope.gateway().config.max_file_size).await?;
    target.publish(&scope, file, path).await
}
