//! Mounts with mount(2), if the process has the privilege.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};

use super::block::BlockDevice;
use super::{FUSE_DEVICE, MountError, MountPoint, Tripwire};
use crate::config::Options;

/// Mounts with this process's privileges. Returns `None` if they do not suffice.
pub(crate) fn mount(
    point: &MountPoint,
    options: &Options,
    allow_other: bool,
) -> Result<Option<(OwnedFd, Option<Tripwire>)>, MountError> {
    let device = match File::options().read(true).write(true).open(FUSE_DEVICE) {
        Ok(device) => device,
        // The device may be restricted to root. fusermount3 opens it with its own privileges.
        Err(error) if error.raw_os_error() == Some(libc::EACCES) => return Ok(None),
        Err(error) => return Err(MountError::Device(error)),
    };
    let mut data = format!(
        "fd={},rootmode={:o},user_id={},group_id={}",
        device.as_raw_fd(),
        point.mode & libc::S_IFMT,
        rustix::process::getuid().as_raw(),
        rustix::process::getgid().as_raw(),
    );
    data.extend(options.default_permissions.then_some(",default_permissions"));
    data.extend(allow_other.then_some(",allow_other"));
    let contexts = options.context_options().collect::<Vec<_>>().join(",");
    if !contexts.is_empty() {
        data = format!("{data},{contexts}");
    }
    // No text here can hold a NUL: the sources are validated options and a path from the kernel.
    let refused = |error: std::io::Error| MountError::Refused(point.path.to_owned(), error);
    let data = CString::new(data).map_err(|error| refused(error.into()))?;
    // The kernel takes the part after the dot as the subtype.
    let mount = |kind: &str, source: &OsStr| {
        let kind = format!("{kind}.{}", options.subtype);
        rustix::mount::mount(source, &point.path, kind, options.flags.bits(), &*data)
    };
    let on_block_device = BlockDevice::create().and_then(|(block, tripwire)| {
        block.mount_as(&options.fs_name, |source| mount("fuseblk", source)).map(|()| tripwire)
    });
    let why = match on_block_device {
        Ok(tripwire) => return Ok(Some((device.into(), tripwire))),
        Err(why) => why,
    };
    match mount("fuse", &options.fs_name) {
        Ok(()) => {
            log::warn!(
                "cannot mount on a loop device: {why}; `sync` and `umount` will not wait for this mount"
            );
            Ok(Some((device.into(), None)))
        }
        Err(rustix::io::Errno::PERM) => Ok(None),
        Err(rustix::io::Errno::INVAL) if !contexts.is_empty() => Err(MountError::Context(contexts)),
        Err(error) => Err(refused(error.into())),
    }
}
