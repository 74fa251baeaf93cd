//! The ioctls by which files share blocks on XFS and btrfs. The structures are those of `linux/fs.h` and `linux/fiemap.h`.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use crate::SharedRange;

const FS_IOC_FSGETXATTR: Opcode = opcode::read::<Attributes>(b'X', 31);
const FS_IOC_FSSETXATTR: Opcode = opcode::write::<Attributes>(b'X', 32);
/// These two encode the size of their structure without its array.
const FS_IOC_FIEMAP: Opcode = opcode::read_write::<[u8; 32]>(b'f', 11);
const FIDEDUPERANGE: Opcode = opcode::read_write::<[u8; 24]>(0x94, 54);
const FS_XFLAG_COWEXTSIZE: u32 = 0x1_0000;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;

#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    _others: [u32; 3],
    cow_extent_size: u32,
    _reserved: [u32; 2],
}

#[repr(C)]
#[derive(Default)]
struct ExtentMap {
    start: u64,
    len: u64,
    _flags: u32,
    mapped: u32,
    capacity: u32,
    _reserved: u32,
    extents: [Extent; 32],
}

#[repr(C)]
#[derive(Default)]
struct Extent {
    offset: u64,
    physical: u64,
    len: u64,
    _reserved: [u64; 2],
    flags: u32,
    _padding: [u32; 3],
}

/// A `file_dedupe_range` with one destination.
#[repr(C)]
#[derive(Default)]
struct Deduplication {
    offset: u64,
    len: u64,
    destinations: u16,
    _reserved: [u16; 3],
    to: i64,
    to_offset: u64,
    bytes_shared: u64,
    status: i32,
    _padding: u32,
}

/// Tries a reflink between two empty, unnamed files. Returns `None` if they cannot be created.
pub(super) fn probe(dir: &OwnedFd) -> Option<bool> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let unnamed = || rustix::fs::openat(dir, ".", flags, Mode::RUSR).ok();
    Some(rustix::fs::ioctl_ficlone(unnamed()?, unnamed()?).is_ok())
}

/// Makes a write to a shared block of these files allocate only that block. XFS would reserve 128 KiB around it, and keep that
/// until the disk is full or the file has been idle for minutes. Other filesystems refuse the request.
pub(super) fn copy_by_block(files: [&File; 2]) {
    for file in files {
        let mut attributes = Attributes::default();
        // SAFETY: both calls access one `fsxattr`, whose layout `Attributes` has.
        let _ = unsafe {
            ioctl(file, Updater::<FS_IOC_FSGETXATTR, _>::new(&mut attributes)).and_then(|()| {
                if attributes.flags & FS_XFLAG_COWEXTSIZE != 0 {
                    return Ok(());
                }
                (attributes.flags, attributes.cow_extent_size) =
                    (attributes.flags | FS_XFLAG_COWEXTSIZE, 4096);
                ioctl(file, Updater::<FS_IOC_FSSETXATTR, _>::new(&mut attributes))
            })
        };
    }
}

pub(super) fn deduplicate(from: &File, to: &File, offset: u64, len: u64) -> io::Result<bool> {
    let to = to.as_raw_fd().into();
    let mut request =
        Deduplication { offset, len, destinations: 1, to, to_offset: offset, ..Default::default() };
    // SAFETY: the call accesses the request and as many destinations as that names.
    unsafe { ioctl(from, Updater::<FIDEDUPERANGE, _>::new(&mut request)) }?;
    match request.status {
        errno @ ..0 => Err(io::Error::from_raw_os_error(-errno)),
        differs => Ok(differs == 0 && request.bytes_shared == len),
    }
}

pub(super) fn shared_ranges(file: &File) -> Vec<SharedRange> {
    let (mut shared, mut start) = (Vec::new(), 0);
    loop {
        let mut map = ExtentMap { start, len: u64::MAX, capacity: 32, ..Default::default() };
        // SAFETY: the call accesses the map and at most `capacity` extents, which is their number.
        let _ = unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, _>::new(&mut map)) };
        let extents = &map.extents[..map.mapped as usize];
        let Some(last) = extents.last() else { return shared };
        shared.extend(extents.iter().filter(|it| it.flags & FIEMAP_EXTENT_SHARED != 0).map(|it| {
            SharedRange {
                range: it.offset.max(start)..it.offset + it.len,
                location: it.physical.wrapping_sub(it.offset),
            }
        }));
        start = last.offset + last.len;
    }
}
