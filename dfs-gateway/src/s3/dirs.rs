//! Creates and removes the directories that keys imply, and directory markers.
//!
//! A directory that was created for a key has [`Record::Implicit`]. It is pruned when its last key is deleted, and so is
//! one from a mount, unless that would lose a setting. Pruning is `rmdir`, so it never removes an object. A PUT that loses
//! its directory that way creates it again.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use dfs_client::fs::{self, DirEntry, Filesystem, Metadata};
use dfs_proto::acl;
use dfs_proto::admin::ShowGoal;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{Limit, ListQuotas, ListSnapshots, ListTrash, Schedule, Subject};
use tokio::sync::{Mutex, MutexGuard};

use super::buckets;
use super::error::{Error, Result, error, if_present};
use super::location::Location;
use super::record::{Headers, RETAINED, Record, XATTR};
use super::service::Call;
use super::walk::{self, Selection};
use crate::tools;

/// How often a PUT creates its directories again after they were pruned.
pub(super) const ATTEMPTS_MAX: usize = 32;
/// The most empty directories that one request removes to make room for a file, or to delete a bucket.
const LEFTOVERS_MAX: usize = 10_000;
const LOCKS: usize = 256;

/// Orders this gateway's changes to one path. A record changes in several steps, and a directory's apart from its existence.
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

pub(super) async fn lock<'a>(call: &'a Call, dir: &Path) -> MutexGuard<'a, ()> {
    let locks = &call.service.locks;
    let path = Path::new(&call.user.account.root).join(dir.strip_prefix("/").unwrap_or(dir));
    let stripe = usize::try_from(locks.hasher.hash_one(path) % LOCKS as u64).unwrap_or_default();
    locks.stripes[stripe].lock().await
}

/// Returns the user's handle for destructive steps. On it, a symlink that leads out of the bucket gives `EACCES`.
pub(super) fn confined(call: &Call) -> Filesystem {
    call.deleting().beneath(1)
}

/// Returns whether a symlink leads a key out of its bucket.
pub(super) async fn leads_out(call: &Call, location: &Location<'_>) -> bool {
    let is_denied = |found: fs::Result<Metadata>| found.is_err_and(|error| error.errno() == libc::EACCES);
    is_denied(confined(call).metadata(location.path()).await)
        && !is_denied(call.user.fs.metadata(location.path()).await)
}

pub(super) fn outside(location: &Location<'_>) -> Error {
    error!(
        AccessDenied,
        "cannot change or delete {:?}: a symlink leads it out of the bucket; use the file's own path, or remove the symlink on a mount",
        location.key
    )
}

/// Creates the missing directories above a key. One may be pruned at any time, so the caller must be ready to retry.
pub(super) async fn create_parents(call: &Call, location: &Location<'_>) -> Result<()> {
    buckets::check(&call.user, location.bucket).await?;
    let fs = call.user.fs.walking();
    for dir in location.parents() {
        let _lock = lock(call, dir).await;
        let created = async {
            fs.create_dir(dir).await?;
            fs.set_xattr(dir, XATTR, &Record::Implicit.encode()).await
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
pub(super) async fn still_missing(call: &Call, location: &Location<'_>) -> Error {
    let fs = call.user.fs.walking();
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
pub(super) async fn put_marker(call: &Call, location: &Location<'_>, headers: Headers) -> Result<()> {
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

/// Removes a marker. A directory that still has keys stays, without being a key. A symlink to a directory without keys is
/// removed in its place.
pub(super) async fn remove_marker(call: &Call, location: &Location<'_>) -> Result<()> {
    let (fs, dir) = (&confined(call), location.path());
    let _lock = lock(call, dir).await;
    let is_occupied =
        |result: &fs::Result<()>| result.as_ref().is_err_and(|error| error.errno() == libc::ENOTEMPTY);
    let mut result = fs.remove_dir(dir).await;
    let is_no_dir = result.as_ref().is_err_and(|error| error.errno() == libc::ENOTDIR);
    let link = if is_no_dir { if_present(link_to_dir(&call.user.fs, dir).await)?.flatten() } else { None };
    if let Some(link) = &link
        && !Box::pin(has_keys(call, location.key)).await?
    {
        return unlink_unchanged(fs, dir, link).await.map(drop);
    }
    if is_occupied(&result) || link.is_some() {
        let record = if_present(call.user.fs.xattr(dir, XATTR).await)?.flatten();
        let is_listed = matches!(Record::decode(record.as_deref()), Some(Record::Marker(_)));
        let is_from_mount = record.is_none_or(|record| record == RETAINED);
        let record = if is_from_mount { RETAINED.to_vec() } else { Record::Implicit.encode() };
        let recorded = fs.set_xattr(dir, XATTR, &record).await;
        let is_denied = |error: &fs::Error| matches!(error.errno(), libc::EACCES | libc::EPERM);
        if link.is_some() && !is_listed && recorded.as_ref().is_err_and(is_denied) {
            // The symlink leads out of the bucket or to another user's directory, and no listing shows the key.
            return Ok(());
        }
        if_present(recorded)?;
        // Another gateway may have deleted the last key meanwhile.
        result = fs.remove_dir(dir).await;
    }
    if is_occupied(&result) { Ok(()) } else { Ok(if_present(result).map(drop)?) }
}

/// Unlinks a name unless its file or symlink was changed, replaced or removed, and returns whether it did.
pub(super) async fn unlink_unchanged(fs: &Filesystem, path: &Path, seen: &Metadata) -> Result<bool> {
    match fs.remove_file_if_unchanged(path, seen).await {
        Err(error) if error.errno() == libc::ESTALE => Ok(false),
        result => Ok(if_present(result)?.is_some()),
    }
}

/// Returns the attributes of `path` itself if it is a symlink to a directory.
async fn link_to_dir(fs: &Filesystem, path: &Path) -> fs::Result<Option<Metadata>> {
    let own = fs.symlink_metadata(path).await?;
    Ok((own.is_symlink() && fs.metadata(path).await?.is_dir()).then_some(own))
}

/// Removes the directories above a deleted key that it leaves empty. A failure only leaves an empty directory, so it is
/// ignored.
pub(super) async fn prune(call: &Call, location: &Location<'_>) {
    let call = &call.walking();
    for dir in location.parents().into_iter().rev() {
        let pruned = match call.user.fs.xattr(dir, XATTR).await {
            Err(error) => Err(error.into()),
            Ok(record) => match Record::decode(record.as_deref()) {
                Some(Record::Marker(_)) => Ok(false),
                Some(Record::Implicit) if record.as_deref() != Some(RETAINED) => {
                    remove_if_implicit(call, dir).await.map_err(Error::from)
                }
                _ => Box::pin(remove_if_emptied(call, dir)).await,
            },
        };
        if !pruned.unwrap_or(false) && call.user.fs.try_exists(dir).await.unwrap_or(true) {
            break;
        }
    }
}

/// Returns whether a listing has a key below `prefix`, other than `prefix` itself.
async fn has_keys(call: &Call, prefix: &str) -> Result<bool> {
    let selection = Selection { prefix, delimiter: "", after: prefix.to_owned(), max: 1 };
    let page = walk::page(call, selection).await?;
    Ok(!page.objects.is_empty() || page.next.is_some())
}

/// Removes a directory from a mount once it has no keys, or else keeps it from being listed as a key itself.
async fn remove_if_emptied(call: &Call, dir: &Path) -> Result<bool> {
    let key = dir.strip_prefix(buckets::path(&call.bucket)).unwrap_or(dir).join("");
    if has_keys(call, &key.to_string_lossy()).await? {
        return Ok(false);
    }
    let (fs, is_ordinary) = (call.deleting(), is_ordinary(call, dir).await);
    let _lock = lock(call, dir).await;
    let record = fs.xattr(dir, XATTR).await?;
    if matches!(Record::decode(record.as_deref()), Some(Record::Marker(_))) {
        return Ok(false);
    }
    if is_ordinary.unwrap_or(false) && fs.remove_dir(dir).await.is_ok() {
        return Ok(true);
    }
    if record.is_none() {
        fs.set_xattr(dir, XATTR, RETAINED).await?;
    }
    Ok(false)
}

/// Returns whether creating a directory again would restore its owner, its protection and its settings.
async fn is_ordinary(call: &Call, dir: &Path) -> Result<bool> {
    let (fs, account, above) = (&call.user.fs, &call.user.account, dir.parent().unwrap_or(dir));
    let (own, parent) = (fs.symlink_metadata(dir).await?, fs.metadata(above).await?);
    let access = |dir: &Metadata| (dir.uid(), dir.gid(), dir.mode());
    let is_default = (own.uid(), own.gid()) == (account.uid, account.gid) && own.mode() & 0o7757 == 0o755;
    if !own.is_dir() || !(is_default || access(&own) == access(&parent)) {
        return Ok(false);
    }
    for name in [acl::ACCESS, acl::DEFAULT].map(String::from_utf8_lossy) {
        if fs.xattr(dir, &name).await? != fs.xattr(above, &name).await? {
            return Ok(false);
        }
    }
    let (tools, dir, parent) = (&call.service.gateway.cluster.tools, Ino(own.ino()), Ino(parent.ino()));
    let compared = async {
        let quotas = tools.call(None, &ListQuotas::Of(Subject::Directory(dir))).await?.quotas;
        let goal = tools.call(None, &ShowGoal { ino: dir }).await?;
        let inherited = tools.call(None, &ShowGoal { ino: parent }).await?;
        let trash = tools.call(None, &ListTrash { dir, rest: Vec::new(), from: u64::MAX }).await?;
        let snapshots = tools.call(None, &ListSnapshots { dir, recursive: false, from: 0 }).await?;
        Ok::<_, tools::Error>(
            quotas.first().is_none_or(|quota| quota.limit == Limit::default())
                && (goal.own, &goal.settings) == (inherited.own, &inherited.settings)
                && trash.is_inherited
                && snapshots.schedule == Schedule::default(),
        )
    };
    Ok(compared.await.unwrap_or(false))
}

async fn remove_if_implicit(call: &Call, dir: &Path) -> fs::Result<bool> {
    let _lock = lock(call, dir).await;
    Ok(is_implicit(call, dir).await? && call.deleting().remove_dir(dir).await.map(|()| true)?)
}

async fn is_implicit(call: &Call, dir: &Path) -> fs::Result<bool> {
    Ok(call.user.fs.xattr(dir, XATTR).await? == Some(Record::Implicit.encode()))
}

/// Returns the entries below `top`, each after its directory, unless one is not a leftover or there are too many.
async fn leftovers(
    call: &Call,
    top: &Path,
    is_leftover: fn(&DirEntry) -> bool,
) -> fs::Result<Option<Vec<DirEntry>>> {
    let (mut found, mut dirs) = (Vec::new(), vec![PathBuf::from(top)]);
    while let Some(dir) = dirs.pop() {
        let mut entries = call.user.fs.read_dir_with_xattr(dir, XATTR).await?;
        while let Some(entry) = entries.next_entry().await? {
            if !is_leftover(&entry) || found.len() == LEFTOVERS_MAX {
                return Ok(None);
            }
            dirs.extend(entry.file_type().is_dir().then(|| entry.path()));
            found.push(entry);
        }
    }
    Ok(Some(found))
}

/// Empties the request's bucket if it lists no keys and holds only directories and symlinks. Returns whether it did.
pub(super) async fn empty_bucket(call: &Call, ino: u64) -> Result<bool> {
    let call = &call.walking();
    let is_leftover = |entry: &DirEntry| entry.file_type().is_dir() || entry.file_type().is_symlink();
    let found = leftovers(call, Path::new(&buckets::path(&call.bucket)), is_leftover).await?;
    let Some(found) = found else { return Ok(false) };
    // With a snapshot, the bucket would stay and only lose its directories.
    let request = ListSnapshots { dir: Ino(ino), recursive: true, from: 0 };
    let snapshots = call.service.gateway.cluster.tools.call(None, &request).await;
    if !snapshots.is_ok_and(|list| list.snapshots.is_empty()) || has_keys(call, "").await? {
        return Ok(false);
    }
    for entry in found.iter().rev() {
        if entry.file_type().is_dir() {
            call.deleting().remove_dir(entry.path()).await?;
        } else if call.user.fs.symlink_metadata(entry.path()).await?.is_symlink() {
            call.deleting().remove_file(entry.path()).await?;
        }
    }
    Ok(true)
}

/// Empties `top` if it holds only implicit directories without keys, and returns whether it did.
/// They remain when their files are deleted on a mount, or when a gateway is killed.
async fn remove_leftovers(call: &Call, top: &Path) -> fs::Result<bool> {
    let is_leftover =
        |entry: &DirEntry| entry.file_type().is_dir() && entry.xattr() == Some(&Record::Implicit.encode());
    let Some(found) = leftovers(call, top, is_leftover).await? else { return Ok(false) };
    for dir in found.iter().rev() {
        if !remove_if_implicit(call, &dir.path()).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes an implicit directory without keys, so that a file can take its name. Returns whether it did.
pub(super) async fn make_room(call: &Call, dir: &Path) -> bool {
    let call = &call.walking();
    let removed = async {
        let is_dir = call.user.fs.symlink_metadata(dir).await?.is_dir();
        let is_vacant = is_dir && is_implicit(call, dir).await? && remove_leftovers(call, dir).await?;
        Ok::<_, fs::Error>(is_vacant && remove_if_implicit(call, dir).await?)
    };
    removed.await.unwrap_or(false)
}
