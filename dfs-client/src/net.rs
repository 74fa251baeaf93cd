//! The library's only interface to the network and the clock. [`tcp::TcpNet`] is the real implementation; a simulator
//! supplies its own.
//!
//! A master link is a single connection. The library dials it, so that its first message can resume the session. It
//! never sends on a link that it did not dial.

pub mod tcp;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::meta::ServerAddr;
use dfs_proto::security::Export;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use tokio::sync::mpsc;

/// A connection to the master: no two of a [`Net`] have the same number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct LinkId(pub u64);

/// Whom a call goes to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peer {
    /// The master, over this connection and no other.
    Master(LinkId),
    /// A chunk server, over whatever connection there is or can be made.
    Server(Arc<ServerAddr>),
}

/// What a master link brings without being asked.
#[derive(Clone, Debug)]
pub enum Notice {
    /// A one-way request of the master: a recall, a hint.
    Frame(LinkId, Frame),
    /// The link is over.
    Closed(LinkId),
}

/// Where notices go. Bounded: what does not fit is dropped, which is safe because the master repeats
/// recalls and the rest are hints.
pub type Notices = mpsc::Sender<Notice>;

/// How many notices wait at most: a second's worth of recalls of a busy client.
pub const NOTICES_MAX: usize = 4096;

/// Why a call brought no good reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NetError {
    /// The peer answered with this status; the text is for people.
    #[error("{}", .0.describe(.1))]
    Status(Status, String),
    /// No reply in time. Whether the request took effect is unknown.
    #[error("request timed out")]
    Deadline,
    /// The connection broke, or this link is over. Whether the request took effect is unknown.
    #[error("connection lost")]
    Closed,
    /// No connection could be made; nothing was sent. `dead` when the way it failed proves that the
    /// peer's process is gone.
    #[error("connection failed")]
    Unreachable { dead: bool },
    /// The request could not be sent as it is, or the reply is not what its operation has.
    #[error("malformed message")]
    Malformed,
}

impl NetError {
    /// Returns whether one side of a master link does not accept the other's credential, which only an operator can change.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self, NetError::Status(Status::Access | Status::NotPermitted, _))
    }

    /// Returns the status that best describes the failure.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            NetError::Status(status, _) => *status,
            NetError::Deadline => Status::Deadline,
            NetError::Closed | NetError::Unreachable { .. } => Status::Disconnected,
            NetError::Malformed => Status::Malformed,
        }
    }
}

/// The network and the clock.
pub trait Net: Clone + Send + Sync + 'static {
    /// Returns the time on a monotonic clock that keeps running while the machine sleeps.
    fn now(&self) -> Micros;

    /// Connects to the leader. The link should close when another master takes over. Incoming messages go to `notices`.
    ///
    /// [`Status::Access`] means that the master refuses this client's credential, and [`Status::NotPermitted`] that the
    /// peer could not be authenticated as a master.
    fn dial_master(&self, notices: Notices) -> impl Future<Output = Result<LinkId, NetError>> + Send;

    /// Returns the limits of this client's credential, as of the last master link.
    fn export(&self) -> Export {
        Export::default()
    }

    /// Ends a master link; calls on it fail with [`NetError::Closed`].
    fn hang_up(&self, link: LinkId);

    /// Runs `sends`. Its messages to one peer may be batched until it returns.
    fn together(&self, sends: impl FnOnce()) {
        sends();
    }

    /// Sends a request and waits for its reply, at most `deadline`. A reply other than `Ok` is an error.
    fn call(
        &self,
        to: &Peer,
        out: Outgoing,
        deadline: Duration,
    ) -> impl Future<Output = Result<Frame, NetError>> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_not_repeated_and_detail_is_escaped() {
        let text = Status::Io.text();
        let message = |detail: &str| NetError::Status(Status::Io, detail.to_owned()).to_string();
        assert_eq!([message(""), message(text)], [text, text]);
        assert_eq!(message("a\nb"), format!("{text}: a\\nb"));
    }
}
