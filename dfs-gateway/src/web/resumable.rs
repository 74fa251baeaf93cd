//! Uploads in parts, which survive a lost connection, a closed page and a restart of the gateway.
//!
//! A part is a file in the staging area that is named by its number. It appears atomically, once it is durable.
//! Completion joins the parts in an unnamed file and publishes that.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use dfs_accounts::shares::id_of;
use dfs_accounts::uploads::WEB;
use dfs_client::fs::PublishOptions;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{Result, bail};
use super::names::WebPath;
use super::scope::{self, Scope};
use super::upload::{Conflict, Target};
use crate::accounts::User;
use crate::staging::{self, Destination, Source, Staged, in_upload};
use crate::state::names;
use crate::transfer;

/// The part size of files up to [`SMALL_FILE_MAX`]. An interruption loses at most one part.
const SMALL_PART: u64 = 8 << 20;
/// Larger files have parts of whole chunks, which completion can share instead of copying.
const SMALL_FILE_MAX: u64 = 1 << 30;
const PARTS_MAX: u64 = 10_000;

#[derive(Debug, Serialize, Deserialize)]
struct Info {
    target: Target,
    size: u64,
    part_size: u64,
    /// The digest of the link through which a visitor started it.
    link: Option<String>,
}

impl Info {
    fn parts(&self) -> u64 {
        self.size.div_ceil(self.part_size)
    }

    fn len_of(&self, part: u64) -> u64 {
        self.part_size.min(self.size - part * self.part_size)
    }
}

fn part_size(size: u64, chunk_size: u64) -> u64 {
    if size <= SMALL_FILE_MAX { SMALL_PART } else { size.div_ceil(PARTS_MAX).next_multiple_of(chunk_size) }
}

/// The uploads that this gateway is completing. A client that has lost its connection must not start a second copy.
#[derive(Debug, Default)]
pub(super) struct Completions(Mutex<HashSet<String>>);

struct Completion<'a>(&'a Completions, &'a str);

impl Completions {
    fn begin<'a>(&'a self, id: &'a str) -> Result<Completion<'a>> {
        if !self.0.lock().insert(id.to_owned()) {
            bail!(unavailable, "the upload is being completed");
        }
        Ok(Completion(self, id))
    }
}

impl Drop for Completion<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(self.1);
    }
}

fn link_of(scope: &Scope) -> Option<String> {
    scope.visit.as_ref().map(|visit| visit.stored.digest.clone())
}

fn destination<'a>(target: &Target, path: &'a Path) -> Destination<'a> {
    Destination { path, may_replace: target.conflict == Conflict::Replace }
}

/// Returns the user who holds the uploads of the account's visitors.
fn visitors(scope: &Scope) -> Arc<User> {
    scope::visitor(&scope.user, scope.fs().clone())
}

async fn find(scope: &Scope, id: &str) -> Result<Staged<Info>> {
    let upload = scope.gateway().staging.get::<Info>(&scope.user, WEB, id).await?;
    Ok(upload.filter(|upload| upload.info.link == link_of(scope)).ok_or(staging::Error::Gone)?)
}

/// Returns the numbers of the stored parts, in order.
async fn stored_parts(scope: &Scope, upload: &Staged<Info>) -> Result<Vec<u64>> {
    let names = names(scope.gateway().staging.fs(), &upload.dir).await.map_err(in_upload)?;
    let mut parts: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
    parts.sort_unstable();
    Ok(parts)
}

async fn describe(scope: &Scope, upload: &Staged<Info>) -> Result<Value> {
    let Info { target, size, part_size, link } = &upload.info;
    Ok(json!({
        "id": upload.id, "path": target.path, "modified": target.modified, "conflict": target.conflict,
        "folder": target.folder, "link": link.as_deref().map(id_of),
        "size": size, "part_size": part_size, "parts": stored_parts(scope, upload).await?,
    }))
}

#[derive(Debug, Deserialize)]
pub(super) struct Start {
    #[serde(flatten)]
    target: Target,
    size: u64,
}

pub(super) async fn start(scope: Scope, Json(Start { target, size }): Json<Start>) -> Result<Json<Value>> {
    let staging = &scope.gateway().staging;
    // Fails early if the completion would be refused.
    let (file, path) = target.open(&scope, size).await?;
    file.check_space(size).await?;
    file.close().await?;
    let part_size = part_size(size, scope.fs().chunk_size());
    let info = Info { target: target.clone(), size, part_size, link: link_of(&scope) };
    let upload = staging.create(&scope.user, WEB, info, destination(&target, &path)).await?;
    describe(&scope, &upload).await.map(Json)
}

#[derive(Debug, Deserialize)]
pub(super) struct Which {
    id: String,
}

pub(super) async fn show(scope: Scope, Query(Which { id }): Query<Which>) -> Result<Json<Value>> {
    describe(&scope, &find(&scope, &id).await?).await.map(Json)
}

/// Lists all that use the account's quota: its own, and those of its visitors.
pub(super) async fn list(scope: Scope) -> Result<Json<Value>> {
    scope.web.shares.free_uploads(&scope.user.account.id).await?;
    let mut uploads = Vec::new();
    for user in [&scope.user, &visitors(&scope)] {
        for upload in scope.gateway().staging.list(user, WEB).await? {
            uploads.push(describe(&scope, &upload).await?);
        }
    }
    Ok(Json(json!({ "uploads": uploads })))
}

pub(super) async fn abort(scope: Scope, Query(Which { id }): Query<Which>) -> Result<Json<Value>> {
    let staging = &scope.gateway().staging;
    let upload = match scope.visit {
        None if let Some(upload) = staging.get(&visitors(&scope), WEB, &id).await? => upload,
        _ => find(&scope, &id).await?,
    };
    staging.remove(&upload).await?;
    Ok(Json(json!({})))
}

#[derive(Debug, Deserialize)]
pub(super) struct Part {
    id: String,
    /// Counted from 0.
    part: u64,
}

pub(super) async fn put_part(
    scope: Scope,
    Query(Part { id, part }): Query<Part>,
    body: Body,
) -> Result<Json<Value>> {
    let (staging, upload) = (&scope.gateway().staging, find(&scope, &id).await?);
    if part >= upload.info.parts() {
        bail!(invalid, "the upload has {} parts, counted from 0", upload.info.parts());
    }
    let (len, target) = (upload.info.len_of(part), &upload.info.target);
    let path = scope.follow(&target.path, target.folder).await?;
    let file = staging.create_part(&scope.user, (&upload.dir, part), len, destination(target, &path)).await?;
    let received = match transfer::receive(&file, 0, body.into_data_stream(), len).await {
        Err(transfer::ReceiveError::File(error)) => return Err(in_upload(error).into()),
        result => result?,
    };
    if received != len {
        bail!(invalid, "part {part} must have {len} bytes, but has {received}");
    }
    file.publish(&PublishOptions::default()).await.map_err(in_upload)?;
    file.close().await.map_err(in_upload)?;
    Ok(Json(json!({})))
}

#[derive(Debug, Deserialize)]
pub(super) struct Complete {
    id: String,
    /// Overrides the choice that was made at the start.
    conflict: Option<Conflict>,
    /// Overrides the path, for a name that was taken meanwhile.
    path: Option<WebPath>,
}

pub(super) async fn complete(
    scope: Scope,
    Json(Complete { id, conflict, path }): Json<Complete>,
) -> Result<Json<Value>> {
    let _completion = scope.web.completions.begin(&id)?;
    let (staging, upload) = (&scope.gateway().staging, find(&scope, &id).await?);
    let (info, stored) = (&upload.info, stored_parts(&scope, &upload).await?);
    if let Some(missing) = (0..info.parts()).find(|part| stored.binary_search(part).is_err()) {
        bail!(conflict, "part {missing} of the upload is missing; send it first");
    }
    let start = info.target.clone();
    let target =
        Target { conflict: conflict.unwrap_or(start.conflict), path: path.unwrap_or(start.path), ..start };
    let user =
        User { account: scope.user.account.clone(), fs: staging.joining_fs(&scope.user, &upload.dir).await? };
    let joining = Scope { user: Arc::new(user), ..scope.clone() };
    let (file, path) = target.open(&joining, info.size).await?;
    let source =
        |part: u64| Source { path: upload.dir.join(part.to_string()), len: info.len_of(part), ino: None };
    let sources: Vec<_> = (0..info.parts()).map(source).collect();
    if let Some(part) = staging.join(&file, sources).await? {
        bail!(conflict, "part {part} of the upload is incomplete; send it again");
    }
    let published = target.publish(&joining, file, path).await?;
    if let Err(error) = staging.remove(&upload).await {
        log::warn!("cannot delete the parts of a completed upload, which will expire: {error}");
    }
    Ok(published)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_have_a_bounded_number_of_whole_chunks() {
        let chunk = 64 << 20;
        assert_eq!(part_size(SMALL_FILE_MAX, chunk), SMALL_PART);
        assert_eq!(part_size(SMALL_FILE_MAX + 1, chunk), chunk);
        assert_eq!(part_size(PARTS_MAX * chunk, chunk), chunk);
        assert_eq!(part_size(PARTS_MAX * chunk + 1, chunk), 2 * chunk);
    }
}
