//! The faults that a test has injected. This module decides which calls fail, and the disk applies the effects.

use std::io;
use std::ops::Range;

/// The kinds of call that a fault can match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    Read,
    Write,
    /// `sync_data`, or `sync_dir` when the path is a directory's.
    Sync,
    /// Everything else that changes the disk: create, rename, remove, set_len, allocate, punch.
    Change,
}

/// The state of a filesystem after a fatal error. Reads still work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FsFailure {
    /// Writes still reach the page cache; syncs and metadata changes fail. This is ext4 on Linux 6.1.
    AbortedJournal,
    /// Writes fail too. This is btrfs.
    ReadOnly,
}

/// The range of a fault that matches all calls, including those without a range.
pub(super) const EVERYTHING: Range<u64> = 0..u64::MAX;

#[derive(Clone, Debug)]
struct Fault {
    call: Call,
    prefix: String,
    range: Range<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Faults {
    injected: Vec<Fault>,
    /// Mutating operations so far.
    pub(super) ops: u64,
    fail_at: Option<u64>,
    stop_at: Option<u64>,
    pub(super) cold: bool,
    pub(super) failed: Option<FsFailure>,
}

pub(super) fn eio() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

/// Returns the error for a call while the power is off, or on a handle from before a crash.
pub(super) fn disconnected() -> io::Error {
    io::Error::from_raw_os_error(libc::ENODEV)
}

impl Faults {
    /// Counts the call, and returns an error if it must fail. `range` is empty for calls without one.
    pub(super) fn check(&mut self, call: Call, path: &str, range: Range<u64>) -> io::Result<()> {
        if self.stop_at.is_some_and(|stop| self.ops >= stop) {
            return Err(disconnected());
        }
        match call {
            Call::Read => {}
            Call::Write | Call::Sync | Call::Change => {
                self.ops += 1;
                if self.fail_at == Some(self.ops) {
                    self.fail_at = None;
                    return Err(eio());
                }
            }
        }
        match (self.failed, call) {
            (None, _) | (_, Call::Read) | (Some(FsFailure::AbortedJournal), Call::Write) => {}
            (Some(_), _) => return Err(io::Error::from_raw_os_error(libc::EROFS)),
        }
        if self.hits(call, path, &range) { Err(eio()) } else { Ok(()) }
    }

    /// Returns whether a persistent fault matches the call.
    pub(super) fn hits(&self, call: Call, path: &str, range: &Range<u64>) -> bool {
        self.injected.iter().any(|injected| {
            injected.call == call
                && path.starts_with(&injected.prefix)
                && if range.is_empty() {
                    injected.range == EVERYTHING
                } else {
                    injected.range.start < range.end && range.start < injected.range.end
                }
        })
    }

    pub(super) fn fail(&mut self, call: Call, prefix: &str, range: Range<u64>) {
        self.injected.push(Fault { call, prefix: prefix.to_owned(), range });
    }

    pub(super) fn fail_nth(&mut self, n: u64) {
        self.fail_at = Some(self.ops + n);
    }

    pub(super) fn stop_after(&mut self, n: u64) {
        self.stop_at = Some(self.ops + n);
    }

    pub(super) fn stopped(&self) -> bool {
        self.stop_at.is_some_and(|stop| self.ops >= stop)
    }

    pub(super) fn power_on(&mut self) {
        self.stop_at = None;
    }

    pub(super) fn heal(&mut self) {
        *self = Faults { ops: self.ops, cold: self.cold, stop_at: self.stop_at, ..Faults::default() };
    }
}
