//! Copies files and trees within the cluster. Chunk servers share or copy the data.
//!
//! A file appears only when it is complete, and nothing is overwritten. An entry that cannot be copied is skipped and
//! reported. A lack of space or an outage ends the copy, and the finished files stay.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use axum::http::StatusCode;
use dfs_client::fs::{self, Condition, DirBuilder, Filesystem, Metadata, PublishOptions, ReadDir};
use dfs_proto::ids::Ino;
use dfs_proto::trace::carry;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::edit::Move;
use super::error::{Error, Result, bail};
use super::names::{self, encode};
use super::progress::Progress;
use super::scope::Scope;
use super::tree;
use crate::state::if_exists;
use crate::transfer;

/// The most files that one request copies at a time.
const CONCURRENT_MAX: usize = 8;
/// The bytes between two checks for a stop. It is rounded up to whole chunks, so that they can be shared.
const PIECE: u64 = 64 << 20;
/// The most skipped entries that a response explains.
const REPORTED_MAX: usize = 20;

pub(super) async fn copy(
    scope: Scope,
    Move { from, to, keep_both }: Move,
    progress: Progress,
) -> Result<Value> {
    let (fs, to_dir) = (scope.fs(), names::split(&to)?.0);
    let (found, parent) = (fs.symlink_metadata(&*from).await?, fs.metadata(to_dir).await?);
    let is_live = |dir: &Metadata| dir.is_dir() && !Ino(dir.ino()).is_in_snapshot();
    // Either path may lead through a symlink.
    if is_live(&found)
        && is_live(&parent)
        && fs.path_of(parent.ino()).await?.starts_with(fs.path_of(found.ino()).await?)
    {
        bail!(invalid, "cannot copy {} into itself", from.display());
    }
    let mut target = to.to_path_buf();
    if if_exists(fs.symlink_metadata(&target).await)?.is_some() {
        if !keep_both {
            return Err(Error::of_errno(libc::EEXIST, format!("{} already exists", to.display())));
        }
        target = names::free_variant(fs, &to, (*from == *to).then_some("copy")).await?;
    }
    let end = |path: &Path| End { fs: fs.clone(), name: path.to_owned() };
    let item = Item { from: end(&from), to: end(&target), shown: from.to_path_buf(), found };
    let mut tree = TreeCopy { progress, files: JoinSet::new(), skipped: 0, reasons: Vec::new() };
    if item.found.is_dir() {
        let usage = tree::usage(fs, &from).await.unwrap_or_default();
        check_quota(fs, &target, usage.bytes).await?;
        tree.progress.expect(usage.inodes, usage.length);
        let top = Level::create(item).await?;
        let incomplete = |error: Error| error.and(format!("the copy {} is incomplete", target.display()));
        tree.fill(top).await.map_err(incomplete)?;
    } else {
        tree.progress.expect(1, item.found.len());
        copy_leaf(item, tree.progress.clone()).await?;
    }
    fs.sync_dir(to_dir).await?;
    Ok(json!({ "path": encode(target), "skipped": tree.skipped, "reasons": tree.reasons }))
}

/// Refuses a tree that exceeds a quota before any of it is copied. Free space is not required, as chunks may be shared.
async fn check_quota(fs: &Filesystem, target: &Path, bytes: u64) -> Result<()> {
    let probe = fs.create_atomic(target, 0o600).await?;
    let checked = probe.check_space(bytes).await;
    probe.close().await?;
    if checked.is_err_and(|error| error.errno() == libc::EDQUOT) {
        let message = format!("the copy needs {} MiB, which exceeds a quota", bytes.div_ceil(1 << 20));
        return Err(Error::of_errno(libc::EDQUOT, message));
    }
    Ok(())
}

/// A path, with the handle in which it resolves.
struct End {
    fs: Filesystem,
    name: PathBuf,
}

/// An entry to copy.
struct Item {
    from: End,
    to: End,
    /// The source's path in the account's root.
    shown: PathBuf,
    found: Metadata,
}

/// Copies anything but a folder. A symlink is copied as a symlink.
async fn copy_leaf(item: Item, progress: Progress) -> Result<()> {
    let Item { from, to, shown, found } = &item;
    let failed = |error| Error::at("copy", shown, &error);
    if found.is_symlink() {
        let target = from.fs.read_link(&from.name).await.map_err(failed)?;
        to.fs.symlink(target, &to.name).await.map_err(failed)?;
    } else if found.is_file() {
        copy_file(&item, &progress).await?;
    } else {
        bail!(invalid, "cannot copy {}: it is a device, FIFO or socket", shown.display());
    }
    progress.advance(1, 0);
    Ok(())
}

async fn copy_file(Item { from, to, shown, .. }: &Item, progress: &Progress) -> Result<()> {
    let failed = |error| Error::at("copy", shown, &error);
    let source = from.fs.open(&from.name).await.map_err(failed)?;
    let before = source.metadata().await.map_err(failed)?;
    let file = to.fs.create_atomic(&to.name, before.mode() & 0o777).await.map_err(failed)?;
    fill(&file, (&source, &before), to.fs.chunk_size(), shown, progress).await?;
    let options =
        PublishOptions { condition: Condition::Absent, modified: Some(before.modified()), xattr: None };
    file.publish(&options).await.map_err(failed)?;
    file.close().await.map_err(failed)
}

/// Fills an empty file with the contents of `source`, whose attributes were `before`, and keeps its holes. Errors name `shown`.
pub(super) async fn fill(
    file: &fs::File,
    (source, before): (&fs::File, &Metadata),
    chunk: u64,
    shown: &Path,
    progress: &Progress,
) -> Result<()> {
    let failed = |error| Error::at("copy", shown, &error);
    let changed =
        || Error::conflict(format!("cannot copy {}: it was changed during the copy", shown.display()));
    let (piece, mut offset) = (PIECE.next_multiple_of(chunk), 0);
    // `copy_from` would fill the holes.
    let is_sparse = before.blocks().saturating_mul(512) < before.len();
    while offset < before.len() {
        progress.check()?;
        let data = if is_sparse { source.next_data(offset).await.map_err(failed)? } else { Some(offset) };
        let start = data.filter(|data| *data < before.len()).map_or(before.len(), |data| data - data % chunk);
        let len = piece.min(before.len() - start);
        if len == 0 {
            file.set_len(before.len()).await.map_err(failed)?;
        } else if file.copy_from(source, start, start, len).await.map_err(failed)? != len {
            return Err(changed());
        }
        progress.advance(0, start + len - offset);
        offset = start + len;
    }
    if !transfer::is_faithful(file, source, 0..before.len(), before).await.map_err(failed)? {
        return Err(changed());
    }
    Ok(())
}

/// A folder that is being copied. Its handles have the source and the copy as their roots.
struct Level {
    from: Filesystem,
    to: Filesystem,
    /// The inode of the copy.
    ino: u64,
    shown: PathBuf,
    found: Metadata,
    entries: ReadDir,
}

impl Level {
    /// Creates the empty copy of a folder, unless the source cannot be listed.
    async fn create(Item { from, to, shown, found }: Item) -> Result<Level> {
        let failed = |error| Error::at("copy", &shown, &error);
        let from = tree::enter(&from.fs, &from.name, found.ino(), &shown).await?;
        let entries = from.read_dir("/").await.map_err(failed)?;
        let mode = found.mode() & 0o1777 | 0o700;
        DirBuilder::new().mode(mode).create(&to.fs, &to.name).await.map_err(failed)?;
        let ino = to.fs.symlink_metadata(&to.name).await.map_err(failed)?.ino();
        let to = tree::enter(&to.fs, &to.name, ino, &shown).await?;
        Ok(Level { from, to, ino, shown, found, entries })
    }

    /// Gives the filled copy the source's time, and takes away the owner's rights that the source lacks.
    async fn finish(&self) -> fs::Result<()> {
        self.to.set_times("/", None, Some(self.found.modified())).await?;
        let lacking = !self.found.mode() & 0o700;
        if lacking != 0 {
            let mode = self.to.metadata("/").await?.mode() & 0o7777 & !lacking;
            self.to.set_permissions("/", Permissions::from_mode(mode)).await?;
        }
        Ok(())
    }
}

struct TreeCopy {
    progress: Progress,
    files: JoinSet<Result<()>>,
    skipped: u64,
    reasons: Vec<String>,
}

impl TreeCopy {
    async fn fill(&mut self, top: Level) -> Result<()> {
        let own = top.ino;
        // The master limits the depth of a tree.
        let mut stack = vec![top];
        while let Some(level) = stack.last_mut() {
            self.progress.check()?;
            let Some(entry) = level.entries.next_entry().await? else {
                self.wait_for_files(0).await?;
                let finished = level.finish().await.map_err(|error| Error::at("copy", &level.shown, &error));
                self.unless_skipped(finished)?;
                self.progress.advance(1, 0);
                stack.pop();
                continue;
            };
            let (name, shown) = (PathBuf::from(entry.file_name()), level.shown.join(entry.file_name()));
            let found = entry.metadata().await.map_err(|error| Error::at("copy", &shown, &error));
            // If the copy is moved into its source meanwhile, entering it would never end.
            let Some(found) = self.unless_skipped(found)?.filter(|found| found.ino() != own) else {
                continue;
            };
            let end = |fs: &Filesystem| End { fs: fs.clone(), name: name.clone() };
            let item = Item { from: end(&level.from), to: end(&level.to), shown, found };
            if item.found.is_dir() {
                stack.extend(self.unless_skipped(Level::create(item).await)?);
            } else {
                self.wait_for_files(CONCURRENT_MAX - 1).await?;
                self.files.spawn(carry(copy_leaf(item, self.progress.clone())));
            }
        }
        Ok(())
    }

    /// Waits until at most `left` files are being copied.
    async fn wait_for_files(&mut self, left: usize) -> Result<()> {
        while self.files.len() > left
            && let Some(ended) = self.files.join_next().await
        {
            self.unless_skipped(ended.map_err(Error::unavailable)?)?;
        }
        Ok(())
    }

    /// Records a failure that concerns only one entry, such as a refusal or lost data.
    fn unless_skipped<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if !error.is_outage() || error.status() == StatusCode::INTERNAL_SERVER_ERROR => {
                self.skipped += 1;
                self.reasons.extend((self.reasons.len() < REPORTED_MAX).then(|| error.to_string()));
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
