//! Creates and removes the directories that keys imply, and directory markers.
//!
//! A directory that was created for a key has [`Record::Implicit`], and is pruned when its last key is deleted. Pruning
//! is `rmdir`, so it never removes an object. A PUT that loses its directory that way creates it again.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use dfs_client::fs;
use tokio::sync::{Mutex, MutexGuard};

use super::buckets;
use super::error::{Error, Result, error, if_present, is_missing};
use super::location::Location;
use super::record::{Headers, Record, XATTR};
use super::service::Call;

/// How often a PUT creates its directories again after they were pruned.
pub(super) const ATTEMPTS_MAX: usize = 32;
/// The most empty directories that one request removes to make room for a file, or to delete a bucket.
const LEFTOVERS_MAX: usize = 10_000;
const LOCKS: usize = 256;

/// Orders this gateway's changes to one directory, because its record and its existence change in separate steps.
#[derive(Debug)]
pub(super) struct Locks {
    stripes: [Mutex<()>; LOCKS],
    hasher: RandomState,
}

impl Default for Locks {
    fn default() -> Locks {
        Locks { stripes: std::array::from_fn(|_| Mutex::new(())), hasher: RandomState::new() }
    }
}

async fn lock<'a>(call: &Call<'a>, dir: &Path) -> MutexGuard<'a, ()> {
    let locks = &call.service.locks;
    let path = Path::new(&call.user.account.root).join(dir.strip_prefix("/").unwrap_or(dir));
    let stripe = usize::try_from(locks.hasher.hash_one(path) % LOCKS as u64).unwrap_or_default();
    locks.stripes[stripe].lock().await
}

/// Creates the missing directories above a key. One may be pruned at any time, so the caller must be ready to retry.
pub(super) async fn create_parents(call: &Call<'_>, location: &Location<'_>) -> Result<()> {
    buckets::check(&call.user, location.bucket).await?;
    for dir in location.parents() {
        let _lock = lock(call, dir).await;
        let created = async {
            call.user.fs.create_dir(dir).await?;
            call.user.fs.set_xattr(dir, XATTR, &Record::Implicit.encode()).await
        };
        match created.await {
            Err(error) if error.errno() == libc::ENOENT => break,
            Err(error) if error.errno() != libc::EEXIST => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Explains why a key's directory was still missing after [`ATTEMPTS_MAX`] attempts.
pub(super) async fn still_missing(call: &Call<'_>, location: &Location<'_>) -> Error {
    let fs = &call.user.fs;
    for path in location.parents().into_iter().chain([location.path()]) {
        let is_symlink = fs.symlink_metadata(path).await.is_ok_and(|found| found.is_symlink());
        if is_symlink && matches!(fs.try_exists(path).await, Ok(false)) {
            return Error::key_conflict(format!("{} is a dangling symlink", path.display()));
        }
    }
    error!(SlowDown, "the directory of {:?} is being removed repeatedly; retry shortly", location.key)
        .retry_later()
}

/// Creates a directory marker durably, or replaces its headers.
pub(super) async fn put_marker(call: &Call<'_>, location: &Location<'_>, headers: Headers) -> Result<()> {
    let (fs, dir, record) = (&call.user.fs, location.path(), Record::Marker(headers).encode());
    for _ in 0..ATTEMPTS_MAX {
        let created = async {
            let _lock = lock(call, dir).await;
            match fs.create_dir(dir).await {
                // The trailing slash gives ENOTDIR for a file.
                Err(error) if error.errno() == libc::EEXIST => _ = fs.metadata(dir.join("")).await?,
                result => result?,
            }
            fs.set_xattr(dir, XATTR, &record).await?;
            fs.sync_dir(dir).await
        };
        match created.await {
            Err(error) if error.errno() == libc::ENOENT => create_parents(call, location).await?,
            result => return Ok(result?),
        }
    }
    Err(still_missing(call, location).await)
}

/// Removes a marker. A directory that still has keys becomes implicit.
pub(super) async fn remove_marker(call: &Call<'_>, dir: &Path) -> fs::Result<()> {
    let (fs, _lock) = (&call.user.fs, lock(call, dir).await);
    let is_occupied =
        |result: &fs::Result<()>| result.as_ref().is_err_and(|error| error.errno() == libc::ENOTEMPTY);
    let mut result = fs.remove_dir(dir).await;
    if is_occupied(&result) {
        if_present(fs.set_xattr(dir, XATTR, &Record::Implicit.encode()).await)?;
        // Another gateway may have deleted the last key meanwhile.
        result = fs.remove_dir(dir).await;
    }
    if is_occupied(&result) { Ok(()) } else { if_present(result).map(drop) }
}

/// Removes the empty implicit directories above a key. A failure only leaves an empty directory, so it is ignored.
pub(super) async fn prune(call: &Call<'_>, location: &Location<'_>) {
    for dir in location.parents().into_iter().rev() {
        match remove_if_implicit(call, dir).await {
            Ok(true) => {}
            Err(error) if is_missing(&error) => {}
            Ok(false) | Err(_) => break,
        }
    }
}

async fn remove_if_implicit(call: &Call<'_>, dir: &Path) -> fs::Result<bool> {
    // The first test keeps deletions in other directories from waiting for the lock.
    if !is_implicit(call, dir).await? {
        return Ok(false);
    }
    let _lock = lock(call, dir).await;
    Ok(is_implicit(call, dir).await? && call.user.fs.remove_dir(dir).await.map(|()| true)?)
}

async fn is_implicit(call: &Call<'_>, dir: &Path) -> fs::Result<bool> {
    Ok(Record::decode(call.user.fs.xattr(dir, XATTR).await?.as_deref()) == Some(Record::Implicit))
}

/// Empties `top` if it holds only implicit directories without keys, and returns whether it did.
/// They remain when their files are deleted on a mount, or when a gateway is killed.
pub(super) async fn remove_leftovers(call: &Call<'_>, top: &Path) -> fs::Result<bool> {
    let (mut dirs, mut next) = (vec![PathBuf::from(top)], 0);
    while let Some(dir) = dirs.get(next) {
        let mut entries = call.user.fs.read_dir_with_xattr(dir, XATTR).await?;
        while let Some(entry) = entries.next_entry().await? {
            let is_implicit =
                entry.file_type().is_dir() && Record::decode(entry.xattr()) == Some(Record::Implicit);
            if !is_implicit || dirs.len() > LEFTOVERS_MAX {
                return Ok(false);
            }
            dirs.push(entry.path());
        }
        next += 1;
    }
    for dir in dirs[1..].iter().rev() {
        if !remove_if_implicit(call, dir).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes an implicit directory without keys, so that a file can take its name. Returns whether it did.
pub(super) async fn make_room(call: &Call<'_>, dir: &Path) -> bool {
    let removed = async {
        let is_dir = call.user.fs.symlink_metadata(dir).await?.is_dir();
        let is_vacant = is_dir && is_implicit(call, dir).await? && remove_leftovers(call, dir).await?;
        Ok::<_, fs::Error>(is_vacant && remove_if_implicit(call, dir).await?)
    };
    removed.await.unwrap_or(false)
}
