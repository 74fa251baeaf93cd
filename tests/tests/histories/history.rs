//! The record of the calls on one file: who made each, when it began and ended, and what it returned.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;

/// The length of the number that written data repeats.
pub(crate) const STAMP_LEN: usize = 8;

#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Data(pub(crate) Arc<Vec<u8>>);

impl Data {
    /// Returns `len` bytes that repeat `number` as text. They contain no zero byte.
    pub(crate) fn stamped(number: u64, len: usize) -> Data {
        let mut bytes = format!("{number:07},").repeat(len.div_ceil(STAMP_LEN)).into_bytes();
        bytes.truncate(len);
        bytes.into()
    }

    /// Returns the number of the stamp that begins at `at`.
    pub(crate) fn stamp_at(&self, at: usize) -> Option<u64> {
        str::from_utf8(self.0.get(at..at + STAMP_LEN - 1)?).ok()?.parse().ok()
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len() as u64
    }
}

impl From<Vec<u8>> for Data {
    fn from(bytes: Vec<u8>) -> Data {
        Data(Arc::new(bytes))
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (len, shown) = (self.0.len(), self.0.len().min(STAMP_LEN));
        let (first, last) = (self.0[..shown].escape_ascii(), self.0[len - shown..].escape_ascii());
        write!(f, "{len} bytes \"{first}\"..\"{last}\"")
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockKind {
    Flock,
    Posix,
    OpenFile,
}

/// A call. Names are relative to the workload's directory, and calls without one use the process's descriptor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Op {
    Open(String, OFlags),
    Close,
    Sync,
    Read {
        at: u64,
        len: usize,
    },
    Write {
        at: u64,
        data: Data,
    },
    /// Writes through a shared mapping, and syncs it.
    Store {
        at: u64,
        data: Data,
    },
    /// Uses `RWF_APPEND` unless the descriptor has `O_APPEND`, and many buffers for data with an odd stamp.
    Append(Data),
    /// Makes an asynchronous write past the end, from an unmapped buffer. It succeeds if that fails with EFAULT.
    FailWrite,
    Truncate(u64),
    /// Extends the file to at least this size.
    Allocate(u64),
    Punch {
        at: u64,
        len: usize,
    },
    Fstat,
    SeekEnd,
    Lock(LockKind),
    Unlock(LockKind),
    /// Takes a lock without waiting, and keeps it.
    TryLock(LockKind),
    Stat(String),
    /// Lists the name's directory, and fails with ENOENT if the listing lacks the name.
    List(String),
    Chmod(String, u32),
    /// Sets the mtime to this second, which is before 2001.
    Utime(String, i64),
    SetXattr(String, Data),
    GetXattr(String),
    Rename(String, String),
    Link(String, String),
    Unlink(String),
    /// Writes a new file, and renames it to this name.
    Publish(String, Data),
    /// Opens, reads and closes a file.
    Fetch(String),
    /// Creates a symlink with this target, and renames it to this name.
    PublishSymlink(String, Data),
    ReadLink(String),
}

impl Op {
    /// Returns the name that the call looks up. The call fails with ENOENT if that is absent.
    pub(crate) fn looks_up(&self) -> Option<&str> {
        match self {
            Op::Open(_, flags) if flags.contains(OFlags::CREATE) => None,
            Op::Open(name, _)
            | Op::Stat(name)
            | Op::List(name)
            | Op::Chmod(name, _)
            | Op::Utime(name, _)
            | Op::SetXattr(name, _)
            | Op::GetXattr(name)
            | Op::Rename(name, _)
            | Op::Link(name, _)
            | Op::Unlink(name)
            | Op::Fetch(name)
            | Op::ReadLink(name) => Some(name),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Attr {
    pub(crate) size: u64,
    pub(crate) mode: u32,
    pub(crate) links: u64,
    /// The second that [`Op::Utime`] has set, or `None` for the time of a write.
    pub(crate) mtime: Option<i64>,
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Done,
    Bytes(Data),
    Size(u64),
    Attr(Attr),
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// The mount and the process.
    pub(crate) caller: Arc<str>,
    pub(crate) began: Duration,
    pub(crate) ended: Duration,
    pub(crate) op: Op,
    pub(crate) result: Result<Reply, Errno>,
}

impl Call {
    pub(crate) fn precedes(&self, other: &Call) -> bool {
        self.ended < other.began
    }

    /// Formats the call as one line, with its times in milliseconds since `origin`.
    pub(crate) fn line(&self, origin: Duration) -> String {
        let [began, ended] = [self.began, self.ended].map(|time| (time - origin).as_secs_f64() * 1e3);
        let result = match &self.result {
            Ok(Reply::Done) => String::new(),
            Ok(reply) => format!(" = {reply:?}"),
            Err(errno) => format!(" = {errno}"),
        };
        format!("{began:10.3} {ended:10.3}  {:22} {:?}{result}", self.caller, self.op)
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    calls: Mutex<Vec<Call>>,
    stamps: AtomicU64,
}

impl History {
    pub(crate) fn record(&self, call: Call) {
        self.calls.lock().expect("no panic while recording").push(call);
    }

    /// Returns the calls in the order in which they began.
    pub(crate) fn calls(&self) -> Vec<Call> {
        let mut calls = self.calls.lock().expect("no panic while recording").clone();
        calls.sort_by_key(|call| call.began);
        calls
    }

    /// Returns a number that this history has not used.
    pub(crate) fn next_stamp(&self) -> u64 {
        self.stamps.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn new_data(&self, len: usize) -> Data {
        Data::stamped(self.next_stamp(), len)
    }
}
