//! Creates and checks the cache's private directory.
//!
//! Write access to it is enough to forge cached data, because the checksums are not keyed. Read access bypasses all permissions.

use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use dfs_daemon::encryption::Requirement;
use dfs_disk::real::RealDisk;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Opens this user's subdirectory of `dir`. Creates both, but not the parent of `dir`, whose absence suggests an unmounted disk.
pub(super) fn open(dir: &Path, encryption: Requirement) -> io::Result<RealDisk> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let uid = rustix::process::geteuid().as_raw();
    let own = dir.join(format!("dfs-cache-{uid}"));
    encryption.check(&own).map_err(io::Error::other)?;
    for path in [dir, &own].into_iter().filter(|path| !path.exists()) {
        let parent = path.parent().unwrap_or(path);
        if !parent.exists() {
            return Err(io::Error::other(format!("{} does not exist", parent.display())));
        }
        check_is_local(parent)?;
        match rustix::fs::mkdir(path, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    let fd = rustix::fs::open(&own, flags | OFlags::NOFOLLOW, Mode::empty())?;
    let stat = rustix::fs::fstat(&fd)?;
    if stat.st_uid != uid || stat.st_mode & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "{} must belong to user {uid} and have mode 0700; remove it",
            own.display()
        )));
    }
    // The path may have been replaced since the check.
    let checked = format!("/proc/self/fd/{}", fd.as_raw_fd());
    check_is_local(Path::new(&checked))?;
    RealDisk::new(Path::new(&checked))
}

/// Fails for a path on a FUSE mount, which could be this one.
fn check_is_local(path: &Path) -> io::Result<()> {
    if rustix::fs::statfs(path)?.f_type == libc::FUSE_SUPER_MAGIC {
        return Err(io::Error::other("it is on a FUSE mount; choose a local disk"));
    }
    Ok(())
}
