//! Empties a directory tree without the trash, where one large volume would evict the entries of all others.
//!
//! Unlike `remove_dir_all`, it overrides the retentions and flags that pods have set, and continues after an entry that
//! cannot be removed. Each level has a handle that is confined to it, so neither depth nor a symlink can mislead it.

use std::ffi::OsString;

use dfs_client::fs::{self, Filesystem, ReadDir};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ListTrash, SetTrash};
use tokio::task::JoinSet;
use tonic::Status;

use crate::controller::cluster::{Cluster, step};
use crate::controller::error::{Error, Result, if_exists, unless_protected};

/// The most removals in flight in one directory.
const REMOVALS_MAX: usize = 16;

/// A directory that is being emptied.
struct Level {
    dir: Filesystem,
    /// Its name in the level above.
    name: OsString,
    entries: ReadDir,
}

impl Level {
    async fn enter(cluster: &Cluster, dir: Filesystem, name: OsString) -> Result<Level> {
        disable_trash(cluster, &dir).await?;
        Ok(Level { entries: dir.read_dir("/").await?, dir, name })
    }

    /// Removes files up to the next subdirectory, and returns that one's name.
    async fn remove_files(&mut self) -> Result<Option<OsString>> {
        let (mut removals, mut subdirectory) = (JoinSet::new(), None);
        while let Some(entry) = self.entries.next_entry().await? {
            if entry.file_type().is_dir() {
                subdirectory = Some(entry.file_name());
                break;
            }
            wait(&mut removals, REMOVALS_MAX - 1).await?;
            removals.spawn(remove(self.dir.clone(), entry.file_name(), false));
        }
        wait(&mut removals, 0).await?;
        Ok(subdirectory)
    }
}

/// Waits until at most `left` removals are in flight.
async fn wait(removals: &mut JoinSet<fs::Result<()>>, left: usize) -> Result<()> {
    while removals.len() > left
        && let Some(ended) = removals.join_next().await
    {
        ended.map_err(|panic| Status::internal(panic.to_string()))??;
    }
    Ok(())
}

/// Removes everything below the root of `top`.
pub(super) async fn empty(cluster: &Cluster, top: Filesystem) -> Result<()> {
    let (mut levels, mut result) = (vec![Level::enter(cluster, top, OsString::new()).await?], Ok(()));
    while let Some(mut level) = levels.pop() {
        if let Some(name) = level.remove_files().await? {
            let below = Level::enter(cluster, level.dir.with_root(&name).await?, name).await?;
            levels.extend([level, below]);
        } else if let Some(parent) = levels.last() {
            step("remove a directory");
            match remove(parent.dir.clone(), level.name, true).await {
                // The driver never deletes a snapshot that it was not asked to delete.
                Err(error) if error.errno() == libc::ENOTEMPTY => {
                    let why = format!("{error}; it is in use, or has snapshots (see `dfs snapshot list`)");
                    result = result.and(Err(Error::of_errno(libc::ENOTEMPTY, why)));
                }
                removed => removed?,
            }
        }
    }
    result
}

/// Turns the trash off in the root of `dir`, unless it is off.
pub(super) async fn disable_trash(cluster: &Cluster, dir: &Filesystem) -> Result<()> {
    let dir = Ino(dir.metadata("/").await?.ino());
    if cluster.leader.call(&ListTrash { dir, rest: Vec::new(), from: u64::MAX }).await?.keep_s > 0 {
        step("turn the trash off");
        unless_protected(cluster.leader.call(&SetTrash { dir, keep_s: Some(0) }).await)?;
    }
    Ok(())
}

/// Removes a name, even if it or its directory is immutable or append-only.
async fn remove(dir: Filesystem, name: OsString, is_dir: bool) -> fs::Result<()> {
    let attempt =
        || async { if is_dir { dir.remove_dir(&name).await } else { dir.remove_file(&name).await } };
    match if_exists(attempt().await) {
        Err(error) if error.errno() == libc::EPERM => {
            if_exists(dir.clear_flags("/").await)?;
            if_exists(dir.clear_flags(&name).await)?;
            if_exists(attempt().await).map(drop)
        }
        result => result.map(drop),
    }
}
