//! Private mount namespaces for tests. A namespace's copy of a mount keeps that filesystem, and its FUSE daemon, alive after
//! umount(8). A test that creates namespaces must therefore hold no other test's mounts.

use std::io;
use std::path::Path;

use anyhow::Context;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};

use crate::cluster::binaries;

/// Moves the calling thread into a new mount namespace, without the mounts that other tests have made below `base`.
///
/// # Errors
/// Without root.
pub fn enter_private_namespace(base: &Path) -> anyhow::Result<()> {
    // SAFETY: this flag affects neither memory nor the descriptor table.
    if unsafe { libc::unshare(libc::CLONE_NEWNS) } != 0 {
        return Err(io::Error::last_os_error()).context("cannot create a mount namespace; run as root");
    }
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    detach(|at| at.strip_prefix(base).is_ok_and(|rest| rest.to_string_lossy().starts_with("dfs")));
    Ok(())
}

/// Detaches the selected mounts from this thread's namespace.
pub fn detach(selected: impl Fn(&Path) -> bool) {
    let table = std::fs::read_to_string("/proc/thread-self/mounts").unwrap_or_default();
    for at in table.lines().rev().filter_map(|line| line.split(' ').nth(1)).map(Path::new) {
        if selected(at) && !binaries().starts_with(at) {
            // Its owner may have removed the mount point meanwhile.
            _ = unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        }
    }
}

/// Returns whether this machine runs at least that version of Linux.
#[must_use]
pub fn is_kernel_at_least(major: u32, minor: u32) -> bool {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok()).ge([major, minor])
}
