//! Tells the bare mount point of a missing disk from a new, empty disk.
//!
//! A directory belongs on a mount if `/etc/fstab` says so, or if it was on one at an earlier start. The latter is recorded
//! outside the disks, in one file per directory that holds the mount point.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use dfs_auth::{paths, secret_file};

use dfs_daemon::fstab;
use dfs_proto::checksum::crc32c;

use super::StartError;
use crate::store::LABEL;

/// A mount point further above a disk's directory is the machine's own, such as `/home`.
const LEVELS: usize = 2;

fn record_of(disk: &Path) -> PathBuf {
    let path: PathBuf = std::path::absolute(disk).unwrap_or_default().components().collect();
    paths::chunk_server_state().join(format!("mount-{:08x}", crc32c(path.as_os_str().as_bytes()).0))
}

/// Fails if the directory has no label and its filesystem is missing.
pub(super) fn check(disk: &Path) -> Result<(), StartError> {
    if disk.join(LABEL).exists() {
        return Ok(());
    }
    let not_mounted = |at, evidence| Err(StartError::NotMounted { path: disk.to_owned(), at, evidence });
    if let Some(at) = fstab::missing_mount(&std::fs::read(fstab::PATH).unwrap_or_default(), disk) {
        return not_mounted(at, format!("its line in {}", fstab::PATH));
    }
    let record = record_of(disk);
    let recorded = std::fs::read(&record).ok().map(|bytes| PathBuf::from(OsString::from_vec(bytes)));
    let spellings = [std::path::absolute(disk).ok(), disk.canonicalize().ok()];
    // Another path may have the same checksum.
    match recorded.filter(|at| spellings.iter().flatten().any(|path| path.starts_with(at))) {
        Some(at) if !fstab::is_mount_point(&at) => not_mounted(at, record.display().to_string()),
        Some(_) | None => Ok(()),
    }
}

/// Records the mount point of a disk that is in service.
pub(super) fn remember(disk: &Path) {
    let Ok(path) = disk.canonicalize() else { return };
    let Some(at) =
        path.ancestors().take(LEVELS).find(|dir| dir.parent().is_some() && fstab::is_mount_point(dir))
    else {
        return;
    };
    let (record, bytes) = (record_of(disk), at.as_os_str().as_bytes());
    if std::fs::read(&record).ok().as_deref() != Some(bytes)
        && let Err(error) = secret_file::write(&record, bytes)
    {
        log::warn!(
            disk:% = disk.display();
            "cannot record its mount point in {}: {error}; list the disk in {}", record.display(), fstab::PATH
        );
    }
}

/// Returns whether the directory looks like a mount point without its disk.
pub(super) fn is_bare(disk: &Path) -> bool {
    !fstab::is_mount_point(disk) && std::fs::read_dir(disk).is_ok_and(|mut entries| entries.next().is_none())
}
