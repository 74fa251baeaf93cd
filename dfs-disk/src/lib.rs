//! The filesystem calls that durability depends on, as a contract with two implementations. [`real`] runs on Linux.
//! The tests' `dfs-sim-disk` loses unsynced data, tears writes and fails on demand. [`read_only`] wraps either and changes
//! nothing.
//!
//! The master's log and the chunk store use only [`Disk`], so simulated power cuts exercise the code that runs in
//! production. This crate knows nothing about chunks or logs.
//!
//! Paths are relative to the disk's root, use `/`, and never contain `..`.

pub mod descriptors;
pub mod read_only;
pub mod real;

use std::io::{self, IoSlice};
use std::ops::Range;

/// The file whose flock is the tree's exclusive lock. [`Disk::sync_all`] also writes its probe there.
pub const LOCK_FILE: &str = ".lock";

/// The mode of [`Disk::open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Open {
    /// An existing file, for reading and writing.
    Existing,
    /// A new file; fails with `AlreadyExists` if the path is taken.
    New,
    /// The existing file, or a new empty one.
    OrNew,
}

/// One entry of [`Disk::list`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    pub name: String,
    pub is_dir: bool,
    /// A file's length in bytes. 0 for a directory, or if the filesystem cannot report it. Use [`DiskFile::len`] where
    /// the length must be reliable.
    pub len: u64,
}

/// A disk's total and available bytes. If inodes run out first, `free` is limited to the fraction of free inodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    pub total: u64,
    pub free: u64,
}

/// The features by which a filesystem stores files in less space than their lengths.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traits {
    /// [`DiskFile::copy_to`] shares blocks instead of copying them.
    pub reflinks: bool,
    /// It compresses new data.
    pub compresses: bool,
    /// Every overwrite takes space, and a file that ever had preallocated space is not compressed.
    pub is_btrfs: bool,
}

/// A part of a file whose blocks other files use too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharedRange {
    pub range: Range<u64>,
    /// Two files have the same blocks at an offset if this is equal there.
    pub location: u64,
}

/// A directory tree on one device. Cloning is cheap, and clones refer to the same tree.
///
/// Both implementations have the same durability contract:
/// - Written bytes are durable once [`DiskFile::sync_data`] has succeeded on any handle of the file.
/// - A create, rename or remove is durable once a later [`Disk::sync_dir`] of its directory has succeeded.
/// - A rename replaces its target atomically.
pub trait Disk: Clone + Send + Sync + 'static {
    type File: DiskFile;

    fn open(&self, path: &str, how: Open) -> io::Result<Self::File>;
    /// Opens an existing file for reads that bypass the page cache, if the filesystem allows it. The handle must not be
    /// used for writing.
    fn open_past_cache(&self, path: &str) -> io::Result<Self::File> {
        self.open(path, Open::Existing)
    }
    fn create_dir_all(&self, path: &str) -> io::Result<()>;
    /// Lists a directory. An entry whose inode is unreadable does not hide the others.
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>>;
    /// Like [`Disk::list`], but may leave the lengths 0, so that it need not read an inode for each entry.
    fn names(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.list(dir)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, path: &str) -> io::Result<()>;
    fn exists(&self, path: &str) -> io::Result<bool>;
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Calls syncfs, which can succeed on a failed filesystem without writing anything. Use [`Disk::sync_all`].
    fn syncfs(&self) -> io::Result<()>;
    /// Makes all data and names written so far durable. After an error, any file may have lost its unsynced data.
    ///
    /// A failed filesystem stays failed until it is remounted, so a synced write after the syncfs proves that the
    /// syncfs took effect.
    fn sync_all(&self) -> io::Result<()> {
        self.syncfs()?;
        let probe = self.open(LOCK_FILE, Open::OrNew).and_then(|file| {
            file.write_at(&[IoSlice::new(b"\n")], 0)?;
            file.sync_data()
        });
        match probe.as_ref().map_err(io::Error::raw_os_error) {
            // Running out of space or descriptors is not a failure of the disk.
            Err(Some(libc::ENOSPC | libc::EDQUOT | libc::EMFILE | libc::ENFILE)) => Ok(()),
            _ => probe,
        }
    }
    fn space(&self) -> io::Result<Space>;
    /// Does a filesystem's periodic upkeep, with a recent result of [`Disk::space`]. May block.
    fn refresh(&self, _space: Space) {}
    /// Returns the filesystem's features. The first call may block on the disk.
    fn traits(&self) -> Traits {
        Traits::default()
    }
    /// Takes the tree's exclusive lock for this process, until the disk's last clone is dropped. Returns `WouldBlock`
    /// if another process holds it.
    fn lock(&self) -> io::Result<()>;
}

/// An open file. All calls may be made from several threads at once.
#[expect(
    clippy::len_without_is_empty,
    reason = "a file's length costs a system call; no caller needs only its emptiness"
)]
pub trait DiskFile: Send + Sync + 'static {
    /// Reads up to `buf.len()` bytes at `offset`; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Like [`DiskFile::read_at`], but only from the page cache (RWF_NOWAIT). Returns `None` if the read would block,
    /// or if the kernel cannot tell.
    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>>;
    /// Writes all of `bufs` consecutively at `offset`, and extends the file as needed.
    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Calls fdatasync. On success, the length and every byte written through any handle are durable. After an error
    /// the file's unsynced bytes are permanently lost, and the success of a later call must not be trusted.
    fn sync_data(&self) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    /// Truncates the file, or extends it with zeros. Releases space allocated beyond the new end, even if the length is
    /// unchanged.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Reserves space for the range without changing the length (FALLOC_FL_KEEP_SIZE).
    fn allocate(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Deallocates the range, which then reads as zeros. May have no effect beyond the end of the file.
    fn punch(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Starts writeback of the range without waiting for it (sync_file_range). This is only a hint.
    fn start_writeback(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Starts reading exactly this range into the cache, so that a read of it triggers no read-ahead. This is only a hint.
    fn start_reading(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
    /// Returns the modification time, if the disk keeps one.
    fn modified(&self) -> Option<std::time::SystemTime> {
        None
    }
    /// Sets the modification time, if the disk keeps one. [`DiskFile::sync_data`] need not make it durable.
    fn set_modified(&self, _time: std::time::SystemTime) -> io::Result<()> {
        Ok(())
    }
    /// Copies a range to the same offset in another file of the disk. Stops at the end of this file.
    fn copy_to(&self, to: &Self, offset: u64, len: u64) -> io::Result<()>
    where
        Self: Sized,
    {
        copy_bytes(self, to, offset, len)
    }
    /// Makes another file of the disk share a range of at most 16 MiB with this one, if the filesystem finds the same bytes
    /// in both. No contents change. Returns whether the range is now shared.
    fn share_with(&self, _other: &Self, _offset: u64, _len: u64) -> io::Result<bool>
    where
        Self: Sized,
    {
        Ok(false)
    }
    /// Returns the ranges whose blocks other files use too, in ascending order. Returns none if that is unknown.
    fn shared_ranges(&self) -> Vec<SharedRange> {
        Vec::new()
    }
}

/// Implements [`DiskFile::copy_to`] with a buffer in memory.
fn copy_bytes<F: DiskFile>(from: &F, to: &F, offset: u64, len: u64) -> io::Result<()> {
    const STEP: usize = 1 << 20;
    let end = offset.saturating_add(len);
    let mut buf = vec![0; usize::try_from(len).unwrap_or(STEP).min(STEP)];
    let mut at = offset;
    while at < end {
        let step = usize::try_from(end - at).unwrap_or(STEP).min(STEP);
        let read = from.read_at(&mut buf[..step], at)?;
        if read == 0 {
            break;
        }
        to.write_at(&[IoSlice::new(&buf[..read])], at)?;
        at += read as u64;
    }
    Ok(())
}

/// Replaces the small file `path` atomically, so that a crash leaves either the old or the new contents. Writes and
/// syncs a temporary file, renames it, and syncs the directory. This is the only implementation of that sequence.
///
/// # Errors
/// The error of the first failed call. The old file is still in place, unless only the directory sync failed.
pub fn replace_file<D: Disk>(disk: &D, path: &str, bytes: &[u8]) -> io::Result<()> {
    let temp = format!("{path}.tmp");
    if disk.exists(&temp)? {
        disk.remove(&temp)?;
    }
    let file = disk.open(&temp, Open::New)?;
    file.write_at(&[IoSlice::new(bytes)], 0)?;
    file.sync_data()?;
    disk.rename(&temp, path)?;
    disk.sync_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir))
}

/// Reads a whole small file.
///
/// # Errors
/// The error of the failed call, or `InvalidData` if the file is longer than `limit` bytes.
pub fn read_file<D: Disk>(disk: &D, path: &str, limit: usize) -> io::Result<Vec<u8>> {
    let file = disk.open(path, Open::Existing)?;
    let len = usize::try_from(file.len()?).unwrap_or(usize::MAX);
    if len > limit {
        let why = format!("{path} is {len} bytes long; the limit is {limit}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let mut bytes = vec![0; len];
    let n = file.read_at(&mut bytes, 0)?;
    bytes.truncate(n);
    Ok(bytes)
}
