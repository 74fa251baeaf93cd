//! Sets the flags of a detached mount, and makes it private. A peer of the node's mount would pass a pod's own mounts on to it.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};

use crate::capability::legacy_flags;

/// Returns a detached bind mount of a directory.
pub(super) fn detach(dir: impl AsFd) -> Result<OwnedFd, Errno> {
    let clone =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    rustix::mount::open_tree(dir, "", clone)
}

/// Adds `MOUNT_ATTR_*` bits to a detached mount that has the bits `present`.
pub(super) fn restrict(tree: OwnedFd, present: u64, added: u64) -> Result<OwnedFd, Errno> {
    match set_attributes(&tree, added) {
        Ok(()) => Ok(tree),
        // The call came with Linux 5.12.
        Err(Errno::NOSYS) => {
            let thread = std::thread::Builder::new().spawn(move || remount(&tree, present | added));
            thread.map_err(|_| Errno::AGAIN)?.join().unwrap_or(Err(Errno::IO))
        }
        Err(errno) => Err(errno),
    }
}

fn set_attributes(tree: &OwnedFd, flags: u64) -> Result<(), Errno> {
    let sets_atime = flags & libc::MOUNT_ATTR_NOATIME != 0;
    let attributes = libc::mount_attr {
        attr_set: flags,
        attr_clr: if sets_atime { libc::MOUNT_ATTR__ATIME } else { 0 },
        propagation: libc::MS_PRIVATE,
        userns_fd: 0,
    };
    let (fd, at_flags, size) = (tree.as_raw_fd(), libc::AT_EMPTY_PATH, size_of_val(&attributes));
    // SAFETY: The descriptor is open, the path is a C string, and the size is that of `attributes`.
    checked(unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), at_flags, &raw const attributes, size)
    })
}

/// Remounts `tree` and returns a detached copy of it. mount(2) changes only attached mounts, so this thread attaches it in
/// a mount namespace of its own, which ends with the thread. No pod ever sees the mount without its flags.
fn remount(tree: &OwnedFd, flags: u64) -> Result<OwnedFd, Errno> {
    // SAFETY: the call takes a number, and leaves the table of descriptors shared.
    checked(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    // Paths start below a mount on the root directory, so it hides nothing.
    rustix::mount::move_mount(tree, "", CWD, "/", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    let path = format!("/proc/self/fd/{}", tree.as_raw_fd());
    rustix::mount::mount_change(&path, MountPropagationFlags::PRIVATE)?;
    rustix::mount::mount_remount(&path, MountFlags::BIND | legacy_flags(flags), "")?;
    // Before Linux 5.10, mount(2) ignores this flag.
    if flags & libc::MOUNT_ATTR_NOSYMFOLLOW != 0 && !shows_nosymfollow(tree) {
        return Err(Errno::OPNOTSUPP);
    }
    detach(tree)
}

fn shows_nosymfollow(tree: &OwnedFd) -> bool {
    let table = std::fs::read("/proc/thread-self/mountinfo").unwrap_or_default();
    let id = super::table::mount_id(tree).ok();
    dfs_daemon::mountinfo::parse(&table).any(|it| Some(it.id) == id && it.options.contains("nosymfollow"))
}

fn checked(result: libc::c_long) -> Result<(), Errno> {
    match result {
        0 => Ok(()),
        _ => Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}
