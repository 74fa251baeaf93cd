//! Finds the block devices under a filesystem.
//!
//! It needs only sysfs and the path itself, because the packaged services have no privileges and see no device in `/dev`.

use std::fs::File;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

/// Returns the sysfs directories of the devices that hold `path`, or of `path` itself if it is a block device. For a partition,
/// that is the directory of its whole disk, which has `queue` and `slaves`.
///
/// The list is empty if the devices are unknown, as for tmpfs, overlayfs, NFS and ZFS. The call can block on a hung disk.
#[must_use]
pub fn of(path: &Path) -> Vec<PathBuf> {
    let Ok(meta) = std::fs::metadata(path) else { return Vec::new() };
    let device = if meta.file_type().is_block_device() { meta.rdev() } else { meta.dev() };
    // Major 0 is that of filesystems without a device of their own, which includes btrfs.
    let found = if major(device) == 0 {
        btrfs_members(if meta.is_dir() { path } else { path.parent().unwrap_or(path) })
    } else {
        whole_disk(format!("/sys/dev/block/{}:{}", major(device), minor(device)).as_ref())
            .map(|dir| vec![dir])
    };
    found.unwrap_or_default()
}

/// Returns the devices from which an LVM, md or other virtual device is built, or `None` if sysfs does not list them.
pub(crate) fn below(device: &Path) -> Option<Vec<PathBuf>> {
    linked_in(&device.join("slaves"))
}

fn btrfs_members(dir: &Path) -> Option<Vec<PathBuf>> {
    if rustix::fs::statfs(dir).ok()?.f_type != libc::BTRFS_SUPER_MAGIC {
        return None;
    }
    linked_in(&dfs_disk::real::btrfs_sysfs_dir(File::open(dir).ok()?)?.join("devices"))
}

fn linked_in(dir: &Path) -> Option<Vec<PathBuf>> {
    std::fs::read_dir(dir).ok()?.map(|link| whole_disk(&link.ok()?.path())).collect()
}

fn whole_disk(link: &Path) -> Option<PathBuf> {
    let mut dir = link.canonicalize().ok()?;
    if dir.join("partition").exists() {
        dir.pop();
    }
    Some(dir)
}
