//! Locks of files, held for all mounts at the master: fcntl(2) and flock(2).
//!
//! They are soft, like opens: a new leader learns them from the sessions that resume, and they end with their session. An
//! owner is what the kernel of one mount calls one, and means nothing on another.
//!
//! None of these is repeated under an id: the master takes them in the order of the session's one connection, and from no
//! connection but the last. A mount that has no answer asks the same again before it asks for anything else of that file's
//! locks.

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::locks::{LockKind, Range};
use crate::meta::{Done, request};
use crate::request::{Op, Request};

/// Locks a range, or unlocks it, in place of what the owner has of it.
///
/// `Locked` when another's lock stands in the way and `wait` is not given; `Deadlock` when waiting would be for ever;
/// `NoLocks`; `Stale` for a file that the session has not open; `Recalling` while sessions that may hold a lock have
/// still to come back to a new leader: the client repeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetLock {
    pub ino: Ino,
    pub owner: u64,
    /// The holder's process, tagged with the [`LockClass`](crate::locks::LockClass).
    pub pid: u32,
    pub range: Range,
    /// None unlocks.
    pub kind: Option<LockKind>,
    /// Waits in line under this number, which is the session's own, until the lock can be had: then the master has given
    /// it already, says so with [`LockGiven`], and answers the same request with true.
    pub wait: Option<u64>,
}
request!(SetLock => LockSet);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockSet {
    /// False: it waits.
    pub held: bool,
}

/// Leaves the line. True: it was given meanwhile, and is held.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CancelLock {
    pub ino: Ino,
    pub owner: u64,
    pub range: Range,
    pub kind: LockKind,
    pub wait: u64,
}
request!(CancelLock => LockSet);

impl CancelLock {
    /// A `wait` number that no request has. It announces a close that may release the owner's locks. A master that does not know
    /// the number finds nothing to cancel.
    pub const CLOSING: u64 = 0;
    /// How long after that announcement conflicting non-blocking requests wait for the release.
    pub const CLOSING_MS: u64 = 250;
}

/// Who would keep the owner from locking.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TestLock {
    pub ino: Ino,
    pub owner: u64,
    pub range: Range,
    pub kind: LockKind,
}
request!(TestLock => LockTested);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockTested {
    pub held: Option<LockHeld>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockHeld {
    pub range: Range,
    pub kind: LockKind,
    /// 0 for a process of another mount: its number means nothing here.
    pub pid: u32,
}

/// A lock that a session held when its connection broke.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockClaim {
    pub ino: Ino,
    pub owner: u64,
    pub pid: u32,
    pub range: Range,
    pub kind: LockKind,
}

/// Master to client, one way: the session has the lock that it waits for under this number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockGiven {
    pub ino: Ino,
    pub wait: u64,
}
request!(LockGiven => Done);
