//! Checks whether a directory can be a mount point.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Device, MountError, table};

/// A validated mount point. Its path is absolute and has no symlinks.
#[derive(Debug)]
pub(crate) struct MountPoint {
    pub(crate) path: PathBuf,
    /// The directory's mode, which the kernel needs as the initial mode of the root.
    pub(super) mode: u32,
    /// A stale mount whose daemon is gone, to be detached first.
    dead: Option<Device>,
}

impl MountPoint {
    /// Checks `path`.
    pub(crate) fn check(path: &Path, non_empty_allowed: bool) -> Result<MountPoint, MountError> {
        // canonicalize enters the directory, and fails with ENOTCONN on a stale mount.
        let path = path.canonicalize().map_err(|error| refusal(path, error))?;
        let meta = std::fs::metadata(&path).map_err(|error| refusal(&path, error))?;
        if !meta.is_dir() {
            return Err(MountError::NotDir(path));
        }
        if table::top_at(&path).map_err(MountError::NoTable)?.is_some() {
            return Err(MountError::Busy(path));
        }
        let mut entries = std::fs::read_dir(&path).map_err(|error| refusal(&path, error))?;
        if !non_empty_allowed && entries.next().is_some() {
            return Err(MountError::NotEmpty(path));
        }
        Ok(MountPoint { path, mode: meta.mode(), dead: None })
    }

    /// Like [`MountPoint::check`], but accepts a stale mount, which will be replaced. If `left` is set, that very mount
    /// must still be there: a user that has unmounted it wants no new one.
    pub(crate) fn check_or_replace(
        path: &Path,
        non_empty_allowed: bool,
        left: Option<Device>,
    ) -> Result<MountPoint, MountError> {
        let resolve = |path: PathBuf| {
            if path.file_name().is_none() || path.is_symlink() {
                path.canonicalize()
            } else {
                resolve_parent(&path)
            }
        };
        let target = std::path::absolute(path).and_then(resolve).map_err(|error| refusal(path, error))?;
        match dead_at(&target) {
            dead if left.is_some() && dead != left => Err(MountError::Unmounted(target)),
            Some(device) => Ok(MountPoint { path: target, mode: libc::S_IFDIR, dead: Some(device) }),
            None => MountPoint::check(path, non_empty_allowed),
        }
    }

    /// Returns the stale mount to detach before mounting.
    ///
    /// # Errors
    /// If it is no longer there, because a user that has unmounted it wants no new one.
    pub(crate) fn dead(&self) -> Result<Option<Device>, MountError> {
        match self.dead {
            Some(device) if dead_at(&self.path) != Some(device) => {
                Err(MountError::Unmounted(self.path.clone()))
            }
            dead => Ok(dead),
        }
    }
}

/// Resolves the symlinks before the last name of a path, without accessing the entry that it names.
pub(crate) fn resolve_parent(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(parent.canonicalize()?.join(name))
}

/// Returns the mount at `target` if its daemon is gone.
pub(super) fn dead_at(target: &Path) -> Option<Device> {
    // The kernel still serves the cached attributes of a stale mount's root. Only a call that needs the daemon fails.
    Device::at(target).filter(|_| std::fs::read_dir(target).is_err_and(|error| is_dead(&error)))
}

/// Returns whether the error means that the daemon is gone, during the call or before it.
fn is_dead(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED))
}

fn refusal(path: &Path, error: io::Error) -> MountError {
    let path = path.to_owned();
    match error.raw_os_error() {
        Some(libc::ENOENT) => MountError::Missing(path),
        Some(libc::ENOTDIR) => MountError::NotDir(path),
        Some(libc::ENOTCONN) => MountError::Dead(path),
        Some(_) | None => MountError::Point(path, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unusable_mount_point_has_its_own_error() {
        let dir = std::env::temp_dir().join(format!("dfs-fuse-point-{}", std::process::id()));
        let inner = dir.join("inner");
        std::fs::create_dir_all(&inner).unwrap();
        let file = dir.join("file");
        std::fs::File::create(&file).unwrap();

        assert!(matches!(MountPoint::check(&dir.join("none"), false), Err(MountError::Missing(_))));
        assert!(matches!(MountPoint::check(&file, false), Err(MountError::NotDir(_))));
        assert!(matches!(MountPoint::check(&dir, false), Err(MountError::NotEmpty(_))));
        assert!(matches!(MountPoint::check(Path::new("/proc"), true), Err(MountError::Busy(_))));
        assert!(MountPoint::check(&dir, true).is_ok());
        assert!(MountPoint::check(&inner, false).is_ok());
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
