//! Makes btrfs behave as the chunk store expects of a disk. Unlike ext4 and XFS, btrfs:
//! - needs free space for every overwrite, even of a header;
//! - reports dirty data as free space, and freed space as used until its transaction commits;
//! - serves direct reads of compressed data from the page cache.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, FallocateFlags, IFlags, Mode, OFlags, StatxFlags};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use crate::Space;

/// The requests of `linux/btrfs.h`.
const WAIT_SYNC: Opcode = opcode::write::<u64>(0x94, 22);
const START_SYNC: Opcode = opcode::read::<u64>(0x94, 24);
const FS_INFO: Opcode = opcode::read::<[u8; 1024]>(0x94, 31);

/// The ballast grows and shrinks by one extent of this size, because btrfs frees only whole extents.
const BALLAST_STEP: u64 = 1 << 20;
const BALLAST_MAX: u64 = 16 << 20;
/// The ballast takes at most this part of a small disk.
const BALLAST_PARTS: u64 = 64;
/// Freed space is made available at once if less than this part of the disk is free.
const SHORT_PARTS: u64 = 5;
/// The largest unit of the page cache. The kernel evicts only those that lie wholly within a range.
const FOLIO_MAX: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct Btrfs {
    /// The kernel's count of the bytes that dirty data will take.
    dirty: Option<File>,
    /// A file was removed since the last commit.
    has_freed: AtomicBool,
    committing: Mutex<()>,
    /// An unnamed file and its length. Its space is released to overwrites when another program has filled the disk.
    ballast: Mutex<Option<(OwnedFd, u64)>>,
    compresses: AtomicBool,
}

/// Returns the sysfs directory of the btrfs that holds `dir`. The caller must have checked that it is a btrfs.
pub fn sysfs_dir(dir: impl AsFd) -> Option<PathBuf> {
    let mut info = [0_u8; 1024];
    // SAFETY: the call accesses one `btrfs_ioctl_fs_info_args`, which has this size.
    unsafe { ioctl(dir, Updater::<FS_INFO, _>::new(&mut info)) }.ok()?;
    // Bytes 16 to 31 are the filesystem's UUID.
    let mut uuid = format!("{:032x}", u128::from_be_bytes(*info[16..].first_chunk()?));
    [20, 16, 12, 8].into_iter().for_each(|at| uuid.insert(at, '-'));
    Some(format!("/sys/fs/btrfs/{uuid}").into())
}

impl Btrfs {
    pub(super) fn new(dir: &OwnedFd) -> Btrfs {
        let dirty = sysfs_dir(dir).and_then(|at| File::open(at.join("allocation/data/bytes_may_use")).ok());
        Btrfs { dirty, compresses: AtomicBool::new(is_compression_on(dir)), ..Btrfs::default() }
    }

    pub(super) fn compresses(&self) -> bool {
        self.compresses.load(Ordering::Relaxed)
    }

    pub(super) fn note_removal(&self) {
        self.has_freed.store(true, Ordering::Relaxed);
    }

    /// Corrects the result of `query`, which is statvfs.
    pub(super) fn space(&self, dir: &OwnedFd, query: impl Fn() -> io::Result<Space>) -> io::Result<Space> {
        let corrected = || {
            let Space { total, free } = query()?;
            io::Result::Ok(Space { total, free: free.saturating_sub(self.dirty_bytes().unwrap_or(0)) })
        };
        let space = corrected()?;
        if space.free >= space.total / SHORT_PARTS {
            return Ok(space);
        }
        // Other callers wait too, or they would refuse writes for which there is space.
        let _committing = self.committing.lock();
        if self.has_freed.swap(false, Ordering::Relaxed) {
            let mut transaction = 0_u64;
            // SAFETY: both calls access one u64. Unlike syncfs, they write no file data and consume no report of a write error.
            let _ = unsafe {
                ioctl(dir, Updater::<START_SYNC, _>::new(&mut transaction))
                    .and_then(|()| ioctl(dir, Updater::<WAIT_SYNC, _>::new(&mut transaction)))
            };
        }
        corrected()
    }

    fn dirty_bytes(&self) -> Option<u64> {
        let mut text = [0; 24];
        let len = self.dirty.as_ref()?.read_at(&mut text, 0).ok()?;
        str::from_utf8(&text[..len]).ok()?.trim().parse().ok()
    }

    /// Notices a remount with other options, and restores the ballast if it leaves as much space free.
    pub(super) fn refresh(&self, dir: &OwnedFd, space: Space) {
        self.compresses.store(is_compression_on(dir), Ordering::Relaxed);
        let (wanted, mut ballast) = (BALLAST_MAX.min(space.total / BALLAST_PARTS), self.ballast.lock());
        if ballast.is_none() {
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            *ballast = rustix::fs::openat(dir, ".", flags, Mode::RUSR).ok().map(|file| (file, 0));
        }
        let Some((file, len)) = ballast.as_mut().filter(|_| space.free >= 2 * wanted) else { return };
        while *len < wanted
            && rustix::fs::fallocate(&*file, FallocateFlags::empty(), *len, BALLAST_STEP).is_ok()
        {
            *len += BALLAST_STEP;
        }
    }

    /// Frees a part of the ballast. Returns false if none is left.
    pub(super) fn release_ballast(&self) -> bool {
        let mut ballast = self.ballast.lock();
        let Some((file, len)) = ballast.as_mut().filter(|(_, len)| *len > 0) else { return false };
        *len -= BALLAST_STEP;
        rustix::fs::ftruncate(&*file, *len).is_ok()
    }
}

/// Returns whether a mount option or the directory's `compression` property makes btrfs compress new files.
fn is_compression_on(dir: &OwnedFd) -> bool {
    let by_option = || {
        let id = rustix::fs::statx(dir, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID).ok()?.stx_mnt_id;
        let (table, start) = (std::fs::read("/proc/thread-self/mountinfo").ok()?, format!("{id} "));
        let table = String::from_utf8_lossy(&table);
        let options = table.lines().find(|line| line.starts_with(&start))?.rsplit(' ').next()?;
        Some(options.split(',').any(|option| option.starts_with("compress")))
    };
    rustix::fs::ioctl_getflags(dir).is_ok_and(|flags| flags.contains(IFlags::COMPRESSED))
        || by_option() == Some(true)
}

/// Writes back and evicts the cached pages around a range, so that the next read of it reaches the device.
pub(super) fn evict(file: &File, offset: u64, len: u64) {
    let start = offset - offset % FOLIO_MAX;
    let len = (offset + len).next_multiple_of(FOLIO_MAX) - start;
    let (Ok(from), Ok(bytes)) = (i64::try_from(start), i64::try_from(len)) else { return };
    // The first call only hands the pages to the threads that compress them. The writer's descriptor still reports any error.
    for _ in 0..2 {
        let how = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // SAFETY: the call takes only integers and accesses no memory, and `file` keeps the descriptor open.
        unsafe { libc::sync_file_range(file.as_raw_fd(), from, bytes, how) };
    }
    // Read-ahead would fetch what the next call evicts again.
    let _ = rustix::fs::fadvise(file, 0, None, Advice::Random);
    let _ = rustix::fs::fadvise(file, start, NonZeroU64::new(len), Advice::DontNeed);
}
