//! The status codes of the protocol. A code never changes its meaning.
//!
//! The first group reaches applications as errno values, which `dfs-fuse` translates in one place. The second group is
//! internal to dfs, and each of its codes tells the caller how to proceed.

use serde::{Deserialize, Serialize};

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $text:literal;)*) => {
        /// The outcome of a request. `Ok` is 0.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
        #[serde(try_from = "u16", into = "u16")]
        #[repr(u16)]
        pub enum Status {
            $($(#[$doc])* $name = $code,)*
        }

        impl Status {
            /// All statuses, for exhaustive tests.
            pub const ALL: &'static [Status] = &[$(Status::$name),*];

            /// Converts a code from the wire.
            #[must_use]
            pub fn from_code(code: u16) -> Option<Status> {
                match code {
                    $($code => Some(Status::$name),)*
                    _ => None,
                }
            }

            /// Returns a description for display.
            #[must_use]
            pub fn text(self) -> &'static str {
                match self {
                    $(Status::$name => $text,)*
                }
            }
        }
    };
}

statuses! {
    Ok = 0, "done";

    /// ENOENT
    NotFound = 1, "no such file or directory";
    /// EEXIST
    Exists = 2, "file exists";
    /// ENOTDIR
    NotDir = 3, "not a directory";
    /// EISDIR
    IsDir = 4, "is a directory";
    /// ENOTEMPTY
    NotEmpty = 5, "directory not empty";
    /// EACCES
    Access = 6, "permission denied";
    /// EPERM
    NotPermitted = 7, "operation not permitted";
    /// ENAMETOOLONG
    NameTooLong = 8, "name too long";
    /// EINVAL
    Invalid = 9, "invalid argument";
    /// EFBIG
    TooBig = 10, "file too large";
    /// ENOSPC
    NoSpace = 11, "no space left on the chunk servers or the masters";
    /// EMLINK
    TooManyLinks = 12, "too many links";
    /// ENODATA: the extended attribute does not exist.
    NoData = 13, "no such attribute";
    /// ERANGE
    Range = 14, "result too large for the buffer";
    /// EOPNOTSUPP
    NotSupported = 15, "operation not supported";
    /// EIO: no good replica could be read, or written data was lost.
    Io = 16, "input/output error";
    /// ESTALE: the inode no longer exists.
    Stale = 17, "stale file handle";
    /// EBUSY. For an open or a truncation it means ETXTBSY.
    Busy = 18, "resource busy";
    /// EROFS
    ReadOnly = 19, "read-only file system";
    /// ELOOP
    Loop = 20, "too many levels of symbolic links";
    /// E2BIG: an extended attribute is larger than the limit.
    ValueTooBig = 21, "value too large";
    /// EBADF: the handle is not open, or lacks the access mode.
    BadHandle = 22, "bad file handle";
    /// ETIMEDOUT: a request on a `soft` mount timed out.
    TimedOut = 23, "timed out";
    /// EDQUOT
    Quota = 24, "quota exceeded";
    /// EAGAIN: another owner holds a conflicting lock.
    Locked = 25, "locked by another process";
    /// EDEADLK: the lock's holder waits, directly or indirectly, for the caller.
    Deadlock = 26, "resource deadlock avoided";
    /// ENOLCK
    NoLocks = 27, "too many locks";
    /// EINTR: a signal interrupted the wait.
    Interrupted = 28, "interrupted";

    /// The frame or message could not be decoded. The connection is then closed.
    Malformed = 100, "malformed message";
    /// The message exceeds a size limit. The connection is then closed.
    TooLarge = 101, "message over the size limit";
    /// The peer uses another protocol version.
    WrongVersion = 102, "unsupported protocol version";
    /// The peer belongs to another cluster.
    WrongCluster = 103, "belongs to another cluster";
    /// The receiver does not know the operation.
    UnknownOp = 104, "unknown operation";
    /// The first frame of a connection must be HELLO.
    NoHello = 105, "handshake required";
    /// The peer's role may not call this.
    WrongRole = 106, "not allowed for this peer role";
    /// Too many requests are in flight. Retry after a short wait.
    Overloaded = 107, "overloaded, try again";
    /// The deadline passed before the work was done. The outcome of a mutation is then unknown.
    Deadline = 108, "deadline exceeded";
    /// This master is not the leader. The body names the leader if it is known.
    NotLeader = 109, "this master is not the leader";
    /// The master is on hold, because a chunk server knows a newer history. It accepts no changes.
    Hold = 110, "the master is on hold: its metadata may be outdated";
    /// The session has ended or is unknown. Open a new one.
    NoSession = 111, "session ended";
    /// The server has another version of the chunk. Get the current location from the master.
    WrongChunkVersion = 112, "chunk version has changed";
    /// The server's lease has expired, or its membership is not confirmed for this incarnation. Try another member.
    NotServing = 113, "not serving this chunk now";
    /// A write to the range is pending on this server. Read from the primary.
    Redirect = 114, "redirected to the primary replica";
    /// The chunk is being recovered. Retry after a short wait.
    Recovering = 115, "chunk is being recovered, try again";
    /// The data was corrupted in transit. Send it again.
    BadChecksum = 116, "checksum mismatch in transit";
    /// A stored block does not match its checksum. Try another member.
    Corrupt = 117, "stored block is corrupt";
    /// The capability is malformed or expired, or lacks the required right.
    BadCapability = 118, "invalid or expired capability";
    /// The size epoch of a write or commit is outdated. Get the current one from the master.
    OldEpoch = 119, "file was truncated concurrently";
    /// The master's log has lost its last records. Invalidate all cached state and report the loss.
    TailLost = 120, "the master lost its latest log records";
    /// A recovery lost writes that were acknowledged but not synced. Resend them or report EIO.
    Lost = 121, "unsynced writes were lost";
    /// The master needs the caller's supplementary groups. Resend the request with them.
    NeedGroups = 122, "supplementary groups needed";
    /// The operation depends on a connection that has broken.
    Disconnected = 123, "connection lost";
    /// Too few chunk servers are up to place a replica. Retry after a short wait.
    NoServers = 124, "too few live chunk servers";
    /// This identity is registered by another live process.
    AlreadyRegistered = 125, "another process with this identity is running";
    /// The disk failed this operation permanently.
    DiskFailed = 126, "disk failed";
    /// The peer's history is ahead of ours (generation, term or index).
    Behind = 127, "peer has seen newer metadata";
    /// A conflicting grant is being recalled. Retry after a short wait.
    Recalling = 128, "waiting for another client to release its grant, try again";
    /// The receiver does not know the chunk, replica or learner.
    NoChunk = 129, "unknown chunk";
    /// The source of a range copy could not be read, and nothing was written. Fall back to reading and writing.
    NoSource = 130, "the source of a copy could not be read";
}

impl Status {
    /// Joins this status and a peer's detail into one printable line, without repeating the status.
    #[must_use]
    pub fn describe(self, detail: &str) -> String {
        match crate::words::printable(detail) {
            detail if detail.is_empty() => self.to_string(),
            detail if detail.contains(self.text()) => detail.into_owned(),
            detail => format!("{self}: {detail}"),
        }
    }

    /// Returns whether the failure is transient, so that the same request may be sent to the master again after a
    /// short wait. The request has changed nothing, except that its outcome after [`Status::Deadline`] is unknown.
    #[must_use]
    pub fn passes(self) -> bool {
        matches!(
            self,
            Status::Recalling
                | Status::Recovering
                | Status::NoServers
                | Status::Overloaded
                | Status::Deadline
                | Status::Hold
        )
    }
}

impl From<Status> for u16 {
    fn from(status: Status) -> u16 {
        status as u16
    }
}

/// A status number that this build does not know.
#[derive(Debug, thiserror::Error)]
#[error("status {0} is not known to this build")]
pub struct UnknownStatus(pub u16);

impl TryFrom<u16> for Status {
    type Error = UnknownStatus;

    fn try_from(code: u16) -> Result<Status, UnknownStatus> {
        Status::from_code(code).ok_or(UnknownStatus(code))
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for Status {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::CallError;

    #[test]
    fn status_text_is_printed_once() {
        let text = |detail: &str| CallError::Status(Status::Disconnected, detail.to_owned()).to_string();
        assert_eq!(text(""), "connection lost");
        assert_eq!(text("connection lost"), "connection lost");
        assert_eq!(text("a\nb"), r"connection lost: a\nb");
    }
}
