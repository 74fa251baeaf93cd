//! Finds the mount of a descriptor. It reads only `/proc`, so it works for dead and hung mounts.

use std::os::fd::{AsRawFd, OwnedFd};

use dfs_daemon::mountinfo::{self, Entry};
use rustix::fs::OFlags;
use tonic::{Result, Status};

/// Opens a directory without a request to its filesystem.
pub(super) const HANDLE: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A directory, and the mount that it is on.
pub(super) struct Mount {
    pub(super) fd: OwnedFd,
    pub(super) entry: Entry,
}

impl Mount {
    pub(super) fn of(fd: OwnedFd) -> Result<Mount> {
        let id = mount_id(&fd)?;
        let entry = entries()?.into_iter().find(|entry| entry.id == id);
        let entry = entry.ok_or_else(|| Status::aborted("a mount was removed meanwhile; try again"))?;
        Ok(Mount { fd, entry })
    }
}

pub(super) fn entries() -> Result<Vec<Entry>> {
    Ok(mountinfo::parse(&read(mountinfo::PATH)?).collect())
}

pub(super) fn mount_id(fd: &OwnedFd) -> Result<u32> {
    let path = format!("/proc/self/fdinfo/{}", fd.as_raw_fd());
    let info = read(&path)?;
    let id =
        String::from_utf8_lossy(&info).lines().find_map(|it| it.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| Status::internal(format!("{path} has no mount ID")))
}

fn read(path: &str) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(|error| Status::internal(format!("cannot read {path}: {error}")))
}

/// Explains the failure of a system call that changes or inspects the node itself.
pub(super) fn failed(action: &str, errno: rustix::io::Errno) -> Status {
    let advice = match errno {
        rustix::io::Errno::NOSYS => "; the driver needs Linux 5.10 or later",
        rustix::io::Errno::PERM => "; the node plugin must be privileged",
        _ => "",
    };
    Status::internal(format!("cannot {action}: {errno}{advice}"))
}
