//! The real disk: a directory on a Linux filesystem, through system calls only.
//!
//! It holds only descriptors and the exclusive lock. It has no cache, and never retries a failed sync. Every path is
//! opened relative to the root's descriptor, so renaming the root or mounting over it cannot redirect writes to another
//! filesystem.

mod btrfs;
mod reflinks;

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, FallocateFlags, FileType, FlockOperation, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use self::btrfs::Btrfs;
pub use self::btrfs::sysfs_dir as btrfs_sysfs_dir;
use crate::descriptors::retry;
use crate::{Disk, DiskFile, Entry, LOCK_FILE, Open, Space, Traits};

/// The most buffers that one pwritev accepts (Linux's UIO_MAXIOV).
const IOV_MAX: usize = 1024;
/// The alignment of offsets, lengths and memory for O_DIRECT: the largest logical block size of a drive.
const PAGE: usize = 4096;
/// The magic numbers of filesystems in statfs(2).
const BTRFS: u32 = 0x9123_683E;
const XFS: u32 = 0x5846_5342;
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A directory tree on a mounted filesystem.
#[derive(Clone, Debug)]
pub struct RealDisk(Arc<Root>);

#[derive(Debug)]
struct Root {
    dir: OwnedFd,
    path: PathBuf,
    /// The lock file, while this process holds the lock. No other mutex is held with this one.
    lock: Mutex<Option<File>>,
    /// Cleared permanently once the filesystem reports that it does not support RWF_NOWAIT.
    nowait: AtomicBool,
    reflinks: OnceLock<bool>,
    btrfs: Option<Btrfs>,
}

/// An open file of a [`RealDisk`].
#[derive(Debug)]
pub struct RealFile {
    file: File,
    root: Arc<Root>,
    /// Opened with O_DIRECT, for reading.
    direct: bool,
}

impl RealDisk {
    /// Opens the tree under the existing directory `root`.
    ///
    /// # Errors
    /// If `root` cannot be opened as a directory.
    pub fn new(root: &Path) -> io::Result<RealDisk> {
        let dir = retry(|| rustix::fs::open(root, DIRECTORY, Mode::empty()))?;
        Ok(RealDisk(Arc::new(Root {
            btrfs: (magic(&dir) == Some(BTRFS)).then(|| Btrfs::new(&dir)),
            dir,
            path: root.to_path_buf(),
            lock: Mutex::new(None),
            nowait: AtomicBool::new(true),
            reflinks: OnceLock::new(),
        })))
    }

    /// Returns the root as given to [`RealDisk::new`], for messages.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.0.path
    }

    fn open_at(&self, path: &str, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
        retry(|| rustix::fs::openat(&self.0.dir, path, flags, mode))
    }

    fn entries(&self, dir: &str, lengths: bool) -> io::Result<Vec<Entry>> {
        let fd = self.open_dir(dir)?;
        let mut entries = Vec::new();
        for item in retry(|| rustix::fs::Dir::read_from(&fd))? {
            let item = item?;
            let Ok(name) = item.file_name().to_str() else { continue };
            if name == "." || name == ".." {
                continue;
            }
            if !lengths && item.file_type() != FileType::Unknown {
                entries.push(Entry { name: name.to_owned(), is_dir: item.file_type().is_dir(), len: 0 });
                continue;
            }
            let (kind, size) = match rustix::fs::statat(&fd, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => (FileType::from_raw_mode(stat.st_mode), stat.st_size),
                // Removed between the listing and the stat.
                Err(Errno::NOENT) => continue,
                // A corrupt inode is still listed. Opening it reports the error.
                Err(_) => (item.file_type(), 0),
            };
            let is_dir = kind.is_dir();
            let len = if is_dir { 0 } else { u64::try_from(size).unwrap_or(0) };
            entries.push(Entry { name: name.to_owned(), is_dir, len });
        }
        entries.sort_unstable();
        Ok(entries)
    }

    fn open_dir(&self, dir: &str) -> io::Result<OwnedFd> {
        Ok(self.open_at(relative(dir)?, DIRECTORY, Mode::empty())?)
    }
}

/// Converts a path for the `*at` calls. Rejects absolute paths and `..`, which would leave the tree.
fn relative(path: &str) -> io::Result<&str> {
    if path.starts_with('/') || path.split('/').any(|part| part == "..") {
        let why = format!("{path:?} is outside the disk's directory");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(if path.is_empty() { "." } else { path })
}

/// Limits the free space to the fraction of free inodes, because free blocks are of no use to a new file without an
/// inode. A filesystem that allocates inodes dynamically reports 0 of them, and has no such limit.
fn with_inodes(space: Space, inodes: u64, free: u64) -> Space {
    if inodes == 0 {
        return space;
    }
    let share = u128::from(space.total) * u128::from(free) / u128::from(inodes);
    Space { free: space.free.min(u64::try_from(share).unwrap_or(u64::MAX)), ..space }
}

/// Fails if the filesystem is read-only, is shut down or has aborted its journal. Must follow every sync.
///
/// syncfs succeeds on any read-only superblock. On Linux 6.1, ext4 with an aborted journal also reports success for
/// syncfs, for fsync of a directory, and for fdatasync of a file without dirty pages, although their metadata is lost.
/// statvfs does not show that state. Removing an absent attribute does: it starts a transaction, but changes nothing.
fn check_writable(fd: impl AsFd) -> io::Result<()> {
    match rustix::fs::fremovexattr(fd, c"user.dfs.absent") {
        Err(errno @ (Errno::ROFS | Errno::IO)) => Err(errno.into()),
        // Normally ENODATA, or EOPNOTSUPP without extended attributes.
        _ => Ok(()),
    }
}

fn magic(dir: &OwnedFd) -> Option<u32> {
    u32::try_from(rustix::fs::fstatfs(dir).ok()?.f_type).ok()
}

fn to_off(value: u64) -> io::Result<i64> {
    i64::try_from(value).map_err(|_| Errno::FBIG.into())
}

/// Runs [`crate::replace_file`] on a path that need not belong to a disk.
///
/// # Errors
/// The error of the first failed call, or `InvalidInput` for a path without a file name.
pub fn replace_file_at(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let no_name = || io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name");
    let name = path.file_name().ok_or_else(no_name)?;
    crate::replace_file(&RealDisk::new(dir)?, &name.to_string_lossy(), bytes)
}

impl Disk for RealDisk {
    type File = RealFile;

    fn open(&self, path: &str, how: Open) -> io::Result<RealFile> {
        let create = match how {
            Open::Existing => OFlags::empty(),
            Open::New => OFlags::CREATE | OFlags::EXCL,
            Open::OrNew => OFlags::CREATE,
        };
        let flags = OFlags::RDWR | OFlags::CLOEXEC | create;
        // Chunks hold user data, so only the server's account may read them.
        let fd = self.open_at(relative(path)?, flags, Mode::RUSR | Mode::WUSR)?;
        // Keeps reads from causing writes. Only the file's owner may set O_NOATIME. As a flag of open(2), it could fail
        // the call after the file was created.
        let _ = rustix::fs::fcntl_setfl(&fd, OFlags::NOATIME);
        Ok(RealFile { file: File::from(fd), root: self.0.clone(), direct: false })
    }

    fn open_past_cache(&self, path: &str) -> io::Result<RealFile> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::DIRECT;
        match self.open_at(relative(path)?, flags, Mode::empty()) {
            Ok(fd) => Ok(RealFile { file: File::from(fd), root: self.0.clone(), direct: true }),
            // The filesystem does not support O_DIRECT.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => self.open(path, Open::Existing),
            Err(errno) => Err(errno.into()),
        }
    }

    fn create_dir_all(&self, path: &str) -> io::Result<()> {
        let path = relative(path)?;
        for (end, _) in path.match_indices('/').chain([(path.len(), "")]) {
            match rustix::fs::mkdirat(&self.0.dir, &path[..end], Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.entries(dir, true)
    }

    fn names(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.entries(dir, false)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.0.dir, relative(from)?, &self.0.dir, relative(to)?)?)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        rustix::fs::unlinkat(&self.0.dir, relative(path)?, AtFlags::empty())?;
        self.0.btrfs.iter().for_each(Btrfs::note_removal);
        Ok(())
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        match rustix::fs::statat(&self.0.dir, relative(path)?, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let dir = self.open_dir(dir)?;
        rustix::fs::fsync(&dir)?;
        check_writable(&dir)
    }

    fn syncfs(&self) -> io::Result<()> {
        rustix::fs::syncfs(&self.0.dir)?;
        check_writable(&self.0.dir)
    }

    fn space(&self) -> io::Result<Space> {
        let query = || {
            let stat = rustix::fs::fstatvfs(&self.0.dir)?;
            // f_bavail excludes the blocks reserved for root, which the server must not fill even if it runs as root.
            let space = Space { total: stat.f_blocks * stat.f_frsize, free: stat.f_bavail * stat.f_frsize };
            Ok(with_inodes(space, stat.f_files, stat.f_favail))
        };
        self.0.btrfs.as_ref().map_or_else(query, |btrfs| btrfs.space(&self.0.dir, query))
    }

    fn refresh(&self, space: Space) {
        self.0.btrfs.iter().for_each(|btrfs| btrfs.refresh(&self.0.dir, space));
    }

    fn traits(&self) -> Traits {
        let Root { dir, btrfs, .. } = &*self.0;
        let probe = || reflinks::probe(dir).unwrap_or_else(|| matches!(magic(dir), Some(BTRFS | XFS)));
        Traits {
            reflinks: *self.0.reflinks.get_or_init(probe),
            compresses: btrfs.as_ref().is_some_and(Btrfs::compresses),
            is_btrfs: btrfs.is_some(),
        }
    }

    fn lock(&self) -> io::Result<()> {
        let mut held = self.0.lock.lock();
        if held.is_some() {
            return Ok(());
        }
        let file = self.open(LOCK_FILE, Open::OrNew)?.file;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        *held = Some(file);
        Ok(())
    }
}

impl RealFile {
    /// Reads whole pages into aligned memory, as O_DIRECT requires. The kernel writes dirty pages back first.
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let skip = usize::try_from(offset % PAGE as u64).unwrap_or(0);
        let len = (skip + buf.len()).next_multiple_of(PAGE);
        let mut memory = vec![0; len + PAGE];
        let shift = memory.as_ptr().align_offset(PAGE);
        let pages = memory.get_mut(shift..shift + len).ok_or(Errno::NOMEM)?;
        if self.root.btrfs.is_some() {
            btrfs::evict(&self.file, offset, buf.len() as u64);
        }
        let mut done = 0;
        while done < len {
            match rustix::io::pread(&self.file, &mut pages[done..], offset - skip as u64 + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
            // A partial page is the end of the file, and a read at the unaligned offset after it would fail.
            if done % PAGE != 0 {
                break;
            }
        }
        let n = done.saturating_sub(skip).min(buf.len());
        buf[..n].copy_from_slice(&pages[skip..skip + n]);
        Ok(n)
    }

    /// Frees space for a write at `offset` that would need none on other filesystems. Returns whether to repeat the write.
    fn make_space_for(&self, offset: u64) -> bool {
        let overwrites = || self.len().is_ok_and(|len| offset < len.next_multiple_of(PAGE as u64));
        self.root.btrfs.as_ref().is_some_and(|btrfs| overwrites() && btrfs.release_ballast())
    }

    /// Runs a call that may rewrite the block at `offset`.
    fn rewriting(&self, offset: u64, call: impl Fn() -> Result<(), Errno>) -> io::Result<()> {
        loop {
            match call() {
                Err(Errno::NOSPC) if self.make_space_for(offset) => {}
                result => return Ok(result?),
            }
        }
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        if self.direct {
            return self.read_direct(buf, offset);
        }
        let mut done = 0;
        while done < buf.len() {
            match rustix::io::pread(&self.file, &mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(done)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        let mut done = 0;
        while done < buf.len() {
            if !self.root.nowait.load(Ordering::Relaxed) {
                return Ok(None);
            }
            let mut rest = [IoSliceMut::new(&mut buf[done..])];
            match rustix::io::preadv2(&self.file, &mut rest, offset + done as u64, ReadWriteFlags::NOWAIT) {
                // Linux 5.9 and 5.10 also return 0 for an uncached page (readv(2), BUGS), so only the file's length
                // proves its end.
                Ok(0) => return Ok((offset + done as u64 >= self.len()?).then_some(done)),
                // A short read may have stopped at the first uncached page.
                Ok(n) => done += n,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(None),
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
                    self.root.nowait.store(false, Ordering::Relaxed);
                    return Ok(None);
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(Some(done))
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut owned: Vec<IoSlice<'_>>;
        let mut at = offset;
        let mut left: usize = bufs.iter().map(|buf| buf.len()).sum();
        let mut rest = &bufs[..bufs.len().min(IOV_MAX)];
        let mut next = rest.len();
        while left > 0 {
            let n = match rustix::io::pwritev(&self.file, rest, at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => n,
                Err(Errno::INTR) => continue,
                Err(Errno::NOSPC) if self.make_space_for(at) => continue,
                Err(errno) => return Err(errno.into()),
            };
            at += n as u64;
            left -= n;
            if left == 0 {
                break;
            }
            owned = remaining(rest, n);
            let more = (IOV_MAX - owned.len()).min(bufs.len() - next);
            owned.extend(bufs[next..next + more].iter().map(|buf| IoSlice::new(buf)));
            next += more;
            rest = &owned;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        rustix::fs::fdatasync(&self.file)?;
        check_writable(&self.file)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(u64::try_from(rustix::fs::fstat(&self.file)?.st_size).unwrap_or(0))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.rewriting(len, || rustix::fs::ftruncate(&self.file, len))
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, offset, len)?)
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.rewriting(offset, || rustix::fs::fallocate(&self.file, how, offset, len))
    }

    fn start_writeback(&self, offset: u64, len: u64) -> io::Result<()> {
        let (offset, len) = (to_off(offset)?, to_off(len)?);
        let fd = self.file.as_fd().as_raw_fd();
        // SAFETY: the call takes only integers and accesses no memory, and `self.file` keeps the descriptor open.
        let rc = unsafe { libc::sync_file_range(fd, offset, len, libc::SYNC_FILE_RANGE_WRITE) };
        if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    fn start_reading(&self, offset: u64, len: u64) -> io::Result<()> {
        // To the kernel, a length of 0 means the rest of the file.
        let Some(len) = std::num::NonZeroU64::new(len) else { return Ok(()) };
        Ok(rustix::fs::fadvise(&self.file, offset, Some(len), rustix::fs::Advice::WillNeed)?)
    }

    fn modified(&self) -> Option<std::time::SystemTime> {
        self.file.metadata().and_then(|metadata| metadata.modified()).ok()
    }

    fn set_modified(&self, time: std::time::SystemTime) -> io::Result<()> {
        self.file.set_modified(time)
    }

    /// Copies inside the kernel. On filesystems with reflinks (XFS, btrfs), the files share the range until one is
    /// written.
    fn copy_to(&self, to: &RealFile, offset: u64, len: u64) -> io::Result<()> {
        reflinks::copy_by_block([&self.file, &to.file]);
        let end = offset.saturating_add(len);
        let (mut from_at, mut to_at) = (offset, offset);
        while from_at < end {
            let left = usize::try_from(end - from_at).unwrap_or(usize::MAX);
            let (from_at_ref, to_at_ref) = (Some(&mut from_at), Some(&mut to_at));
            match rustix::fs::copy_file_range(&self.file, from_at_ref, &to.file, to_at_ref, left) {
                Ok(0) => break,
                Ok(_) | Err(Errno::INTR) => {}
                // The filesystem does not support copy_file_range.
                Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP | Errno::XDEV) => {
                    return crate::copy_bytes(self, to, from_at, end - from_at);
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn share_with(&self, other: &RealFile, offset: u64, len: u64) -> io::Result<bool> {
        reflinks::copy_by_block([&self.file, &other.file]);
        reflinks::deduplicate(&self.file, &other.file, offset, len)
    }

    fn shared_ranges(&self) -> Vec<crate::SharedRange> {
        reflinks::shared_ranges(&self.file)
    }
}

/// Returns `bufs` without their first `done` bytes.
fn remaining<'a>(bufs: &[IoSlice<'a>], mut done: usize) -> Vec<IoSlice<'a>> {
    let mut rest = Vec::with_capacity(bufs.len());
    for buf in bufs {
        let skip = done.min(buf.len());
        done -= skip;
        if skip < buf.len() {
            let mut buf = *buf;
            buf.advance(skip);
            rest.push(buf);
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> (tempfile::TempDir, RealDisk) {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        (dir, disk)
    }

    #[test]
    fn write_with_more_than_iov_max_buffers_is_complete() {
        let (_dir, disk) = disk();
        let file = disk.open("f", Open::New).unwrap();
        let bytes: Vec<u8> = (0..5000u32).map(|i| i.to_le_bytes()[0]).collect();
        let bufs: Vec<IoSlice<'_>> = bytes.chunks(2).map(IoSlice::new).collect();
        file.write_at(&bufs, 10).unwrap();
        let mut back = vec![0; 6000];
        assert_eq!(file.read_at(&mut back, 10).unwrap(), 5000);
        assert_eq!(back[..5000], bytes[..]);
        if let Some(n) = file.read_cached_at(&mut back, 10).unwrap() {
            assert_eq!(n, 5000);
        }
    }

    /// Makes this thread's preadv2 calls return 0, except at offset 0.
    fn make_preadv2_return_zero() {
        // The offsets in `seccomp_data` of the call's number, and of the low half of its fourth argument.
        const NUMBER: u32 = 0;
        const OFFSET: u32 = if cfg!(target_endian = "little") { 40 } else { 44 };
        let step = |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter {
            code: u16::try_from(code).unwrap(),
            jt,
            jf,
            k,
        };
        let mut filter = [
            step(libc::BPF_LD | libc::BPF_ABS, NUMBER, 0, 0),
            step(libc::BPF_JMP | libc::BPF_JEQ, u32::try_from(libc::SYS_preadv2).unwrap(), 0, 3),
            step(libc::BPF_LD | libc::BPF_ABS, OFFSET, 0, 0),
            step(libc::BPF_JMP | libc::BPF_JEQ, 0, 1, 0),
            // With the error number 0, the call is skipped and returns 0.
            step(libc::BPF_RET, libc::SECCOMP_RET_ERRNO, 0, 0),
            step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
        ];
        let program =
            libc::sock_fprog { len: u16::try_from(filter.len()).unwrap(), filter: filter.as_mut_ptr() };
        let (on, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
        let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        // SAFETY: the first call takes only integers. The second only reads `program` and `filter`, which outlive it.
        let codes = unsafe {
            [
                libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused),
                libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program),
            ]
        };
        assert_eq!(codes, [0, 0], "{}", io::Error::last_os_error());
    }

    #[test]
    fn empty_nowait_read_is_the_end_only_at_the_file_length() {
        const LEN: usize = 1 << 20;
        let (_dir, disk) = disk();
        let file = disk.open("f", Open::New).unwrap();
        // Small writes keep the page cache from using one large folio, whose tail could not be evicted.
        for at in (0..LEN).step_by(PAGE) {
            file.write_at(&[IoSlice::new(&[7; PAGE])], at as u64).unwrap();
        }
        file.sync_data().unwrap();
        let reader = std::thread::spawn(move || {
            make_preadv2_return_zero();
            let mut back = vec![0; LEN + PAGE];
            for (at, expected) in
                [(1, None), (PAGE, None), (LEN - 1, None), (LEN, Some(0)), (LEN + 1, Some(0))]
            {
                assert_eq!(file.read_cached_at(&mut back, at as u64).unwrap(), expected, "{at}");
            }
            // The kernel now reads only the cached half, and the call for the rest returns 0.
            rustix::fs::fadvise(&file.file, LEN as u64 / 2, None, rustix::fs::Advice::DontNeed).unwrap();
            let read = file.read_cached_at(&mut back, 0).unwrap();
            assert!(matches!(read, None | Some(LEN)), "{read:?}");
            assert_eq!(file.read_at(&mut back, 0).unwrap(), LEN);
        });
        reader.join().unwrap();
    }

    #[test]
    fn direct_read_sees_buffered_writes() {
        let (_dir, disk) = disk();
        let file = disk.open("f", Open::New).unwrap();
        let bytes: Vec<u8> = (0..20_000u32).map(|i| i.to_le_bytes()[0]).collect();
        file.write_at(&[IoSlice::new(&bytes)], 0).unwrap();
        let past = disk.open_past_cache("f").unwrap();
        for (at, len) in [(0, 512), (512, 512), (4096, 8192), (100, 5000), (19_000, 4096), (30_000, 10)] {
            let mut back = vec![9; len];
            let n = past.read_at(&mut back, at as u64).unwrap();
            assert_eq!(n, bytes.len().saturating_sub(at).min(len), "{at} {len}");
            assert_eq!(back[..n], bytes[at.min(bytes.len())..][..n]);
        }
        file.write_at(&[IoSlice::new(&[77])], 0).unwrap();
        let mut back = [0];
        past.read_at(&mut back, 0).unwrap();
        assert_eq!(back, [77]);
        assert!(disk.open_past_cache("g").is_err());
    }

    #[test]
    fn remaining_splits_inside_a_buffer() {
        let bufs = [IoSlice::new(b"abc"), IoSlice::new(b"de"), IoSlice::new(b"f")];
        let rest: Vec<u8> = remaining(&bufs, 4).iter().flat_map(|buf| buf.to_vec()).collect();
        assert_eq!(rest, b"ef");
    }

    #[test]
    fn directory_operations_space_and_locking_work() {
        let (dir, disk) = disk();
        disk.create_dir_all("a/b").unwrap();
        disk.create_dir_all("a/b").unwrap();
        crate::replace_file(&disk, "a/b/x", b"one").unwrap();
        crate::replace_file(&disk, "a/b/x", b"two!").unwrap();
        assert_eq!(crate::read_file(&disk, "a/b/x", 10).unwrap(), b"two!");
        assert!(crate::read_file(&disk, "a/b/x", 3).is_err());
        assert_eq!(disk.list("a/b").unwrap(), [Entry { name: "x".into(), is_dir: false, len: 4 }]);
        disk.rename("a/b/x", "y").unwrap();
        assert!(disk.exists("y").unwrap() && !disk.exists("a/b/x").unwrap());
        disk.remove("y").unwrap();
        assert!(disk.open("../y", Open::OrNew).is_err());
        assert!(disk.space().unwrap().total > 0);
        disk.sync_all().unwrap();

        disk.lock().unwrap();
        disk.clone().lock().unwrap();
        let other = RealDisk::new(dir.path()).unwrap();
        assert_eq!(other.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(disk);
        other.lock().unwrap();
    }

    #[test]
    fn allocate_keeps_the_length_and_punched_range_reads_as_zeros() {
        let (_dir, disk) = disk();
        let file = disk.open("f", Open::New).unwrap();
        file.write_at(&[IoSlice::new(&[7; 8192])], 0).unwrap();
        file.allocate(8192, 1 << 20).unwrap();
        assert_eq!(file.len().unwrap(), 8192);
        file.punch(0, 4096).unwrap();
        file.start_writeback(0, 8192).unwrap();
        file.sync_data().unwrap();
        let mut back = [9; 8192];
        file.read_at(&mut back, 0).unwrap();
        assert!(back[..4096].iter().all(|&b| b == 0) && back[4096..].iter().all(|&b| b == 7));
        file.set_len(1).unwrap();
        assert_eq!(file.len().unwrap(), 1);
    }

    #[test]
    fn truncating_to_the_current_length_releases_preallocated_space() {
        use std::os::unix::fs::MetadataExt;
        let (_dir, disk) = disk();
        let file = disk.open("f", Open::New).unwrap();
        let blocks = || file.file.metadata().unwrap().blocks();
        file.write_at(&[IoSlice::new(&[7; 8192])], 0).unwrap();
        file.sync_data().unwrap();
        let before = blocks();
        file.allocate(8192, 1 << 20).unwrap();
        assert!(blocks() > before);
        file.set_len(8192).unwrap();
        assert_eq!((blocks(), file.len().unwrap()), (before, 8192));
    }

    #[test]
    fn free_space_is_limited_by_free_inodes() {
        let space = Space { total: 1000, free: 800 };
        assert_eq!(with_inodes(space, 0, 0), space, "inodes are allocated dynamically");
        assert_eq!(with_inodes(space, 50, 45), space);
        assert_eq!(with_inodes(space, 50, 5).free, 100);
        assert_eq!(with_inodes(space, 50, 0).free, 0);
        let large = Space { total: u64::MAX, free: u64::MAX };
        assert_eq!(with_inodes(large, u64::MAX, u64::MAX), large);
    }

    #[test]
    fn range_is_copied_to_the_same_offset_of_another_file() {
        let (_dir, disk) = disk();
        let (from, to) = (disk.open("f", Open::New).unwrap(), disk.open("g", Open::New).unwrap());
        from.write_at(&[IoSlice::new(&[7; 20_000])], 0).unwrap();
        for copy in [<RealFile as DiskFile>::copy_to, crate::copy_bytes] {
            to.set_len(0).unwrap();
            copy(&from, &to, 4096, 8192).unwrap();
            // The range extends beyond the end of the source.
            copy(&from, &to, 16_384, 1 << 20).unwrap();
            let mut back = vec![9; 30_000];
            assert_eq!(to.read_at(&mut back, 0).unwrap(), 20_000);
            let copied = |at: usize| (4096..12_288).contains(&at) || at >= 16_384;
            assert!((0..20_000).all(|at| back[at] == if copied(at) { 7 } else { 0 }));
        }
    }
}
