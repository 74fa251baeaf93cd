//! Uploads a file in one request, and publishes the files of both kinds of upload.
//!
//! A file has no name until it is complete and durable, so an interrupted upload leaves nothing behind.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::body::{Body, HttpBody};
use axum::extract::Query;
use dfs_client::fs::{Condition, File, PublishOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{Error, Result};
use super::names::{self, WebPath, encode};
use super::scope::Scope;
use crate::state::if_exists;
use crate::transfer;

/// How often a free name is chosen again after another client has taken it.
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
    #[serde(default)]
    pub(super) conflict: Conflict,
    /// The file's mtime, in milliseconds since 1970.
    pub(super) modified: Option<u64>,
}

impl Target {
    /// Checks that a file of this size may be uploaded. Returns an unnamed file, and the path that it will get.
    pub(super) async fn open(&self, scope: &Scope, size: u64) -> Result<(File, PathBuf)> {
        scope.check_upload(&self.path)?;
        let limit = scope.gateway().config.max_file_size;
        if size > limit {
            return Err(Error::too_large(format!("the file exceeds the limit of {limit} bytes")));
        }
        if self.conflict == Conflict::Replace && scope.visit.is_some() {
            return Err(Error::denied("a link's visitors cannot replace files"));
        }
        let exists = if_exists(scope.fs().symlink_metadata(&*self.path).await)?.is_some();
        let path = match self.conflict {
            Conflict::Fail if exists => {
                return Err(Error::of_errno(libc::EEXIST, format!("{} already exists", self.path.display())));
            }
            Conflict::KeepBoth if exists => names::free_variant(scope.fs(), &self.path, None).await?,
            _ => self.path.to_path_buf(),
        };
        Ok((scope.fs().create_atomic(&path, 0o666).await?, path))
    }

    /// Names a complete file, and creates the directories above it. Returns the response.
    pub(super) async fn publish(
        &self,
        scope: &Scope,
        mut file: File,
        mut path: PathBuf,
    ) -> Result<Json<Value>> {
        let options = PublishOptions {
            condition: if self.conflict == Conflict::Replace { Condition::Any } else { Condition::Absent },
            modified: self
                .modified
                .and_then(|ms| SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms))),
            ..PublishOptions::default()
        };
        let mut renames = 0;
        while let Err(error) = publish_with_parents(scope, &file, &path, &options).await {
            renames += 1;
            if error.errno() != libc::EEXIST || self.conflict != Conflict::KeepBoth || renames > RENAMES_MAX {
                return Err(error.into());
            }
            let (size, other);
            size = file.metadata().await?.len();
            (other, path) = self.open(scope, size).await?;
            other.copy_from(&file, 0, 0, size).await?;
            file = other;
        }
        file.close().await?;
        Ok(Json(json!({ "path": encode(path) })))
    }
}

async fn publish_with_parents(
    scope: &Scope,
    file: &File,
    path: &Path,
    options: &PublishOptions,
) -> dfs_client::fs::Result<()> {
    if if_exists(file.publish(options).await)?.is_none() {
        scope.fs().create_dir_all(path.parent().unwrap_or(path)).await?;
        file.publish(options).await?;
    }
    Ok(())
}

pub(super) async fn put(scope: Scope, Query(target): Query<Target>, body: Body) -> Result<Json<Value>> {
    let (file, path) = target.open(&scope, body.size_hint().lower()).await?;
    transfer::receive(&file, 0, body.into_data_stream(), scope.gateway().config.max_file_size).await?;
    target.publish(&scope, file, path).await
}
