//! An application that makes calls on one mount, and records them in a history.

use std::fs::File;
use std::io::{IoSlice, Read};
use std::os::fd::{AsFd, AsRawFd, IntoRawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_tests::real::{aio, clock, mapping::Mapping, mounts, threads};
use rustix::fs::{
    self, AtFlags, CWD, FallocateFlags, Mode, OFlags, SeekFrom, Timespec, Timestamps, XattrFlags,
};
use rustix::io::{Errno, ReadWriteFlags, Result};

use crate::history::{Attr, Call, Data, History, LockKind, Op, Reply};
use crate::model::MODE;
use crate::planted::Planted;

pub(crate) const MOUNTS: [&str; 3] = ["plain", "cached", "writebehind"];
const XATTR: &str = "user.value";
/// An earlier mtime was set by [`Op::Utime`].
const RECENT: i64 = 1_000_000_000;

/// One directory, as each of the three mounts shows it.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    pub(crate) dirs: [PathBuf; 3],
    /// Set if a local directory stands in for all mounts.
    pub(crate) planted: Option<Planted>,
}

impl Site {
    /// Creates a subdirectory through one mount.
    pub(crate) fn create(&self, name: &str, mount: usize) -> Site {
        let dirs = self.dirs.each_ref().map(|dir| dir.join(name));
        std::fs::create_dir(&dirs[mount]).expect("a new directory");
        Site { dirs, planted: self.planted }
    }

    /// Drops the calling thread's privileges.
    pub(crate) fn enter(&self) {
        if self.planted.is_none() {
            threads::become_user().expect("the test runs as root");
        }
    }

    pub(crate) fn process(&self, history: &Arc<History>, mount: usize, name: &str) -> Process {
        Process {
            name: format!("{}:{name}", MOUNTS[mount]).into(),
            dir: self.dirs[mount].clone(),
            history: Arc::clone(history),
            planted: self.planted,
            file: None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) name: Arc<str>,
    pub(crate) dir: PathBuf,
    pub(crate) history: Arc<History>,
    planted: Option<Planted>,
    file: Option<File>,
}

impl Process {
    /// Makes a call. The checker judges its errors, so the caller may ignore them.
    pub(crate) fn call(&mut self, op: Op) -> Option<Reply> {
        let (began, planted, history) = (clock::now(), self.planted, Arc::clone(&self.history));
        let result = match planted {
            Some(planted) => planted.distort(&op, &history, |op| self.run(op)),
            None => self.run(&op),
        };
        let (caller, ended) = (Arc::clone(&self.name), clock::now());
        history.record(Call { caller, began, ended, op, result: result.clone() });
        result.ok()
    }

    /// Opens a file unless one is open. Returns whether one is open then.
    pub(crate) fn open(&mut self, name: &str, flags: OFlags) -> bool {
        self.is_open() || self.call(Op::Open(name.into(), flags)).is_some()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn close(&mut self) {
        if self.is_open() {
            self.call(Op::Close);
        }
    }

    pub(crate) fn read(&mut self, at: u64, len: usize) -> Data {
        if let Some(Reply::Bytes(data)) = self.call(Op::Read { at, len }) { data } else { Data::default() }
    }

    pub(crate) fn write(&mut self, at: u64, len: usize) {
        self.call(Op::Write { at, data: self.history.new_data(len) });
    }

    pub(crate) fn append(&mut self, len: usize) {
        self.call(Op::Append(self.history.new_data(len)));
    }

    fn run(&mut self, op: &Op) -> Result<Reply> {
        let path = |name: &str| self.dir.join(name);
        let temporary = || path(&format!("tmp-{}", self.name));
        match op {
            Op::Open(name, flags) => self.file = Some(open(&path(name), *flags)?),
            Op::Close => close(self.file.take().ok_or(Errno::BADF)?)?,
            Op::Stat(name) => return fs::stat(path(name)).map(attr),
            Op::List(name) => list(&path(name))?,
            Op::Chmod(name, mode) => fs::chmod(path(name), Mode::from_raw_mode(*mode))?,
            Op::Utime(name, second) => {
                let time = Timespec { tv_sec: *second, tv_nsec: 0 };
                let times = Timestamps { last_access: time, last_modification: time };
                fs::utimensat(CWD, path(name), &times, AtFlags::empty())?;
            }
            Op::SetXattr(name, value) => fs::setxattr(path(name), XATTR, &value.0, XattrFlags::empty())?,
            Op::GetXattr(name) => {
                return fill(256, |buffer| match fs::getxattr(path(name), XATTR, buffer) {
                    Err(Errno::NODATA) => Ok(0),
                    result => result,
                });
            }
            Op::Rename(from, to) => fs::rename(path(from), path(to))?,
            Op::Link(from, to) => fs::link(path(from), path(to))?,
            Op::Unlink(name) => fs::unlink(path(name))?,
            Op::Publish(name, data) => {
                let file = open(&temporary(), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
                whole(data, rustix::io::write(&file, &data.0)?)?;
                close(file)?;
                fs::rename(temporary(), path(name))?;
            }
            Op::Fetch(name) => {
                let mut bytes = Vec::new();
                open(&path(name), OFlags::RDONLY)?.read_to_end(&mut bytes).map_err(|error| errno(&error))?;
                return Ok(Reply::Bytes(bytes.into()));
            }
            Op::PublishSymlink(name, target) => {
                fs::symlink(target.0.as_slice(), temporary())?;
                fs::rename(temporary(), path(name))?;
            }
            Op::ReadLink(name) => return Ok(Reply::Bytes(fs::readlink(path(name), [])?.into_bytes().into())),
            _ => return run_on(self.file.as_ref().ok_or(Errno::BADF)?, op),
        }
        Ok(Reply::Done)
    }
}

fn run_on(file: &File, op: &Op) -> Result<Reply> {
    match op {
        Op::Sync => fs::fsync(file)?,
        Op::Read { at, len } => return fill(*len, |buffer| rustix::io::pread(file, buffer, *at)),
        Op::Write { at, data } => whole(data, rustix::io::pwrite(file, &data.0, *at)?)?,
        Op::Store { at, data } => store(file, *at, data)?,
        Op::Append(data) => append(file, data)?,
        Op::FailWrite => match aio::write_unreadable(file.as_fd(), 1 << 30) {
            Err(Errno::FAULT) => {}
            other => return Err(other.err().unwrap_or(Errno::MSGSIZE)),
        },
        Op::Truncate(size) => fs::ftruncate(file, *size)?,
        Op::Allocate(size) => fs::fallocate(file, FallocateFlags::empty(), size - 1, 1)?,
        Op::Punch { at, len } => {
            fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, *at, *len as u64)?;
        }
        Op::Fstat => return fs::fstat(file).map(attr),
        Op::SeekEnd => return fs::seek(file, SeekFrom::End(0)).map(Reply::Size),
        Op::Lock(kind) | Op::TryLock(kind) | Op::Unlock(kind) => lock(file, *kind, op)?,
        _ => unreachable!("{op:?} uses no descriptor"),
    }
    Ok(Reply::Done)
}

fn store(file: &File, at: u64, data: &Data) -> Result<()> {
    /// A multiple of every page size.
    const ALIGNMENT: u64 = 1 << 16;
    let within = usize::try_from(at % ALIGNMENT).expect("a small offset");
    match Mapping::new(file, at - at % ALIGNMENT, within + data.0.len()) {
        Ok(mapping) => (mapping.store(within, &data.0), mapping.sync()).1,
        // Such a kernel maps only descriptors that were opened before the file became shared.
        Err(Errno::NODEV) if !mounts::is_kernel_at_least(6, 6) => {
            whole(data, rustix::io::pwrite(file, &data.0, at)?)
        }
        Err(errno) => Err(errno),
    }
}

fn append(file: &File, data: &Data) -> Result<()> {
    let buffers = if data.stamp_at(0).is_some_and(|stamp| stamp % 2 == 1) { 400 } else { 1 };
    let parts: Vec<_> = data.0.chunks(data.0.len().div_ceil(buffers)).map(IoSlice::new).collect();
    let written = match (fs::fcntl_getfl(file)?.contains(OFlags::APPEND), buffers) {
        (true, 1) => rustix::io::write(file, &data.0),
        (true, _) => rustix::io::writev(file, &parts),
        (false, _) => rustix::io::pwritev2(file, &parts, 0, ReadWriteFlags::APPEND),
    };
    whole(data, written?)
}

fn open(path: &Path, flags: OFlags) -> Result<File> {
    fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(MODE)).map(File::from)
}

fn close(file: File) -> Result<()> {
    // SAFETY: the descriptor is open, and nothing else owns it.
    status(unsafe { libc::close(file.into_raw_fd()) })
}

fn lock(file: &File, kind: LockKind, op: &Op) -> Result<()> {
    let (waits, unlocks) = (matches!(op, Op::Lock(_)), matches!(op, Op::Unlock(_)));
    let command = match (kind, waits) {
        (LockKind::Flock, true) => return fs::flock(file, fs::FlockOperation::LockExclusive),
        (LockKind::Flock, _) if unlocks => return fs::flock(file, fs::FlockOperation::Unlock),
        (LockKind::Flock, false) => return fs::flock(file, fs::FlockOperation::NonBlockingLockExclusive),
        (LockKind::Posix, true) => libc::F_SETLKW,
        (LockKind::Posix, false) => libc::F_SETLK,
        (LockKind::OpenFile, true) => libc::F_OFD_SETLKW,
        (LockKind::OpenFile, false) => libc::F_OFD_SETLK,
    };
    let l_type = i16::try_from(if unlocks { libc::F_UNLCK } else { libc::F_WRLCK }).expect("a lock type");
    let whole_file = libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: these commands only read the structure, which outlives the call.
    status(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const whole_file) })
}

fn list(path: &Path) -> Result<()> {
    let entries = std::fs::read_dir(path.parent().expect("a name in a directory"));
    let entries =
        entries.and_then(Iterator::collect::<std::io::Result<Vec<_>>>).map_err(|error| errno(&error))?;
    if entries.iter().any(|entry| entry.path() == path) { Ok(()) } else { Err(Errno::NOENT) }
}

fn fill(len: usize, read: impl FnOnce(&mut [u8]) -> Result<usize>) -> Result<Reply> {
    let mut buffer = vec![0; len];
    let len = read(&mut buffer)?;
    Ok(Reply::Bytes(buffer[..len].to_vec().into()))
}

/// Reports a short write as EMSGSIZE, which no filesystem returns.
fn whole(data: &Data, written: usize) -> Result<()> {
    if written == data.0.len() { Ok(()) } else { Err(Errno::MSGSIZE) }
}

fn attr(stat: fs::Stat) -> Reply {
    #[allow(clippy::useless_conversion, reason = "the type depends on the architecture")]
    let links = u64::from(stat.st_nlink);
    let mtime = Some(stat.st_mtime).filter(|second| *second < RECENT);
    Reply::Attr(Attr { size: stat.st_size.cast_unsigned(), mode: stat.st_mode & 0o7777, links, mtime })
}

fn status(result: libc::c_int) -> Result<()> {
    if result == 0 { Ok(()) } else { Err(errno(&std::io::Error::last_os_error())) }
}

fn errno(error: &std::io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}
