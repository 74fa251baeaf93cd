//! The block device of a `fuseblk` mount: a loop device that holds no data, and goes away with the mount.
//!
//! The kernel lets sync(2) and an unmount wait only for a FUSE filesystem that has one. `docs/design/sync.md` explains how.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use linux_raw_sys::loop_device::{LO_FLAGS_AUTOCLEAR, LOOP_CONFIGURE, LOOP_CTL_GET_FREE, loop_config};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use super::tripwire::Tripwire;
use crate::checked;

/// The size of the device.
pub(super) const BYTES: u64 = 4096;
/// Another process can take a free device first.
const ATTEMPTS: u32 = 64;
/// The device's node in the private directory, and the source of a mount whose own cannot be a path.
const NODE: &str = "dfs";

/// A configured loop device.
pub(super) struct BlockDevice {
    /// A detached tmpfs for device nodes. A container's `/dev` lacks those of new devices.
    nodes: OwnedFd,
    number: rustix::fs::Dev,
    /// The device exists as long as this or a mount has it open.
    file: File,
}

/// Returns a mount of a new filesystem that is attached nowhere.
pub(super) fn detached(fs_type: &str, options: &[(&str, String)]) -> io::Result<OwnedFd> {
    let context = rustix::mount::fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC)?;
    options.iter().try_for_each(|(key, value)| rustix::mount::fsconfig_set_string(&context, *key, value))?;
    rustix::mount::fsconfig_create(&context)?;
    Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

impl BlockDevice {
    /// Creates a device, with a tripwire if the kernel sends no SYNCFS.
    pub(super) fn create() -> io::Result<(BlockDevice, Option<Tripwire>)> {
        if Tripwire::is_needed() {
            let (backing, arm) = Tripwire::create()?;
            let device = BlockDevice::on(backing.as_fd())?;
            let tripwire = arm(device.file.try_clone()?)?;
            return Ok((device, Some(tripwire)));
        }
        let backing = File::from(rustix::fs::memfd_create("dfs", rustix::fs::MemfdFlags::CLOEXEC)?);
        backing.set_len(BYTES)?;
        let device = BlockDevice::on(backing.as_fd())?;
        // Some kernels refuse to mount a device that is open for writing.
        let file = File::open(format!("/proc/self/fd/{}", device.file.as_raw_fd()))?;
        Ok((BlockDevice { file, ..device }, None))
    }

    fn on(backing: BorrowedFd<'_>) -> io::Result<BlockDevice> {
        let (control, nodes) = (File::open("/dev/loop-control")?, detached("tmpfs", &[])?);
        // SAFETY: the structure consists of integers.
        let mut config: loop_config = unsafe { std::mem::zeroed() };
        (config.fd, config.info.lo_flags) = (backing.as_raw_fd().cast_unsigned(), LO_FLAGS_AUTOCLEAR as u32);
        config.info.lo_file_name[..NODE.len()].copy_from_slice(NODE.as_bytes());
        for _ in 0..ATTEMPTS {
            // SAFETY: the request has no argument.
            let index = checked(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE.into()) })?;
            let number = number_of(index)?;
            make_node(&nodes, Path::new(NODE), number)?;
            let flags = OFlags::RDWR | OFlags::CLOEXEC;
            let opened = rustix::fs::openat(&nodes, NODE, flags, Mode::empty()).map_err(io::Error::from);
            rustix::fs::unlinkat(&nodes, NODE, rustix::fs::AtFlags::empty())?;
            let configured = opened.and_then(|file| {
                // SAFETY: the kernel only reads the structure.
                checked(unsafe { libc::ioctl(file.as_raw_fd(), LOOP_CONFIGURE.into(), &raw const config) })?;
                Ok(File::from(file))
            });
            match configured {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
                file => return Ok(BlockDevice { nodes, number, file: file? }),
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// Calls `mount` with a path of the device that is spelled like `source`, because the mount table shows that path.
    pub(super) fn mount_as(
        &self,
        source: &OsStr,
        mount: impl FnOnce(&OsStr) -> rustix::io::Result<()> + Send,
    ) -> io::Result<()> {
        let mut path = relative(source);
        if make_node(&self.nodes, &path, self.number).is_err() {
            path = NODE.into();
            make_node(&self.nodes, &path, self.number)?;
        }
        let in_nodes = || {
            // SAFETY: the thread gets a working directory of its own, which no other code uses.
            checked(unsafe { libc::unshare(libc::CLONE_FS) })?;
            rustix::process::fchdir(&self.nodes)?;
            Ok(mount(path.as_os_str())?)
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, in_nodes)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

/// Reads a loop device's number from sysfs. The minor number differs from the index if loop devices may have partitions.
fn number_of(index: libc::c_int) -> io::Result<rustix::fs::Dev> {
    let text = std::fs::read_to_string(format!("/sys/block/loop{index}/dev"))?;
    let numbers =
        text.trim().split_once(':').and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
    numbers.map(|(major, minor)| rustix::fs::makedev(major, minor)).ok_or(io::ErrorKind::InvalidData.into())
}

fn make_node(nodes: &OwnedFd, path: &Path, number: rustix::fs::Dev) -> io::Result<()> {
    let mut dir = PathBuf::new();
    for name in path.parent().into_iter().flatten() {
        dir.push(name);
        rustix::fs::mkdirat(nodes, &dir, Mode::RWXU)?;
    }
    Ok(rustix::fs::mknodat(nodes, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number)?)
}

/// Returns whether the mount table may list a mount of `source` as `shown`.
pub(super) fn may_show(source: &OsStr, shown: &OsStr) -> bool {
    shown == NODE || relative(shown) == relative(source)
}

/// Drops what the path of a node in a directory cannot have: a slash at either end, `.` and `..`.
fn relative(source: &OsStr) -> PathBuf {
    Path::new(source).components().filter(|part| matches!(part, Component::Normal(_))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_stays_inside_the_directory() {
        for (source, path) in [("a:1,b:2:/x/y", "a:1,b:2:/x/y"), ("m:/", "m:"), ("/../x/./y/", "x/y")] {
            assert_eq!(relative(source.as_ref()).as_os_str(), path);
        }
    }
}
