//! The timeouts of administrative calls, and the failures after which a call may be repeated.

use std::time::Duration;

use dfs_proto::conn::CallError;
use dfs_proto::protect::SNAPSHOT_DEADLINE_MS;
use dfs_proto::request::Op;
use dfs_proto::security::{KeyError, random_bytes};
use dfs_proto::status::Status;

/// The limit for connecting. It covers an election or a log replay on a busy machine, and does not yet look like a hang.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for a reply for which the master may have to wait for a chunk server's disks.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause between two attempts.
pub const PAUSE: Duration = Duration::from_millis(100);

/// Returns a number by which the master recognises a repeated request.
pub fn new_token() -> Result<u64, KeyError> {
    random_bytes().map(u64::from_le_bytes)
}

/// Adds the time that the operation itself may take on the master to `base`.
pub fn timeout(op: Op, base: Duration) -> Duration {
    base + Duration::from_millis(if op == Op::CreateSnapshot { SNAPSHOT_DEADLINE_MS } else { 0 })
}

/// A failure that a later attempt may not meet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transient {
    /// The request had no effect. It needs a new connection.
    NotLeader,
    /// The request may have taken effect, so only an idempotent one may be repeated. It needs a new connection.
    Lost,
    /// The master cannot serve the request yet. The connection is still usable.
    Deferred,
}

impl Transient {
    pub fn of(error: &CallError) -> Option<Transient> {
        match error {
            CallError::Status(Status::NotLeader, _) => Some(Transient::NotLeader),
            CallError::Closed | CallError::Deadline | CallError::Connect(_) => Some(Transient::Lost),
            CallError::Status(Status::Recovering | Status::Recalling | Status::Overloaded, _) => {
                Some(Transient::Deferred)
            }
            _ => None,
        }
    }
}

/// Returns the status of the request that caused `error`.
pub fn status_of(error: &anyhow::Error) -> Option<Status> {
    cause_of(error).map(CallError::status)
}

/// Returns the failed request that caused `error`.
pub fn cause_of(error: &anyhow::Error) -> Option<&CallError> {
    error.chain().find_map(|cause| cause.downcast_ref())
}
