//! Lists, restores and purges deleted files.
//!
//! The master checks who owns an entry, but knows nothing of account roots. An ID from a request is therefore used only
//! after it was found in a listing below the account's root.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use axum::Json;
use axum::extract::Query;
use axum::http::HeaderMap;
use axum::response::Response;
use dfs_client::fs::Metadata;
use dfs_client::fs::common::errno;
use dfs_manage::restore::plan::{self as planning, Found, Item, Request, is_version, journals_of, plan};
use dfs_manage::restore::{Action, Restore};
use dfs_manage::retry;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::protect::{ListTrash, PurgeTrash, RestoreTrash, TRASH_BATCH, TrashEntry, Undelete};
use dfs_proto::status::Status;
use dfs_proto::units::NAME_MAX;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Error, Result, bail};
use super::names::{self, WebPath, encode};
use super::progress::{Progress, report};
use super::scope::Scope;
use super::versions;
use crate::state::if_exists;

/// The most entries that a request holds in memory.
pub(super) const ITEMS_MAX: usize = 200_000;
/// An entry counts once more for each so many bytes of its path.
const PATH_BYTES_PER_ITEM: usize = 256;
/// The most such requests at a time. Further ones wait.
pub(super) const REQUESTS_MAX: usize = 4;
/// The most rows in a listing.
const ROWS_MAX: usize = 10_000;
/// How often a batch is sent while the master defers some of its entries.
const DEFERRED_MAX: u32 = 100;

pub(super) fn name_of(name: &OsStr) -> Name {
    Name::from(name.as_bytes())
}

/// Returns whether the trash would show the file to the user.
pub(super) fn may_restore(scope: &Scope, file: &Metadata) -> bool {
    [0, file.uid()].contains(&scope.user.account.uid)
}

/// Reads the user's entries at or below a path, page by page.
struct Pages<'a> {
    scope: &'a Scope,
    path: PathBuf,
    request: Option<ListTrash>,
}

impl<'a> Pages<'a> {
    async fn new(scope: &'a Scope, path: &Path) -> Result<Pages<'a>> {
        let (dir, rest) =
            (Ino(scope.stat(Path::new("/")).await?.ino()), path.iter().skip(1).map(name_of).collect());
        Ok(Pages { scope, path: path.to_owned(), request: Some(ListTrash { dir, rest, from: 0 }) })
    }

    async fn next(&mut self) -> Result<Option<Vec<Item>>> {
        let Some(request) = self.request.take() else { return Ok(None) };
        let (page, state_dir) = (self.scope.call(&request).await?, self.scope.state_dir());
        self.request = page.next.map(|from| ListTrash { from, ..request });
        let items = page.entries.into_iter().map(|entry| {
            let path = self.path.iter().chain(Path::new(OsStr::from_bytes(&entry.path))).collect();
            Item { path, entry }
        });
        Ok(Some(items.filter(|item| !self.scope.cluster_path(&item.path).starts_with(&state_dir)).collect()))
    }
}

/// Returns the newest entries at or below a path, oldest first, and whether there are further ones.
pub(super) async fn fetch(scope: &Scope, path: &Path) -> Result<(Vec<Item>, bool)> {
    let (mut pages, mut items, mut truncated) = (Pages::new(scope, path).await?, VecDeque::new(), false);
    let (weight, mut total) = (|item: &Item| 1 + item.path.as_os_str().len() / PATH_BYTES_PER_ITEM, 0);
    while let Some(page) = pages.next().await? {
        total += page.iter().map(weight).sum::<usize>();
        items.extend(page);
        while total > ITEMS_MAX
            && let Some(oldest) = items.pop_front()
        {
            (total, truncated) = (total - weight(&oldest), true);
        }
    }
    Ok((items.into(), truncated))
}

/// Visits the entries of all users, oldest first. The caller must not disclose them.
pub(super) async fn visit_all(
    scope: &Scope,
    (dir, rest): (&Path, Vec<Name>),
    mut visit: impl FnMut(TrashEntry),
) -> Result<()> {
    let (dir, mut next) = (Ino(scope.stat(dir).await?.ino()), Some(0));
    while let Some(from) = next {
        let page =
            scope.gateway().cluster.tools.call(None, &ListTrash { dir, rest: rest.clone(), from }).await?;
        page.entries.into_iter().for_each(&mut visit);
        next = page.next;
    }
    Ok(())
}

pub(super) fn describe(Item { path, entry }: &Item) -> Value {
    let (kind, size) = match entry.kind {
        FileKind::File => ("file", entry.size),
        FileKind::Dir => ("folder", 0),
        _ => ("other", 0),
    };
    json!({
        "id": entry.id, "path": encode(path), "kind": kind, "size": size,
        "modified": entry.mtime.sec.saturating_mul(1000).saturating_add(i64::from(entry.mtime.nsec / 1_000_000)),
        "deleted": entry.deleted.sec, "expires_in": entry.expires_in_s,
    })
}

#[derive(Debug, Deserialize)]
pub(super) struct List {
    /// The ID of a deleted folder, whose contents are then listed.
    within: Option<u64>,
}

/// Lists deletions, newest first. A deleted folder is one row.
pub(super) async fn list(scope: Scope, Query(List { within }): Query<List>) -> Result<Json<Value>> {
    let _turn = scope.web.trash_turns.acquire().await;
    let (mut items, truncated) = fetch(&scope, Path::new("/")).await?;
    let versions = items.iter().filter(|item| is_version(&item.entry)).count();
    items.retain(|item| !is_version(&item.entry));
    let dirs: HashSet<Ino> =
        items.iter().filter(|it| it.entry.kind == FileKind::Dir).map(|it| it.entry.ino).collect();
    let folder = within.map(|id| find(&items, id)).transpose()?;
    let mut rows = items.iter().rev().filter(|item| match folder {
        Some(folder) => item.entry.parent == folder.entry.ino,
        None => !dirs.contains(&item.entry.parent),
    });
    let entries: Vec<Value> = rows.by_ref().take(ROWS_MAX).map(describe).collect();
    let (truncated, folder) = (truncated || rows.next().is_some(), folder.map(|folder| encode(&folder.path)));
    let keep = super::listing::retention(&scope, Path::new("/")).await?;
    Ok(Json(
        json!({ "entries": entries, "truncated": truncated, "folder": folder, "versions": versions, "keep": keep }),
    ))
}

pub(super) fn find(items: &[Item], id: u64) -> Result<&Item> {
    let gone = || Error::not_found("the item is no longer in the trash");
    items.iter().find(|item| item.entry.id == id).ok_or_else(gone)
}

/// An entry. Its path limits the search for it.
#[derive(Debug, Deserialize)]
pub(super) struct Which {
    pub(super) id: u64,
    pub(super) path: WebPath,
}

/// Sends one batch, and returns the result of each entry.
pub(super) async fn undelete(scope: &Scope, entries: Vec<Undelete>) -> Result<Vec<Status>> {
    let (request, mut attempts) = (RestoreTrash { entries }, 1);
    loop {
        let results = scope.call(&request).await?.results;
        if !results.contains(&Status::Recovering) || attempts == DEFERRED_MAX {
            return Ok(results);
        }
        attempts += 1;
        tokio::time::sleep(retry::PAUSE).await;
    }
}

pub(super) fn restore_error(path: &Path, status: Status) -> Error {
    Error::of_errno(errno(status), format!("cannot restore {}: {}", path.display(), status.text()))
}

/// Restores an entry with the contents that were deleted with it, and its missing parents. If its name is taken, it gets another.
pub(super) async fn restore(scope: Scope, Which { id, path }: Which, progress: Progress) -> Result<Value> {
    let fs = scope.fs();
    // The nearest existing directory, and the path below it at which the restore begins.
    let (mut existing, mut top) = (names::split(&path)?.0, &*path);
    while if_exists(fs.metadata(existing).await)?.is_none() {
        (existing, top) = (names::split(existing)?.0, existing);
    }
    let _turn = scope.web.trash_turns.acquire().await;
    let (mut items, truncated) = fetch(&scope, top).await?;
    if truncated {
        bail!(too_large, "cannot restore more than {ITEMS_MAX} items here; `dfs trash restore` can");
    }
    if top == &*path && find(&items, id)?.entry.kind == FileKind::File {
        for journal in journals_of(&path) {
            if journal.file_name().is_some_and(|name| name.len() <= NAME_MAX) {
                items.extend(fetch(&scope, &journal).await?.0);
            }
        }
        items.sort_by_key(|item| item.entry.id);
    }
    let item = find(&items, id)?;
    if item.entry.is_abbreviated {
        bail!(conflict, "the item's path is too long; restore a folder above it");
    }
    if item.path != *path {
        bail!(conflict, "the item's folder has moved; reload the trash");
    }
    let mut to = path.to_path_buf();
    if if_exists(fs.symlink_metadata(&to).await)?.is_some() {
        to = names::free_variant(fs, &path, Some("restored")).await?;
    }
    // Nothing exists below a free name, and the master never overwrites.
    let latest = planning::Scope::LatestDeletion;
    let request = Request { path: &path, id: Some(id), to: Some(&to), existing, scope: latest };
    let plan = plan(&items, &request, |_| Found::Nothing);
    let mut dirs = HashMap::from([(existing.to_owned(), Ino(fs.metadata(existing).await?.ino()))]);
    let (mut restore, mut entries) = (Restore::new(&plan.steps), plan.steps.len() + plan.skipped.len());
    progress.expect(plan.steps.len() as u64, 0);
    while let Some(action) = restore.next_action(|dir| dirs.get(dir).copied()) {
        progress.check()?;
        match action {
            Action::MakeDir { at, .. } => {
                fs.create_dir_all(at).await?;
                dirs.insert(at.to_owned(), Ino(fs.metadata(at).await?.ino()));
                entries -= 1;
            }
            Action::Send(batch) => {
                let results = undelete(&scope, batch).await?;
                progress.advance(results.len() as u64, 0);
                restore.record(results);
            }
        }
    }
    let failed = entries as u64 - restore.restored;
    if failed > 0 && if_exists(fs.symlink_metadata(&to).await)?.is_none() {
        let status = restore.skipped.first().map_or(Status::NotFound, |(_, status)| *status);
        return Err(restore_error(&path, status));
    }
    let of_others = count_of_others(&scope, &item.entry, &to, &items).await?;
    Ok(
        json!({ "path": encode(to), "skipped": failed, "left_out": plan.left_out.len(), "of_others": of_others }),
    )
}

/// Counts the entries of a restored folder's deletion that are missing from the user's `own`: those of other users, and all that is in their folders.
async fn count_of_others(scope: &Scope, top: &TrashEntry, folder: &Path, own: &[Item]) -> Result<u64> {
    let deletion = |entry: &TrashEntry| entry.remover.map(|it| (entry.deleted_by, it.process, it.family));
    let (own, mut count): (HashSet<u64>, u64) = (own.iter().map(|it| it.entry.id).collect(), 0);
    if top.kind == FileKind::Dir && top.remover.is_some() {
        visit_all(scope, (folder, Vec::new()), |entry| {
            count += u64::from(!own.contains(&entry.id) && deletion(&entry) == deletion(top));
        })
        .await?;
    }
    Ok(count)
}

async fn purge_items(scope: &Scope, items: impl Iterator<Item = &Item>, progress: &Progress) -> Result<()> {
    let ids: Vec<u64> = items.map(|item| item.entry.id).collect();
    for ids in ids.chunks(TRASH_BATCH) {
        progress.check()?;
        scope.call(&PurgeTrash { ids: ids.to_vec() }).await?;
        progress.advance(ids.len() as u64, 0);
    }
    Ok(())
}

/// Deletes an entry permanently, with its contents and with the earlier versions of the deleted file.
pub(super) async fn purge(scope: Scope, Which { id, path }: Which, progress: Progress) -> Result<Value> {
    let _turn = scope.web.trash_turns.acquire().await;
    let (items, truncated) = fetch(&scope, &path).await?;
    if truncated {
        bail!(too_large, "cannot purge more than {ITEMS_MAX} items here; empty the trash instead");
    }
    let top = find(&items, id)?;
    let is_same_name = |item: &Item| item.path == top.path && item.entry.parent == top.entry.parent;
    // Versions from before the previous deletion of this name belong to another file.
    let previous = items.iter().rfind(|it| it.entry.id < id && is_same_name(it) && !is_version(&it.entry));
    let (since, mut history) = (previous.map_or(0, |item| item.entry.id + 1), Vec::new());
    if !is_version(&top.entry) {
        let named = items.iter().filter(|it| is_same_name(it) && (since..id).contains(&it.entry.id));
        history = versions::history(&scope, top.entry.ino, top.entry.uid, named.cloned().collect()).await?;
    }
    let (mut dirs, mut doomed): (HashSet<Ino>, Vec<&Item>) =
        history.iter().map(|it| (it.entry.ino, it)).unzip();
    // A directory is deleted after its contents, so this order finds it first.
    for item in items.iter().rev() {
        if item.entry.id == id || dirs.contains(&item.entry.parent) {
            dirs.insert(item.entry.ino);
            doomed.push(item);
        }
    }
    doomed.sort_by_key(|item| item.entry.id);
    progress.expect(doomed.len() as u64, 0);
    purge_items(&scope, doomed.into_iter(), &progress).await?;
    Ok(json!({}))
}

/// Deletes all entries permanently, including earlier versions.
pub(super) async fn empty(scope: Scope, headers: HeaderMap) -> Response {
    report(headers, |progress| purge_all(scope, progress)).await
}

async fn purge_all(scope: Scope, progress: Progress) -> Result<Value> {
    let mut pages = Pages::new(&scope, Path::new("/")).await?;
    while let Some(page) = pages.next().await? {
        purge_items(&scope, page.iter(), &progress).await?;
    }
    Ok(json!({}))
}
