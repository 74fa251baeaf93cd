//! Deletes files and trees, and undoes a deletion.
//!
//! A deletion is identified by its path and its period on the master's clock. Undoing it restores exactly the user's trash
//! entries of that period, so it needs no state in the gateway, and also works for a deletion that was stopped.

use std::path::{Path, PathBuf};

use dfs_client::fs::{Filesystem, Metadata, ReadDir};
use dfs_manage::restore::name_of;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{Cause, ListSnapshots, ListTrash, TRASH_BATCH, TrashList, Undelete};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Error, Result, bail};
use super::listing::unless_refused;
use super::names::{self, At, WebPath, encode};
use super::progress::Progress;
use super::scope::Scope;
use super::{trash, tree};
use crate::secret;
use crate::state::if_exists;

/// Returns a folder's retention and the master's time.
async fn trash_of(scope: &Scope, dir: u64) -> Result<Option<TrashList>> {
    unless_refused(scope.call(&ListTrash { dir: Ino(dir), rest: Vec::new(), from: u64::MAX }).await)
}

/// Deletes a file, a symlink, or a folder with its contents. Ends at the first entry that cannot be deleted.
pub(super) async fn delete(scope: Scope, At { path }: At, progress: Progress) -> Result<Value> {
    // No other request continues this one.
    let (fs, dir) = (&scope.fs().deleting(secret::token(), true), names::split(&path)?.0);
    let (found, parent) = (fs.symlink_metadata(&*path).await?, fs.metadata(dir).await?.ino());
    let trash = trash_of(&scope, parent).await?;
    let is_kept = trash.as_ref().is_some_and(|trash| trash.keep_s > 0);
    // Without the folder's own entry, its contents have no place to return to.
    let undo = trash.filter(|_| is_kept).map(|trash| json!({ "path": path, "since": trash.now }));
    let mut deletion = Deletion { scope: &scope, progress, undo, deleted: 0, kept: 0 };
    if found.is_dir() {
        // Check the parent's permissions and for snapshots now. Either would otherwise fail only after the folder has been emptied.
        fs.access(dir, 2 | 1).await?;
        let snapshots = scope.call(&ListSnapshots { dir: Ino(found.ino()), recursive: true, from: 0 }).await;
        if unless_refused(snapshots)?.is_some_and(|list| !list.snapshots.is_empty()) {
            bail!(conflict, "cannot delete {}: it has snapshots; delete those first", path.display());
        }
        deletion.progress.expect(tree::usage(fs, &path).await.unwrap_or_default().inodes, 0);
        deletion.remove_tree(fs, &path, found.clone(), is_kept).await?;
    } else {
        fs.remove_file(&*path).await?;
        deletion.count(&found, is_kept);
    }
    fs.sync_dir(dir).await?;
    let Deletion { deleted, kept, undo, .. } = deletion;
    let mut undo = undo.filter(|_| kept > 0);
    if let Some(undo) = &mut undo {
        undo["until"] = json!(trash_of(&scope, parent).await.ok().flatten().map(|trash| trash.now));
    }
    Ok(json!({ "deleted": deleted, "kept": kept, "undo": undo }))
}

struct Deletion<'a> {
    scope: &'a Scope,
    progress: Progress,
    undo: Option<Value>,
    deleted: u64,
    /// The deleted entries that the user can restore.
    kept: u64,
}

/// A folder that is being emptied.
struct Level {
    fs: Filesystem,
    path: PathBuf,
    found: Metadata,
    entries: ReadDir,
    /// Whether the user can restore its own entries in this folder.
    keeps: bool,
}

impl Deletion<'_> {
    fn count(&mut self, found: &Metadata, is_kept: bool) {
        self.deleted += 1;
        self.kept += u64::from(is_kept && trash::may_restore(self.scope, found));
        self.progress.advance(1, 0);
        if let Some(undo) = self.undo.as_ref().filter(|_| self.kept == 1) {
            self.progress.set_undo(undo.clone());
        }
    }

    async fn open(&self, fs: Filesystem, path: PathBuf, found: Metadata, is_kept: bool) -> Result<Level> {
        let entries = fs.read_dir("/").await.map_err(|error| Error::at("delete", &path, &error))?;
        let keeps = is_kept
            && trash::may_restore(self.scope, &found)
            && trash_of(self.scope, found.ino()).await?.is_some_and(|trash| trash.keep_s > 0);
        Ok(Level { fs, path, found, entries, keeps })
    }

    async fn remove_tree(
        &mut self,
        root: &Filesystem,
        top: &Path,
        found: Metadata,
        is_kept: bool,
    ) -> Result<()> {
        let fs = tree::enter(root, top, found.ino(), top).await?;
        // The master limits the depth of a tree.
        let mut stack = vec![self.open(fs, top.to_owned(), found, is_kept).await?];
        while let Some(mut level) = stack.pop() {
            self.progress.check()?;
            let Some(entry) = level.entries.next_entry().await? else {
                let removed = match stack.last() {
                    Some(parent) => parent.fs.remove_dir(names::split(&level.path)?.1).await,
                    None => root.remove_dir(top).await,
                };
                if_exists(removed).map_err(|error| Error::at("delete", &level.path, &error))?;
                self.count(&level.found, stack.last().map_or(is_kept, |parent| parent.keeps));
                continue;
            };
            let (name, mut below) = (PathBuf::from(entry.file_name()), None);
            let path = level.path.join(&name);
            let failed = |error| Error::at("delete", &path, &error);
            match if_exists(entry.metadata().await).map_err(failed)? {
                Some(found) if found.is_dir() => {
                    let fs = tree::enter(&level.fs, &name, found.ino(), &path).await?;
                    below = Some(self.open(fs, path, found, level.keeps).await?);
                }
                Some(found) if if_exists(level.fs.remove_file(&name).await).map_err(failed)?.is_some() => {
                    self.count(&found, level.keeps);
                }
                _ => {}
            }
            stack.push(level);
            stack.extend(below);
        }
        Ok(())
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Undo {
    path: WebPath,
    since: Timespec,
    /// Absent for a deletion that did not finish.
    until: Option<Timespec>,
}

/// Restores the entries of one deletion into their folders. If the name was taken meanwhile, the item gets another.
pub(super) async fn undo(
    scope: Scope,
    Undo { path, since, until }: Undo,
    progress: Progress,
) -> Result<Value> {
    let (fs, (dir, name)) = (scope.fs(), names::split(&path)?);
    let moved = || Error::not_found(format!("{} was moved or deleted; look in the trash", dir.display()));
    // The trash knows paths without symlinks.
    let real = fs.path_of(if_exists(fs.metadata(dir).await)?.ok_or_else(moved)?.ino()).await?.join(name);
    let _turn = scope.web.trash_turns.acquire().await;
    let (mut items, truncated) = trash::fetch(&scope, &real).await?;
    if truncated && items.first().is_some_and(|oldest| oldest.entry.deleted >= since) {
        bail!(too_large, "cannot restore more than {} items here; `dfs trash restore` can", trash::ITEMS_MAX);
    }
    items.retain(|item| {
        (item.entry.cause, item.entry.deleted_by) == (Cause::Deleted, scope.user.account.uid)
            && item.entry.deleted >= since
            && until.is_none_or(|until| item.entry.deleted <= until)
    });
    // A folder is deleted after its contents, so this order restores it first.
    items.reverse();
    let mut to = path.to_path_buf();
    if items.iter().any(|item| item.path == real) && if_exists(fs.symlink_metadata(&to).await)?.is_some() {
        to = names::free_variant(fs, &path, Some("restored")).await?;
    }
    progress.expect(items.len() as u64, 0);
    let (mut restored, mut refusal) = (0, None);
    for batch in items.chunks(TRASH_BATCH) {
        progress.check()?;
        let entries = batch.iter().map(|item| Undelete {
            id: item.entry.id,
            ino: item.entry.ino,
            parent: item.entry.parent,
            name: name_of(if item.path == real { &to } else { &item.path }),
        });
        let results = trash::undelete(&scope, entries.collect()).await?;
        restored += results.iter().filter(|status| **status == Status::Ok).count();
        refusal = refusal.or(results.into_iter().find(|status| *status != Status::Ok));
        progress.advance(batch.len() as u64, 0);
    }
    match refusal {
        Some(status) if restored == 0 => Err(trash::restore_error(&path, status)),
        None if restored == 0 => {
            Err(Error::not_found(format!("{} is no longer in the trash", path.display())))
        }
        _ => Ok(json!({ "path": encode(to), "restored": restored, "skipped": items.len() - restored })),
    }
}
