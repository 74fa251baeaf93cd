//! Creates and removes the mount points of pods. It follows no symlink at a target, and removes no file.

use std::ffi::OsString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, UnmountFlags};
use tonic::{Result, Status};

use super::health;
use super::source::Source;
use super::table::{HANDLE, Mount, failed, mount_id};
use crate::capability::Access;

/// The most stacked mounts that one call removes from a target.
const STACKED_MAX: usize = 16;

/// What publishing must do at a target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    Keep,
    Mount,
    /// The target has a bind mount of an earlier dfs mount, which is dead.
    Replace,
}

pub(super) struct Target {
    parent: OwnedFd,
    name: OsString,
}

impl Target {
    /// Returns `None` if the parent does not exist.
    pub(super) fn open(path: &Path) -> Result<Option<Target>> {
        let (parent, name) = path.parent().zip(path.file_name()).expect("a valid target is not the root");
        match rustix::fs::open(parent, HANDLE, Mode::empty()) {
            Ok(parent) => Ok(Some(Target { parent, name: name.to_owned() })),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(errno) => Err(failed("open the target's parent", errno)),
        }
    }

    fn handle(&self) -> Result<Option<OwnedFd>> {
        match rustix::fs::openat(&self.parent, &self.name, HANDLE | OFlags::NOFOLLOW, Mode::empty()) {
            Ok(fd) => Ok(Some(fd)),
            Err(Errno::NOENT) => Ok(None),
            Err(Errno::NOTDIR | Errno::LOOP) => {
                Err(Status::invalid_argument("the target is not a directory"))
            }
            Err(errno) => Err(failed("open the target", errno)),
        }
    }

    /// Returns the topmost mount at the target.
    pub(super) fn mounted(&self) -> Result<Option<Mount>> {
        match self.handle()? {
            Some(fd) if mount_id(&fd)? != mount_id(&self.parent)? => Mount::of(fd).map(Some),
            _ => Ok(None),
        }
    }

    /// Decides how to publish `source`. This blocks while the target has a hung mount of something else.
    pub(super) fn plan(&self, source: &Source, access: Access) -> Result<Plan> {
        match self.mounted()? {
            None => Ok(Plan::Mount),
            Some(mount) if source.is_bound_as(&mount, access)? => Ok(Plan::Keep),
            Some(mount) if mount.entry.is_dfs() && health::is_dead(&mount.fd) => Ok(Plan::Replace),
            Some(_) => {
                Err(Status::already_exists("the target has another mount, or this one with other options"))
            }
        }
    }

    pub(super) fn publish(&self, plan: Plan, source: &Source, access: Access) -> Result<()> {
        if plan == Plan::Keep {
            return Ok(());
        }
        if access.is_exclusive
            && let Some(other) = source.find_target()?
        {
            let why = format!("its access mode allows one pod, and it is published at {}", other.display());
            return Err(Status::failed_precondition(why));
        }
        let tree = source.bind(access)?;
        if plan == Plan::Replace {
            self.unmount()?;
        }
        match rustix::fs::mkdirat(&self.parent, &self.name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(failed("create the target", errno)),
        }
        let point =
            self.handle()?.ok_or_else(|| Status::aborted("the target was removed meanwhile; try again"))?;
        let by_descriptor = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        rustix::mount::move_mount(tree, "", point, "", by_descriptor)
            .map_err(|it| failed("mount the target", it))
    }

    pub(super) fn unpublish(&self) -> Result<()> {
        self.unmount()?;
        match rustix::fs::unlinkat(&self.parent, &self.name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(Errno::NOTEMPTY) => Err(Status::failed_precondition(
                "the target holds files on the node's own disk; move them away",
            )),
            Err(errno) => Err(failed("remove the target", errno)),
        }
    }

    /// Removes the target's dfs mounts. It detaches them, because an abandoned probe can keep a hung one busy.
    fn unmount(&self) -> Result<()> {
        let path = Path::new("/proc/self/fd").join(self.parent.as_raw_fd().to_string()).join(&self.name);
        for _ in 0..STACKED_MAX {
            let Some(mount) = self.mounted()? else { return Ok(()) };
            if !mount.entry.is_dfs() {
                let why = format!("the target has a mount of type {}; unmount it", mount.entry.fs_type);
                return Err(Status::failed_precondition(why));
            }
            let unmounted = dfs_daemon::mount_point::unmount(&path, UnmountFlags::DETACH);
            let errno = |error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
            unmounted.map_err(|error| failed("unmount the target", errno(error)))?;
        }
        Err(Status::aborted("the target has further mounts; try again"))
    }
}
