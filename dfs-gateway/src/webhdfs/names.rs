//! MKDIRS, RENAME, DELETE and CREATESYMLINK, with Hadoop's conventions: some failures are `false`, not exceptions.

use std::path::Path;

use axum::response::Response;
use dfs_client::fs::{self, DirBuilder, Filesystem};
use dfs_proto::ids::Ino;

use super::error::{Error, Kind, Result, bail, error, found};
use super::{Call, boolean, done, snapshots};

/// Returns the directory of a path. That of the root is the root.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Makes the changes to a path's directory entry and attributes durable.
pub(super) async fn sync(call: &Call, path: &Path) -> Result<()> {
    // If the directory was moved meanwhile, any other serves, since all share the master's log.
    if found(call.user.fs.sync_dir(parent(path)).await)?.is_none() {
        call.user.fs.sync_dir("/").await?;
    }
    Ok(())
}

/// Makes a change of the request's path durable, and returns the empty response that acknowledges it.
pub(super) async fn acknowledge(call: &Call) -> Result<Response> {
    sync(call, &call.path).await.map(|()| done())
}

/// Returns the handle and the mode for a new file or directory.
///
/// Hadoop applies its own umask to `permission`, and also sends the original mode, which a default ACL uses instead.
pub(super) fn creator(call: &Call, default: u32) -> Result<(Filesystem, u32)> {
    let Some(masked) = call.query.mode("permission")? else { return Ok((call.user.fs.clone(), default)) };
    let unmasked = call.query.mode("unmaskedpermission")?.unwrap_or(0) | masked;
    Ok((call.user.fs.with_umask(unmasked & !masked), unmasked))
}

/// Checks that the directory of the request's path exists, or creates it.
pub(super) async fn provide_parent(call: &Call, create: bool) -> Result<()> {
    let (fs, dir) = (&call.user.fs, parent(&call.path));
    let is_dir = match fs.metadata(dir).await {
        Err(error) if error.errno() == libc::ENOENT && create => fs.create_dir_all(dir).await.map(|()| true),
        other => other.map(|existing| existing.is_dir()),
    };
    match is_dir {
        Ok(true) => Ok(()),
        Err(error) if !matches!(error.errno(), libc::ENOTDIR | libc::EEXIST) => Err(error.into()),
        _ => Err(error!(ParentNotDirectory, "Parent path is not a directory: {}", dir.display())),
    }
}

pub(super) async fn mkdirs(call: &Call) -> Result<Response> {
    let (fs, mode) = creator(call, 0o777)?;
    provide_parent(call, true).await?;
    DirBuilder::new().recursive(true).mode(mode).create(&fs, &call.path).await?;
    sync(call, &call.path).await?;
    Ok(boolean(true))
}

pub(super) async fn symlink(call: &Call) -> Result<Response> {
    let target = call.query.destination()?;
    provide_parent(call, call.query.flag("createparent")? == Some(true)).await?;
    call.user.fs.symlink(target, &call.path).await?;
    acknowledge(call).await
}

pub(super) async fn rename(call: &Call) -> Result<Response> {
    let to = call.query.destination()?;
    if call.query.has("renameoptions") {
        let options = call.query.set("renameoptions", &["NONE", "OVERWRITE", "TO_TRASH"])?;
        rename_exactly(call, &to, options.contains(&"OVERWRITE")).await.map(|()| done())
    } else {
        move_to(call, &to).await.map(boolean)
    }
}

/// Renames as Hadoop's `FileSystem` does: moves into an existing directory, never overwrites, and returns `false` for a bad path.
async fn move_to(call: &Call, to: &Path) -> Result<bool> {
    let (fs, from) = (&call.user.fs, &call.path);
    let Some(name) = from.file_name() else { return Ok(false) };
    let is_dir = found(fs.metadata(to).await)?.is_some_and(|existing| existing.is_dir());
    let to = if is_dir { to.join(name) } else { to.to_owned() };
    if to == *from {
        return Ok(found(fs.symlink_metadata(from).await)?.is_some());
    }
    match fs.rename_noreplace(from, &to).await {
        Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR | libc::EEXIST | libc::EINVAL) => {
            Ok(false)
        }
        Err(error) => Err(error.into()),
        Ok(()) => sync(call, &to).await.map(|()| true),
    }
}

/// Renames as Hadoop's `FileContext` does: `to` is the exact new path, and every failure is an exception.
async fn rename_exactly(call: &Call, to: &Path, overwrite: bool) -> Result<()> {
    let (fs, from) = (&call.user.fs, &call.path);
    if from == to {
        fs.symlink_metadata(from).await?;
        bail!(Exists, "cannot rename {} to itself", to.display());
    }
    let renamed = if overwrite { fs.rename(from, to).await } else { fs.rename_noreplace(from, to).await };
    renamed.map_err(rename_error)?;
    sync(call, to).await
}

/// Keeps the library's message, which names both paths.
fn rename_error(error: fs::Error) -> Error {
    match error.errno() {
        libc::ENOENT => Kind::NotFound.because(error),
        libc::ENOTDIR | libc::EISDIR | libc::EINVAL => Kind::Refused.because(error),
        _ => error.into(),
    }
}

pub(super) async fn delete(call: &Call) -> Result<Response> {
    let (fs, path) = (call.user.fs.deleting(call.peer.addr, false), &call.path);
    let recursive = call.query.flag("recursive")? == Some(true);
    // As in HDFS, the root is neither deleted nor emptied.
    let file = found(fs.symlink_metadata(path).await)?.filter(|_| path.parent().is_some());
    let Some(file) = file else { return Ok(boolean(false)) };
    if file.is_dir() {
        snapshots::check_none_below(call, Ino(file.ino())).await?;
    }
    let removed = match (file.is_dir(), recursive) {
        (true, true) => fs.remove_dir_all(path).await,
        (true, false) => fs.remove_dir(path).await,
        (false, _) => fs.remove_file(path).await,
    };
    let is_removed = found(removed)?.is_some();
    sync(call, path).await?;
    Ok(boolean(is_removed))
}
