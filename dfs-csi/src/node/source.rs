//! Opens a volume's directory in the node's dfs mount, and makes a detached bind mount of it.
//!
//! Every check applies to a descriptor, so a pod that swaps a directory for a symlink cannot redirect the mount.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, ResolveFlags, StatxFlags};
use rustix::io::Errno;
use tonic::{Result, Status};

use super::health::{self, unhealthy};
use super::restrict::{detach, restrict};
use super::table::{self, HANDLE, Mount, failed};
use crate::capability::{Access, flags_of};

/// A directory of a dfs mount that has just responded.
pub(super) struct Source {
    dir: OwnedFd,
    pub(super) mount: Mount,
    /// Its path from the root of its filesystem, as in the mount table.
    pub(super) root: PathBuf,
}

impl Source {
    /// Opens `path` below `mount`. This blocks while the mount hangs.
    pub(super) fn open(mount: &Path, path: &Path) -> Result<Source> {
        let not_mounted = || {
            Status::unavailable(format!("{} is not a dfs mount; check this node's mounter", mount.display()))
        };
        let mount = match rustix::fs::open(mount, HANDLE, Mode::empty()) {
            Err(Errno::NOENT | Errno::NOTDIR) => return Err(not_mounted()),
            opened => Mount::of(opened.map_err(unhealthy)?)?,
        };
        if !mount.entry.is_dfs() {
            return Err(not_mounted());
        }
        let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let opened =
            rustix::fs::openat2(&mount.fd, Path::new(".").join(path), HANDLE, Mode::empty(), confined);
        let invalid = |why: &str| Status::invalid_argument(format!("the path {} {why}", path.display()));
        let dir = opened.map_err(|errno| match errno {
            Errno::NOENT | Errno::NOTDIR => {
                Status::not_found(format!("the export has no directory {}", path.display()))
            }
            Errno::LOOP => invalid("contains a symlink"),
            Errno::XDEV => invalid("leads to another mount"),
            Errno::NAMETOOLONG => invalid("is too long"),
            Errno::NOSYS => failed("open the volume", errno),
            _ => unhealthy(errno),
        })?;
        health::usage(&dir)?;
        Ok(Source { dir, root: Path::new(&mount.entry.root).join(path), mount })
    }

    /// Returns whether `other` is a mount of this directory, with the flags that [`Source::bind`] would give it.
    pub(super) fn is_bound_as(&self, other: &Mount, access: Access) -> Result<bool> {
        let inode = |dir: &OwnedFd| {
            let found =
                rustix::fs::statx(dir, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
            found.map(|found| found.stx_ino)
        };
        Ok(other.entry.device == self.mount.entry.device
            && flags_of(&other.entry.options) == flags_of(&self.mount.entry.options) | access.flags
            && inode(&other.fd) == Ok(inode(&self.dir).map_err(unhealthy)?))
    }

    /// Returns a path at which this directory is published.
    pub(super) fn find_target(&self) -> Result<Option<PathBuf>> {
        let own = &self.mount.entry;
        let mut binds =
            table::entries()?.into_iter().filter(|it| it.device == own.device && it.root != own.root);
        Ok(binds.find(|entry| Path::new(&entry.root) == self.root).map(|entry| entry.at.into()))
    }

    /// Returns a detached bind mount. It has its flags before it is attached, because a later change would not
    /// propagate from the plugin's mount namespace to the kubelet's.
    pub(super) fn bind(&self, access: Access) -> Result<OwnedFd> {
        let tree = detach(&self.dir).map_err(|it| failed("create a bind mount", it))?;
        restrict(tree, flags_of(&self.mount.entry.options), access.flags)
            .map_err(|it| failed("set the mount options", it))
    }
}
