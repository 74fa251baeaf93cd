//! Lists and restores the earlier versions of a file, which are its entries in the trash.
//!
//! The trash knows a version by the name that its file had. Before a move, the gateway therefore *ties* the versions to the
//! file's inode. A tie is the empty file `versions/UID/ENTRY-VERSION-FILE` of the state.
//!
//! A restored version replaces the file in one step, which puts the current contents into the trash. Where it would not, the
//! version becomes a copy, so the current contents are never lost.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use dfs_client::fs::{self, Metadata, PublishOptions};
use dfs_manage::restore::plan::{Item, is_version};
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{PurgeTrash, TRASH_KEEP_DEFAULT_S, TrashEntry, Undelete};
use dfs_proto::status::Status;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Result, bail};
use super::names::{self, At, encode};
use super::progress::Progress;
use super::scope::Scope;
use super::{copy, listing, trash, tree};
use crate::clock;
use crate::staging::Destination;
use crate::state::{self, if_exists};

/// The most ties of one user's files. The oldest are removed.
const TIES_MAX: usize = 10_000;

/// The ties of one user's files.
struct Ties {
    dir: PathBuf,
    /// The file of each version, by the ID and the inode of its entry.
    files: BTreeMap<(u64, Ino), Ino>,
}

impl Ties {
    async fn read(scope: &Scope, uid: u32) -> Result<Ties, state::Error> {
        let dir = PathBuf::from(format!("versions/{uid}"));
        let parse = |name: &String| {
            let mut numbers = name.split('-').map_while(|number| number.parse().ok());
            Some(((numbers.next()?, Ino(numbers.next()?)), Ino(numbers.next()?)))
        };
        let names = state::names(&scope.gateway().cluster.state.fs, &dir).await?;
        Ok(Ties { dir, files: names.iter().filter_map(parse).collect() })
    }

    fn file_of(&self, version: &TrashEntry) -> Option<Ino> {
        self.files.get(&(version.id, version.ino)).copied()
    }

    fn path(&self, (id, version): (u64, Ino), file: Ino) -> PathBuf {
        self.dir.join(format!("{id}-{}-{}", version.0, file.0))
    }

    /// Ties the versions of one inode to another.
    async fn hand_over(&self, fs: &fs::Filesystem, from: Ino, to: Ino) -> fs::Result<()> {
        for (key, _) in self.files.iter().filter(|(_, file)| **file == from) {
            if_exists(fs.rename(self.path(*key, from), self.path(*key, to)).await)?;
        }
        Ok(())
    }

    /// Ties the versions that belong to no file yet.
    async fn add(mut self, fs: &fs::Filesystem, versions: &[TrashEntry], file: Ino) -> fs::Result<()> {
        fs.create_dir_all(&self.dir).await?;
        for key in versions.iter().map(|version| (version.id, version.ino)) {
            if *self.files.entry(key).or_insert(file) == file {
                fs.write(self.path(key, file), b"").await?;
            }
        }
        for (key, file) in self.files.iter().rev().skip(TIES_MAX) {
            if_exists(fs.remove_file(self.path(*key, *file)).await)?;
        }
        Ok(())
    }
}

/// Makes the versions of a file follow it. Call this before the file is moved.
pub(super) async fn tie(scope: &Scope, path: &Path) -> Result<()> {
    let (cluster, (dir, name)) = (&scope.gateway().cluster, names::split(path)?);
    let Some(file) = if_exists(scope.fs().symlink_metadata(path).await)?.filter(Metadata::is_file) else {
        return Ok(());
    };
    // A listing searches the whole trash, so it is avoided where it can find nothing. The retention may have been longer.
    let keep =
        Duration::from_secs(listing::retention(scope, dir).await?.saturating_add(TRASH_KEEP_DEFAULT_S));
    if clock::now().duration_since(file.changed()).is_ok_and(|age| age > keep)
        || tree::usage(scope.fs(), dir).await.is_some_and(|usage| usage.trash_inodes == 0)
    {
        return Ok(());
    }
    let _turn = scope.web.trash_turns.acquire().await;
    let mut versions = Vec::new();
    // The file may be another user's.
    trash::visit_all(scope, (dir, vec![trash::name_of(name)]), |entry| {
        if entry.path.is_empty() {
            // Versions from before a deletion of this name belong to another file.
            if is_version(&entry) { versions.push(entry) } else { versions.clear() }
        }
    })
    .await?;
    if !versions.is_empty() {
        let ties = Ties::read(scope, file.uid()).await?;
        ties.add(&cluster.state.fs, &versions, Ino(file.ino())).await.map_err(state::Error::from)?;
    }
    Ok(())
}

/// Returns the versions of a file of the user `uid`, oldest first. `items` are the entries that have its name.
pub(super) async fn history(scope: &Scope, file: Ino, uid: u32, mut items: Vec<Item>) -> Result<Vec<Item>> {
    let ties = Ties::read(scope, uid).await?;
    let untied = items.iter().map(|item| &item.entry).filter(|entry| ties.file_of(entry).is_none());
    let (ids, mut files): (HashSet<u64>, HashSet<Ino>) = untied.map(|entry| (entry.id, entry.ino)).unzip();
    files.insert(file);
    if ties.files.values().any(|file| files.contains(file)) {
        items.retain(|item| ids.contains(&item.entry.id));
        let all = trash::fetch(scope, Path::new("/")).await?.0;
        items.extend(all.into_iter().filter(|item| ties.file_of(&item.entry).is_some()));
    }
    // A file can have become a version itself, and is then newer than those that are tied to it.
    items.sort_by_key(|item| std::cmp::Reverse(item.entry.id));
    items.retain(|Item { entry, .. }| {
        let belongs = ties.file_of(entry).is_none_or(|file| files.contains(&file));
        files.extend(belongs.then_some(entry.ino));
        belongs
    });
    items.reverse();
    Ok(items)
}

/// Returns a file's path without symlinks, and its attributes.
async fn resolve(scope: &Scope, path: &Path) -> Result<(PathBuf, Metadata)> {
    let (found, (dir, name)) = (scope.stat(path).await?, names::split(path)?);
    if !found.is_file() {
        bail!(conflict, "{} is not a file, so it has no versions", path.display());
    }
    let path = if scope.fs().symlink_metadata(path).await?.is_symlink() {
        scope.fs().path_of(found.ino()).await?
    } else {
        scope.fs().path_of(scope.stat(dir).await?.ino()).await?.join(name)
    };
    Ok((path, found))
}

/// Returns the versions of a [resolved](resolve) file, oldest first.
async fn fetch(scope: &Scope, path: &Path, file: &Metadata) -> Result<Vec<Item>> {
    let _turn = scope.web.trash_turns.acquire().await;
    let (mut items, _) = trash::fetch(scope, path).await?;
    items.retain(|item| item.path == path && item.entry.kind == FileKind::File);
    let items = history(scope, Ino(file.ino()), file.uid(), items).await?;
    Ok(items.into_iter().map(|item| Item { path: path.to_owned(), ..item }).collect())
}

pub(super) async fn list(scope: Scope, Query(At { path }): Query<At>) -> Result<Json<Value>> {
    let (path, file) = resolve(&scope, &path).await?;
    let versions: Vec<Value> = fetch(&scope, &path, &file).await?.iter().rev().map(trash::describe).collect();
    let mut answer = terms_of(&scope, &path, &file).await?;
    answer["versions"] = versions.into();
    Ok(Json(answer))
}

/// Says for how long a file is kept if it is replaced or deleted, and names its owner if the user could not restore it.
pub(super) async fn terms(scope: Scope, Query(At { path }): Query<At>) -> Result<Json<Value>> {
    let (path, file) = resolve(&scope, &path).await?;
    Ok(Json(terms_of(&scope, &path, &file).await?))
}

async fn terms_of(scope: &Scope, path: &Path, file: &Metadata) -> Result<Value> {
    let mut owner = None;
    if !trash::may_restore(scope, file) {
        let accounts = scope.gateway().cluster.accounts.users.list().await?;
        let account = accounts.into_iter().find(|(_, account)| account.uid == file.uid());
        owner = Some(account.map_or_else(|| format!("uid {}", file.uid()), |(name, _)| name));
    }
    Ok(json!({ "keep": listing::retention(scope, names::split(path)?.0).await?, "owner": owner }))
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
    Restore { which, copy }: Restore,
    progress: Progress,
) -> Result<Value> {
    let (fs, (path, current)) = (scope.fs(), resolve(&scope, &which.path).await?);
    let items = fetch(&scope, &path, &current).await?;
    let (entry, dir) = (&trash::find(&items, which.id)?.entry, names::split(&path)?.0);
    let is_kept = listing::retention(&scope, dir).await? > 0 && trash::may_restore(&scope, &current);
    let replaces = is_kept && !copy;
    if replaces {
        fs.access(&path, 2).await?;
    }
    // Older versions can be tied to this one, which may now become another file.
    let (ties, state) = (Ties::read(&scope, current.uid()).await?, &scope.gateway().cluster.state);
    ties.hand_over(&state.fs, entry.ino, Ino(current.ino())).await.map_err(state::Error::from)?;
    let beside = names::free_variant(fs, &path, Some("restored")).await?;
    let (parent, name) = (Ino(fs.metadata(dir).await?.ino()), trash::name_of(names::split(&beside)?.1));
    let undelete = Undelete { id: entry.id, ino: entry.ino, parent, name };
    match trash::undelete(&scope, vec![undelete]).await?.first() {
        Some(Status::Ok) => {}
        Some(Status::Quota) if replaces => {
            // Only the file that completes an upload may exceed a quota until it is published.
            let (staging, to) = (&scope.gateway().staging, Destination { path: &path, may_replace: true });
            let upload = staging.create(&scope.user, "version", json!({}), to).await?;
            let published = publish_copy(&scope, entry, (&upload.dir, &path), &progress).await;
            // The expiry of uploads removes what a failure leaves.
            drop(staging.remove(&upload).await);
            published?;
            return Ok(json!({ "path": encode(path), "replaced": true }));
        }
        status => return Err(trash::restore_error(&path, status.copied().unwrap_or(Status::NotFound))),
    }
    if !replaces {
        return Ok(json!({ "path": encode(beside), "replaced": false }));
    }
    // The file may have been made private since that version.
    if u32::from(entry.mode) & 0o7777 != current.mode() & 0o7777 {
        fs.set_permissions(&beside, current.permissions()).await?;
    }
    fs.rename(&beside, &path).await?;
    fs.sync_dir(dir).await?;
    Ok(json!({ "path": encode(path), "replaced": true }))
}

/// Replaces a file with a copy of its version. Quotas count only the growth, whereas the version itself must fit beside the file.
async fn publish_copy(
    scope: &Scope,
    version: &TrashEntry,
    (upload, path): (&Path, &Path),
    progress: &Progress,
) -> Result<()> {
    // A master of release 0.5.0 opens no file in the trash.
    let source = scope.fs().open_trashed(version.ino, path).await.map_err(|error| match error.errno() {
        libc::ESTALE => trash::restore_error(path, Status::Quota),
        _ => error.into(),
    })?;
    let file =
        scope.gateway().staging.joining_fs(&scope.user, upload).await?.create_atomic(path, 0o600).await?;
    progress.expect(1, version.size);
    let before = source.metadata().await?;
    copy::fill(&file, (&source, &before), scope.fs().chunk_size(), path, progress).await?;
    file.copy_xattrs_from(&source).await?;
    file.publish(&PublishOptions { modified: Some(before.modified()), ..PublishOptions::default() }).await?;
    file.close().await?;
    // A retention may forbid this. The version then stays in the list.
    drop(scope.call(&PurgeTrash { ids: vec![version.id] }).await);
    Ok(())
}
