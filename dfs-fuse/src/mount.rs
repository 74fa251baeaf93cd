//! Checks the mount point, and creates, tunes and removes the mount.
//!
//! fuser's own mount code is not used. It loses the subtype as root, and lets a comma in the source name inject
//! options. At exit it also unmounts the path even if another mount has replaced this one. fuser gets the opened
//! `/dev/fuse` instead, and takes no part in unmounting. This module never touches a path inside the mount, which would
//! wait for the daemon itself.

mod block;
mod direct;
mod helper;
mod submounts;
mod live_flags;
mod point;
mod table;
mod tripwire;
mod utab;

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub(crate) use helper::unmount as unmount_as_user;
pub(crate) use live_flags::LiveFlags;
pub(crate) use point::{MountPoint, resolve_parent};
pub(crate) use submounts::Submounts;
pub(crate) use table::{Device, is_automounted};
pub(crate) use tripwire::Tripwire;

use crate::config::{Flags, Options};

/// The device that carries the requests.
const FUSE_DEVICE: &str = "/dev/fuse";

/// Read-ahead after mounting, in KiB. It equals the largest request, so a sequential reader sends full requests, which
/// the kernel's default of 128 KiB would split in eight. A larger value makes page faults on mapped files read unneeded
/// data, and the client does its own read-ahead.
const READ_AHEAD_KIB: u32 = 1024;

/// A failure to mount. Each message is one line with advice.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    #[error("{FUSE_DEVICE} is missing: load the kernel's FUSE module with 'modprobe fuse'")]
    NoDevice,
    #[error("cannot open {FUSE_DEVICE}: {0}")]
    Device(io::Error),
    #[error("{}: no such directory; create it with 'mkdir -p {}'", .0.display(), .0.display())]
    Missing(PathBuf),
    #[error("{}: the mount point is not a directory", .0.display())]
    NotDir(PathBuf),
    #[error("{}: already mounted; unmount it first or choose another directory", .0.display())]
    Busy(PathBuf),
    #[error("{}: stale mount of a client that has exited; remove it with 'umount -l {}' (or 'fusermount3 -uz'), or use dfs-fuse --replace-dead", .0.display(), .0.display())]
    Dead(PathBuf),
    #[error("{}: the stale mount was unmounted before it could be replaced; mount again if needed", .0.display())]
    Unmounted(PathBuf),
    #[error("{}: the mount point is not empty; choose an empty directory or use -o nonempty", .0.display())]
    NotEmpty(PathBuf),
    #[error("{path}: {1}", path = .0.display())]
    Point(PathBuf, io::Error),
    #[error("the kernel refused to mount on {path}: {1}", path = .0.display())]
    Refused(PathBuf, io::Error),
    #[error("unprivileged mounts need fusermount3; install fuse3 or mount as root")]
    NoHelper,
    #[error("fusermount3: {0}")]
    Helper(String),
    #[error("{} is mounted but not in /proc/self/mountinfo", .0.display())]
    Vanished(PathBuf),
    #[error("cannot enter the mount namespace {path}: {1}", path = .0.display())]
    Namespace(PathBuf, io::Error),
    #[error("the kernel rejected {0}; check that SELinux is enabled and that its policy has this label")]
    Context(String),
    #[error(
        "cannot read /proc/self/mountinfo: {0}; the mount namespace needs a /proc that shows this process"
    )]
    NoTable(io::Error),
}

/// Fails early if the machine has no FUSE device.
pub(crate) fn check_device() -> Result<(), MountError> {
    if Path::new(FUSE_DEVICE).exists() { Ok(()) } else { Err(MountError::NoDevice) }
}

/// Returns whether the topmost mount at `path` has the type and the source that these options would give it.
pub(crate) fn exists(path: &Path, options: &Options) -> bool {
    let top = std::fs::read(table::PATH).ok().and_then(|all| table::find(&all, path));
    top.is_some_and(|top| {
        top.fs_type.split_once('.').is_some_and(|(_, subtype)| subtype == options.subtype)
            && block::may_show(&options.fs_name, OsStr::from_bytes(&top.source_bytes))
    })
}

/// Keeps root's other clients from mounting until the result is dropped. The kernel would let two cover each other.
pub(crate) fn exclude_others() -> Option<File> {
    let file = File::options().append(true).create(true).mode(0o600).open("/run/dfs-mount.lock");
    file.ok().filter(|file| file.lock().is_ok())
}

/// Enters the mount namespace that a process ID or a file names. Must precede the first thread.
pub(crate) fn enter_namespace(name: &Path) -> Result<(), MountError> {
    let pid = name.to_str().and_then(|text| text.parse::<u32>().ok());
    let path = pid.map_or_else(|| name.to_owned(), |pid| format!("/proc/{pid}/ns/mnt").into());
    let file = File::open(&path).map_err(|error| MountError::Namespace(path.clone(), error))?;
    // SAFETY: the descriptor is open, and the call affects no memory.
    let entered = crate::checked(unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNS) });
    entered.map(drop).map_err(|error| MountError::Namespace(path, error))
}

/// A mount that was made by this process or a predecessor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// A path is serialized only if it is UTF-8.
    path: OsString,
    pub(crate) device: Device,
    /// Whether fusermount3 created the mount, and must therefore unmount it.
    through_helper: bool,
    /// The kernel's flags before any remount.
    pub(crate) initial_flags: Option<Flags>,
}

/// How to unmount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UnmountMode {
    /// Fails while the mount is in use.
    Gentle,
    /// Detaches the mount at once. Processes keep their open files.
    Lazy,
    /// Also aborts the connection, so it waits for no reply.
    Forced,
}

impl Mount {
    /// Mounts, and returns the device that delivers the kernel's requests. No thread serves them yet.
    pub(crate) fn new(
        point: MountPoint,
        options: &Options,
        allow_other: bool,
    ) -> Result<(Mount, OwnedFd, Option<Tripwire>), MountError> {
        clear_dead(&point)?;
        let ((fd, tripwire), through_helper) = match direct::mount(&point, options, allow_other)? {
            Some(fds) => (fds, false),
            None => ((helper::mount(&point, options, allow_other)?, None), true),
        };
        let device = Device::at(&point.path).ok_or_else(|| MountError::Vanished(point.path.to_owned()))?;
        let initial_flags = device.flags(&point.path);
        if !through_helper {
            utab::add(&point.path);
        }
        Ok((Mount { path: point.path.into(), device, through_helper, initial_flags }, fd, tripwire))
    }

    pub(crate) fn path(&self) -> &Path {
        Path::new(&self.path)
    }

    /// Sets the read-ahead, which needs root.
    pub(crate) fn tune(&self) {
        let suffix = if self.device.is_block_device() { "-fuseblk" } else { "" };
        let path = format!("/sys/class/bdi/{}{suffix}/read_ahead_kb", self.device);
        if let Err(error) = write_setting(Path::new(&path), &READ_AHEAD_KIB.to_string()) {
            log::debug!("cannot set read-ahead in {path}: {error}; using the kernel's default");
        }
    }

    /// Unmounts, if the mount is still there and nothing was mounted over it.
    pub(crate) fn unmount(&self, mode: UnmountMode) -> io::Result<()> {
        if table::top_at(self.path())? != Some(self.device) {
            log::debug!("{} is already unmounted", self.path().display());
            return Ok(());
        }
        if self.through_helper {
            return helper::unmount(self.path(), mode);
        }
        unmount(self.path(), mode)
    }

    /// Returns whether this mount is still the visible one at its path.
    pub(crate) fn is_visible(&self) -> bool {
        Device::at(self.path()) == Some(self.device)
    }

    /// Returns whether the mount is still in the tree although its connection was aborted.
    pub(crate) fn is_dead(&self) -> bool {
        self.is_visible() && point::dead_at(self.path()) == Some(self.device)
    }

    /// Makes the kernel fail all pending and future requests. This is the last resort, after which no thread of an
    /// application or of this process hangs in the mount.
    pub(crate) fn abort(&self) {
        let path = self.device.control_dir().join("abort");
        if let Err(error) = write_setting(&path, "1") {
            log::debug!("cannot abort the FUSE connection through {}: {error}", path.display());
        }
    }
}

/// Detaches the stale mount that `point` is to replace, if there is one.
pub(crate) fn clear_dead(point: &MountPoint) -> Result<(), MountError> {
    let Some(device) = point.dead()? else { return Ok(()) };
    log::warn!(mount:% = point.path.display(); "detaching the stale mount");
    let detached = unmount(&point.path, UnmountMode::Lazy).or_else(|error| match error.raw_os_error() {
        Some(libc::EPERM) => helper::unmount(&point.path, UnmountMode::Lazy),
        _ => Err(error),
    });
    detached.map_err(|error| MountError::Refused(point.path.to_owned(), error))?;
    log::debug!("detached device {device}");
    Ok(())
}

fn unmount(path: &Path, mode: UnmountMode) -> io::Result<()> {
    let flags = match mode {
        UnmountMode::Gentle => rustix::mount::UnmountFlags::empty(),
        UnmountMode::Lazy => rustix::mount::UnmountFlags::DETACH,
        UnmountMode::Forced => rustix::mount::UnmountFlags::DETACH | rustix::mount::UnmountFlags::FORCE,
    };
    dfs_daemon::mount_point::unmount(path, flags)
}

pub(crate) fn write_setting(path: &Path, value: &str) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.write_all(value.as_bytes())
}
