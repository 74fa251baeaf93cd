//! An in-memory disk, served as the only file of a FUSE mount to back a loop device. It can record every write and
//! flush in order of arrival.
//!
//! The kernel writes through to this server, and sends an fsync for each flush of the loop device. The recorded order
//! is therefore the device's: a write that completed before a flush was issued precedes that flush.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo,
    LockOwner, MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite, Request,
    WriteFlags,
};
use tempfile::TempDir;

/// The file's name on the mount.
const NAME: &str = "image";
const FILE: INodeNo = INodeNo(2);
/// Only the file's contents change, and those changes go through this server.
const TTL: Duration = Duration::from_secs(3600);
const SECTOR: u32 = 512;

/// A request to the device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    Write {
        offset: usize,
        data: Vec<u8>,
    },
    /// Makes all earlier writes durable.
    Flush,
}

/// The device's contents and recorded events.
#[derive(Debug, Default)]
struct DeviceState {
    bytes: Vec<u8>,
    recording: bool,
    events: Vec<Event>,
}

/// A mounted recording device.
#[derive(Debug)]
pub struct Device {
    state: Arc<Mutex<DeviceState>>,
    // Must be dropped before its mount point.
    session: Option<BackgroundSession>,
    dir: TempDir,
}

fn locked(state: &Mutex<DeviceState>) -> MutexGuard<'_, DeviceState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Device {
    /// Creates a device filled with zeros.
    ///
    /// # Errors
    /// When the FUSE mount fails.
    pub fn new(bytes: usize) -> anyhow::Result<Device> {
        let dir = TempDir::with_prefix("dfs-device.")?;
        let state = Arc::new(Mutex::new(DeviceState { bytes: vec![0; bytes], ..DeviceState::default() }));
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("dfs-device".to_owned())];
        let session = fuser::spawn_mount(Server { state: Arc::clone(&state) }, dir.path(), &config);
        let session = Some(session.context("cannot mount the recording device")?);
        Ok(Device { state, session, dir })
    }

    /// Returns the backing file for a loop device.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.dir.path().join(NAME)
    }

    /// Starts recording, and returns the current contents.
    #[must_use]
    pub fn record(&self) -> Vec<u8> {
        let mut state = locked(&self.state);
        state.recording = true;
        state.bytes.clone()
    }

    /// Returns the number of recorded events.
    #[must_use]
    pub fn position(&self) -> usize {
        locked(&self.state).events.len()
    }

    /// Stops recording, and returns the events.
    #[must_use]
    pub fn take(&self) -> Vec<Event> {
        let mut state = locked(&self.state);
        state.recording = false;
        std::mem::take(&mut state.events)
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.session.take().map(BackgroundSession::umount_and_join) {
            eprintln!("left behind: {}: {error}", self.dir.path().display());
        }
    }
}

struct Server {
    state: Arc<Mutex<DeviceState>>,
}

impl Server {
    fn attr(&self, ino: INodeNo) -> FileAttr {
        let size = locked(&self.state).bytes.len() as u64;
        let dir = ino == INodeNo::ROOT;
        FileAttr {
            ino,
            size: if dir { 0 } else { size },
            blocks: size / u64::from(SECTOR),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if dir { FileType::Directory } else { FileType::RegularFile },
            perm: if dir { 0o700 } else { 0o600 },
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: SECTOR,
            flags: 0,
        }
    }
}

/// Clamps a request's range to the device. Returns `None` if it starts beyond the end.
fn range(offset: u64, len: usize, size: usize) -> Option<std::ops::Range<usize>> {
    let first = usize::try_from(offset).ok().filter(|first| *first <= size)?;
    Some(first..first.checked_add(len)?.min(size))
}

impl Filesystem for Server {
    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if parent == INodeNo::ROOT && name == NAME {
            reply.entry(&TTL, &self.attr(FILE), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &self.attr(ino));
    }

    fn read(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let state = locked(&self.state);
        let len = usize::try_from(size).unwrap_or(0);
        match range(offset, len, state.bytes.len()) {
            Some(range) => reply.data(&state.bytes[range]),
            None => reply.data(&[]),
        }
    }

    fn write(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut state = locked(&self.state);
        match range(offset, data.len(), state.bytes.len()).filter(|range| range.len() == data.len()) {
            Some(range) => {
                let offset = range.start;
                state.bytes[range].copy_from_slice(data);
                if state.recording {
                    state.events.push(Event::Write { offset, data: data.to_vec() });
                }
                reply.written(u32::try_from(data.len()).unwrap_or(0));
            }
            None => reply.error(Errno::ENOSPC),
        }
    }

    fn fsync(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let mut state = locked(&self.state);
        if state.recording {
            state.events.push(Event::Flush);
        }
        reply.ok();
    }

    fn flush(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }
}
