//! Creates and checks the cache's private directory, and keeps it on the disk that was meant.
//!
//! Write access to it is enough to forge cached data, because the checksums are not keyed. Read access bypasses all permissions.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dfs_daemon::encryption::Requirement;
use dfs_daemon::fstab;
use dfs_disk::real::RealDisk;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// This user's subdirectory of `cachedir`.
#[derive(Debug)]
pub(super) struct Directory {
    fd: OwnedFd,
    path: PathBuf,
    /// `path` with its symbolic links resolved when the directory was opened.
    resolved: PathBuf,
}

impl Directory {
    /// Returns a path that leads to this directory, whatever is renamed or mounted.
    fn pinned(&self) -> PathBuf {
        pinned(&self.fd)
    }

    pub(super) fn disk(&self) -> io::Result<RealDisk> {
        RealDisk::new(&self.pinned())
    }

    pub(super) fn mount_point(&self) -> Option<PathBuf> {
        self.resolved.ancestors().find(|dir| fstab::is_mount_point(dir)).map(Path::to_owned)
    }

    /// Returns whether its path now leads to another directory, or to none.
    pub(super) fn is_displaced(&self) -> bool {
        let identity = |path: &Path| path.metadata().map(|stat| (stat.dev(), stat.ino()));
        match (identity(&self.path), identity(&self.pinned())) {
            (Ok(named), Ok(own)) => named != own,
            (Err(error), _) | (_, Err(error)) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Deletes the files of a displaced directory if it lies under another mount, where nobody else could. Returns whether it does.
    pub(super) fn clear_if_covered(&self) -> bool {
        // The kernel reports another path after a deletion, a rename or an unmount.
        let is_covered = self.pinned().read_link().is_ok_and(|path| path == self.resolved);
        if is_covered && let Ok(files) = fs::read_dir(self.pinned()) {
            files.flatten().for_each(|file| _ = fs::remove_file(file.path()));
        }
        is_covered
    }
}

fn pinned(fd: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

/// Opens this user's subdirectory of `dir`. Creates both, but not the parent of `dir`, whose absence suggests an unmounted disk.
/// `mount_point` is where the cache's disk was last seen.
pub(super) fn open(dir: &Path, mount_point: Option<&Path>, encryption: Requirement) -> io::Result<Directory> {
    let unmounted = mount_point.filter(|at| !fstab::is_mount_point(at)).map(Path::to_owned);
    if let Some(at) = unmounted.or_else(|| fstab::missing_mount(&fs::read(fstab::PATH).ok()?, dir)) {
        return Err(io::Error::other(format!("its disk is not mounted at {}", at.display())));
    }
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
        let why = format!("{} must belong to user {uid} and have mode 0700; remove it", own.display());
        return Err(io::Error::other(why));
    }
    // The path may have been replaced since the check.
    check_is_local(&pinned(&fd))?;
    Ok(Directory { resolved: pinned(&fd).read_link()?, fd, path: own })
}

/// Fails for a path on a FUSE mount, which could be this one.
fn check_is_local(path: &Path) -> io::Result<()> {
    if rustix::fs::statfs(path)?.f_type == libc::FUSE_SUPER_MAGIC {
        return Err(io::Error::other("it is on a FUSE mount; choose a local disk"));
    }
    Ok(())
}
