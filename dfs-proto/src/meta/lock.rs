//! Cluster-wide fcntl(2) and flock(2) locks, managed by the master.
//!
//! Like opens, locks are soft state: a new leader learns them from the sessions that resume, and they end with their
//! session. A lock owner is an identifier from one client's kernel, and has no meaning on another client.
//!
//! These requests carry no request ID. The master handles them in the order of the session's latest connection, and
//! accepts none from an older one. A client that gets no reply repeats the request before it sends any other lock
//! request for that file.

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::locks::{LockKind, Range};
use crate::meta::{Done, request};

/// Locks or unlocks a range, replacing the owner's existing locks in it.
///
/// Fails with:
/// - `Locked` if another owner holds a conflicting lock and `wait` is `None`;
/// - `Deadlock` if waiting would deadlock;
/// - `NoLocks` if there are too many locks;
/// - `Stale` if the session does not have the file open;
/// - `Recalling` while sessions that may hold a lock have yet to resume with a new leader. The client then retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetLock {
    pub ino: Ino,
    pub owner: u64,
    /// The holder's process, tagged with the [`LockClass`](crate::locks::LockClass).
    pub pid: u32,
    pub range: Range,
    /// `None` unlocks the range.
    pub kind: Option<LockKind>,
    /// Queues a blocked request under this number, which is unique in the session. When the lock becomes free, the
    /// master grants it and sends [`LockGiven`]. A repeat of the request then returns `held: true`.
    pub wait: Option<u64>,
}
request!(SetLock => LockSet);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockSet {
    /// False if the request is queued.
    pub held: bool,
}

/// Cancels a queued request. The reply has `held: true` if the lock was granted meanwhile; it then remains held.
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

/// Finds a lock that conflicts with this one, as F_GETLK does.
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
    /// 0 for a process of another client, whose ID has no meaning to the caller.
    pub pid: u32,
}

/// A lock that a session held when its connection broke, and reclaims.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockClaim {
    pub ino: Ino,
    pub owner: u64,
    pub pid: u32,
    pub range: Range,
    pub kind: LockKind,
}

/// Master to client, one-way: the lock that was queued under the number `wait` is now granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockGiven {
    pub ino: Ino,
    pub wait: u64,
}
request!(LockGiven => Done);
