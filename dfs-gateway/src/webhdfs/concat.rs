//! CONCAT: appends files to a target, and deletes them.
//!
//! The target is replaced atomically by the joined file, and only then are the sources deleted. A failure therefore leaves
//! the old target with all sources, or the complete new one. Until its sources are gone, the new file has a receipt that
//! identifies them. A repeated request, such as Hadoop's after a failover, then deletes them without appending them again.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use axum::response::Response;
use dfs_client::fs::common::{READ, SEARCH, WRITE};
use dfs_client::fs::{Condition, File, Metadata, OpenOptions, PublishOptions};

use super::Call;
use super::error::{Error, Result, bail, error, found};
use super::names::{acknowledge, parent};
use super::query::invalid;
use crate::transfer::{ReceiveError, nanos, version};
use crate::{clock, secret};

const SOURCES_MAX: usize = 1024;
/// The extended attribute with the receipt: the stamps of the joined file and of each source.
const RECEIPT: &str = "user.dfs.concat";
const STAMP_LEN: usize = 16;
const STICKY: u32 = 0o1000;

/// Identifies the contents of a file under one name. The joined file's data version is not known in advance, and counts as 0.
fn stamp(path: &Path, (ino, len, version): (u64, u64, u32), modified: SystemTime) -> Vec<u8> {
    let text =
        format!("{} {ino} {len} {version} {}", hex::encode(path.as_os_str().as_bytes()), nanos(modified));
    secret::digest(&text).as_bytes()[..STAMP_LEN].to_vec()
}

fn stamp_of(path: &Path, file: &Metadata) -> Vec<u8> {
    stamp(path, version(file), file.modified())
}

pub(super) async fn concat(call: &Call) -> Result<Response> {
    let (fs, paths) = (&call.user.fs, call.query.sources()?);
    if paths.len() > SOURCES_MAX {
        return Err(invalid("sources", &format!("at most {SOURCES_MAX} paths")));
    }
    let target = OpenOptions::new().read(true).write(true).open(fs, &call.path).await?;
    let old = target.metadata().await?;
    let receipt = match unfinished(call, &target, &old, &paths).await? {
        Some(receipt) => receipt,
        None => join(call, &target, old, &paths).await?,
    };
    for (path, appended) in paths.iter().zip(receipt.chunks(STAMP_LEN).skip(1)) {
        delete(call, path, appended).await.map_err(|error| {
            let target = call.path.display();
            error.kind.because(format!("{target} is complete, but not all sources were deleted: {error}"))
        })?;
    }
    // A receipt that remains is harmless, since its sources are gone.
    drop(fs.remove_xattr(&call.path, RECEIPT).await);
    acknowledge(call).await
}

/// Returns the target's receipt if it shows that the remaining sources were appended already.
async fn unfinished(
    call: &Call,
    target: &File,
    old: &Metadata,
    paths: &[PathBuf],
) -> Result<Option<Vec<u8>>> {
    let is_current = |receipt: &Vec<u8>| {
        receipt.len() == (1 + paths.len()) * STAMP_LEN
            && receipt.starts_with(&stamp(&call.path, (old.ino(), old.len(), 0), old.modified()))
    };
    let Some(receipt) = target.xattr(RECEIPT).await?.filter(is_current) else { return Ok(None) };
    let mut is_any_left = false;
    for (path, appended) in paths.iter().zip(receipt.chunks(STAMP_LEN).skip(1)) {
        match found(call.user.fs.symlink_metadata(path).await)? {
            Some(source) if stamp_of(path, &source) != appended => return Ok(None),
            source => is_any_left |= source.is_some(),
        }
    }
    Ok(is_any_left.then_some(receipt))
}

/// Replaces the target with the joined file, and returns the receipt.
async fn join(call: &Call, target: &File, old: Metadata, paths: &[PathBuf]) -> Result<Vec<u8>> {
    let (fs, limit) = (&call.user.fs, call.service.gateway.config.max_file_size);
    let (mut sources, mut inodes, mut len) = (Vec::new(), HashSet::from([old.ino()]), old.len());
    for path in paths {
        let source = check_source(call, path).await?;
        if !inodes.insert(source.ino()) {
            let expected = format!("files other than the target, each once, not {}", path.display());
            return Err(invalid("sources", &expected));
        }
        len = len.saturating_add(source.len());
        sources.push((path, source));
    }
    if len > limit {
        return Err(ReceiveError::TooLarge(limit).into());
    }
    let joined = fs.create_atomic(&call.path, 0o600).await?;
    joined.check_space(len).await?;
    joined.copy_xattrs_from(target).await?;
    let mut offset = append(&joined, 0, target, &call.path, &old).await?;
    for (path, source) in &sources {
        offset = append(&joined, offset, &fs.open(path).await?, path, source).await?;
    }
    let modified = clock::now();
    let mut receipt = stamp(&call.path, (joined.metadata().await?.ino(), len, 0), modified);
    for (path, source) in &sources {
        let appended = stamp_of(path, source);
        if stamp_of(path, &fs.symlink_metadata(path).await?) != appended {
            return Err(changed(path));
        }
        receipt.extend(appended);
    }
    let xattr = Some((RECEIPT.to_owned(), receipt.clone()));
    let options = PublishOptions { condition: Condition::Unchanged(old), modified: Some(modified), xattr };
    match joined.publish(&options).await {
        Err(error) if error.errno() == libc::ESTALE => return Err(changed(&call.path)),
        published => published?,
    };
    joined.close().await?;
    Ok(receipt)
}

/// Checks that a source is a file that the user can read and delete.
async fn check_source(call: &Call, path: &Path) -> Result<Metadata> {
    let (fs, uid) = (&call.user.fs, call.user.account.uid);
    let source = fs.symlink_metadata(path).await?;
    if !source.is_file() {
        return Err(invalid("sources", &format!("regular files, not {}", path.display())));
    }
    fs.access(path, READ).await?;
    fs.access(parent(path), WRITE | SEARCH).await?;
    let dir = fs.metadata(parent(path)).await?;
    let is_protected = dir.mode() & STICKY != 0 && ![0, dir.uid(), source.uid()].contains(&uid);
    let is_immutable = fs.access(path, WRITE).await.is_err_and(|error| error.errno() == libc::EPERM);
    if is_protected || is_immutable {
        bail!(Denied, "cannot concatenate {}: it may not be deleted", path.display());
    }
    Ok(source)
}

/// Copies a whole file to `offset`, and returns the end.
async fn append(joined: &File, offset: u64, file: &File, path: &Path, expected: &Metadata) -> Result<u64> {
    let len = joined.copy_from(file, 0, offset, expected.len()).await?;
    if len != expected.len() || stamp_of(path, &file.metadata().await?) != stamp_of(path, expected) {
        return Err(changed(path));
    }
    Ok(offset + len)
}

/// Deletes a source, unless it has contents that the target lacks.
async fn delete(call: &Call, path: &Path, appended: &[u8]) -> Result<()> {
    let Some(source) = found(call.user.fs.symlink_metadata(path).await)? else { return Ok(()) };
    if stamp_of(path, &source) != appended {
        return Err(changed(path));
    }
    match call.user.fs.remove_file_if_unchanged(path, &source).await {
        Err(error) if error.errno() == libc::ESTALE => Err(changed(path)),
        removed => Ok(found(removed).map(drop)?),
    }
}

fn changed(path: &Path) -> Error {
    error!(Refused, "{} was changed during the concatenation", path.display())
}
