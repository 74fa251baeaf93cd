//! Describes files: one entry, a directory, the matches of a search, and the free space.
//!
//! A directory is streamed unsorted, and the application sorts it. The gateway therefore keeps no listing in memory.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use dfs_client::fs::{DirEntry, Metadata, ReadDir};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ListQuotas, ListTrash, QuotaReport, Subject};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;
use unicode_normalization::UnicodeNormalization;

use super::error::{Error, Result, bail};
use super::names::{At, WebPath, encode};
use super::scope::Scope;
use super::tree;
use crate::transfer;

/// The most entries in a listing. Browsers cannot scroll through many more rows.
const LIST_MAX: usize = 250_000;
/// Entries in one piece of a listing.
const BATCH: usize = 512;
/// The most folders of a listing that get a size. Each costs a request to the master.
const SIZED_MAX: usize = 2000;
/// The most entries that are described at a time.
const CONCURRENT_MAX: usize = 16;
const MATCHES_MAX: usize = 500;
const SEARCHED_MAX: usize = 500_000;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
/// The most bytes in the paths of directories that wait to be searched.
const SEARCH_QUEUE_MAX: usize = 4 << 20;

#[derive(Debug, Default, Serialize)]
pub(super) struct Entry {
    name: String,
    /// `file`, `folder` or `other`. A symlink has the kind of its target.
    kind: &'static str,
    /// For a folder, the total length of the files below it, or 0 if `items` is absent.
    size: u64,
    /// The number of entries below a folder that the user may read.
    #[serde(skip_serializing_if = "Option::is_none")]
    items: Option<u64>,
    /// Milliseconds since 1970.
    modified: i64,
    /// A file's entity tag, which changes with its contents.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    symlink: bool,
    /// Only in the matches of a search.
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
}

impl Entry {
    /// Describes a directory entry. Without attributes, its kind is `other`.
    fn new(name: String, found: Option<&Metadata>) -> Entry {
        let (kind, size) = match found {
            Some(found) if found.is_file() => ("file", found.len()),
            Some(found) if found.is_dir() => ("folder", 0),
            _ => ("other", 0),
        };
        let modified = found.and_then(|it| i64::try_from(transfer::nanos(it.modified()) / 1_000_000).ok());
        let version = found.filter(|found| found.is_file()).map(transfer::version_tag);
        Entry { name, kind, size, modified: modified.unwrap_or(0), version, ..Entry::default() }
    }

    async fn of(scope: &Scope, dir: &Path, entry: &DirEntry, with_size: bool) -> Result<Entry> {
        let (name, symlink) = (entry.file_name(), entry.file_type().is_symlink());
        let found = if symlink {
            scope.stat(&dir.join(&name)).await
        } else {
            entry.metadata().await.map_err(Error::from)
        };
        let mut described = Entry { symlink, ..Entry::new(encode(&name), unless_refused(found)?.as_ref()) };
        if with_size
            && entry.file_type().is_dir()
            && let Some(usage) = tree::usage(scope.fs(), &dir.join(name)).await
        {
            (described.size, described.items) = (usage.length, Some(usage.inodes.saturating_sub(1)));
        }
        Ok(described)
    }
}

/// Maps the errors that concern only one file to `None`.
pub(super) fn unless_refused<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if !error.is_outage() => Ok(None),
        result => result.map(Some),
    }
}

pub(super) async fn stat(scope: Scope, Query(At { path }): Query<At>) -> Result<Json<Entry>> {
    let found = scope.stat(&path).await?;
    Ok(Json(Entry::new(encode(path.file_name().unwrap_or_default()), Some(&found))))
}

/// A listing that is being sent.
struct Listing {
    scope: Scope,
    path: WebPath,
    entries: ReadDir,
    sent: usize,
    folders: usize,
}

impl Listing {
    /// Returns the next piece of the JSON text, and the listing unless that piece is the last.
    async fn next(mut self) -> Result<(Vec<u8>, Option<Listing>)> {
        let (mut batch, mut truncated) = (Vec::new(), None);
        while batch.len() < BATCH && truncated.is_none() {
            match self.entries.next_entry().await? {
                Some(entry) if self.scope.hides(&entry.file_name()) => {}
                Some(entry) if self.sent + batch.len() < LIST_MAX => {
                    self.folders += usize::from(entry.file_type().is_dir());
                    batch.push((entry, self.folders <= SIZED_MAX));
                }
                further => truncated = Some(further.is_some()),
            }
        }
        let (scope, dir) = (&self.scope, &*self.path);
        let described: Vec<_> =
            batch.iter().map(|(entry, sized)| Entry::of(scope, dir, entry, *sized)).collect();
        let described: Vec<Entry> = stream::iter(described).buffered(CONCURRENT_MAX).try_collect().await?;
        let mut text = Vec::new();
        for entry in described {
            if self.sent > 0 {
                text.push(b',');
            }
            serde_json::to_writer(&mut text, &entry).expect("an entry has only strings and numbers");
            self.sent += 1;
        }
        let Some(truncated) = truncated else { return Ok((text, Some(self))) };
        text.extend(format!("],\"truncated\":{truncated}}}").bytes());
        Ok((text, None))
    }
}

pub(super) async fn list(scope: Scope, Query(At { path }): Query<At>) -> Result<impl IntoResponse> {
    let snapshot = Ino(scope.stat(&path).await?.ino()).is_in_snapshot();
    let entries = scope.read_dir(&path).await?;
    let writable = !snapshot
        && scope.may_upload()
        && unless_refused(scope.fs().access(&*path, 2 | 1).await.map_err(Error::from))?.is_some();
    let head = format!("{{\"writable\":{writable},\"snapshot\":{snapshot},\"entries\":[").into_bytes();
    let listing = Listing { scope, path, entries, sent: 0, folders: 0 };
    let rest = stream::try_unfold(Some(listing), |listing| async {
        let Some(listing) = listing else { return Ok(None) };
        listing.next().await.map(Some)
    });
    Ok(([(CONTENT_TYPE, "application/json")], Body::from_stream(stream::iter([Ok(head)]).chain(rest))))
}

#[derive(Debug, Deserialize)]
pub(super) struct Search {
    path: WebPath,
    q: String,
}

/// Removes the differences of case and of Unicode normal form. Names from macOS often have decomposed accents.
fn fold(text: &str) -> String {
    // Upper case has one form of sigma, and spells ß as SS.
    if text.is_ascii() {
        text.to_ascii_uppercase()
    } else {
        text.to_lowercase().to_uppercase().nfc().collect()
    }
}

/// Finds the names that contain every word, nearest first. Follows no symlink.
pub(super) async fn search(scope: Scope, Query(Search { path, q }): Query<Search>) -> Result<Json<Value>> {
    let words: Vec<String> = q.split_whitespace().map(fold).collect();
    if words.is_empty() || q.len() > dfs_proto::units::NAME_MAX {
        bail!(invalid, "a search needs a word, and at most 255 bytes");
    }
    let deadline = Instant::now() + SEARCH_TIME_MAX;
    let (mut matches, mut searched, mut truncated) = (Vec::new(), 0, false);
    let (mut queue, mut queued) = (VecDeque::from([path.to_path_buf()]), path.as_os_str().len());
    'search: while let Some(dir) = queue.pop_front() {
        queued -= dir.as_os_str().len();
        if Instant::now() > deadline {
            truncated = true;
            break;
        }
        let opened = scope.read_dir(&dir).await;
        let opened = if dir == *path { Some(opened?) } else { unless_refused(opened)? };
        let Some(mut entries) = opened else { continue };
        while let Some(entry) = entries.next_entry().await? {
            let (name, is_dir) = (entry.file_name(), entry.file_type().is_dir());
            let folded = fold(&name.to_string_lossy());
            let is_match = !scope.hides(&name) && words.iter().all(|word| folded.contains(word));
            searched += 1;
            let is_full = is_match && matches.len() == MATCHES_MAX;
            if searched > SEARCHED_MAX || is_full || Instant::now() > deadline {
                truncated = true;
                break 'search;
            }
            if is_match {
                let path = Some(encode(dir.join(&name)));
                matches.push(Entry { path, ..Entry::of(&scope, &dir, &entry, true).await? });
            }
            if is_dir && queued < SEARCH_QUEUE_MAX {
                let below = dir.join(&name);
                queued += below.as_os_str().len();
                queue.push_back(below);
            } else {
                truncated |= is_dir;
            }
        }
    }
    Ok(Json(json!({ "entries": matches, "truncated": truncated })))
}

/// Returns for how many seconds the trash keeps deletions in a directory, or 0 if it is off.
pub(super) async fn retention(scope: &Scope, dir: &Path) -> Result<u64> {
    let dir = Ino(scope.stat(dir).await?.ino());
    Ok(scope.call(&ListTrash { dir, rest: Vec::new(), from: u64::MAX }).await?.keep_s)
}

#[derive(Debug, Serialize)]
struct Quota {
    /// `folder`, `user` or `group`.
    kind: &'static str,
    used: u64,
    limit: u64,
}

impl Quota {
    fn left(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// Returns the byte quota that leaves the least space for a new file in a directory.
    async fn tightest(scope: &Scope, dir: &Path) -> Result<Option<Quota>> {
        let (found, account) = (scope.stat(dir).await?, &scope.user.account);
        let gid = if found.mode() & libc::S_ISGID == 0 { account.gid } else { found.gid() };
        let mut quotas = Vec::new();
        for (kind, subject) in [
            ("folder", Subject::Directory(Ino(found.ino()))),
            ("user", Subject::User(account.uid)),
            ("group", Subject::Group(gid)),
        ] {
            let list = unless_refused(scope.call(&ListQuotas::Of(subject)).await)?.unwrap_or_default();
            for QuotaReport { limit, usage, .. } in list.quotas {
                quotas.extend(limit.bytes.map(|limit| Quota { kind, used: usage.bytes, limit }));
            }
        }
        Ok(quotas.into_iter().min_by_key(Quota::left))
    }
}

pub(super) async fn space(scope: Scope, Query(At { path }): Query<At>) -> Result<Json<Value>> {
    let free = scope.fs().space(&*path).await?.available_bytes();
    let quota = Quota::tightest(&scope, &path).await?;
    let available = quota.as_ref().map_or(free, |quota| quota.left().min(free));
    let used = tree::usage(scope.fs(), &path).await.map(|usage| usage.bytes);
    let trash_keep = unless_refused(retention(&scope, &path).await)?;
    Ok(Json(json!({ "used": used, "available": available, "quota": quota, "trash_keep": trash_keep })))
}
