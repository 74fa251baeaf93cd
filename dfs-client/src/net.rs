//! The library's only interface to the network and the clock. [`tcp::TcpNet`] is the real implementation; a simulator
//! supplies its own.
//!
//! A master link is a single connection. The library dials it, so that its first message can resume the session. It
//! never sends on a link that it did not dial.

pub mod tcp;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::{Step, Timeouts};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::meta::ServerAddr;
use dfs_proto::security::{Export, SquashGroups};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

/// Identifies a connection to the master. Unique within one [`Net`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct LinkId(pub u64);

/// The destination of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peer {
    /// The master, over this connection only.
    Master(LinkId),
    /// A chunk server, over any existing or new connection.
    Server(Arc<ServerAddr>),
}

/// An unsolicited event on a master link.
#[derive(Clone, Debug)]
pub enum Notice {
    /// A one-way message from the master, such as a recall or a hint.
    Frame(LinkId, Frame),
    /// The link has closed.
    Closed(LinkId),
}

/// Applies the notices of a link. Its reader calls this in the order of their arrival.
pub type Notices = Arc<dyn Fn(Notice) + Send + Sync>;

/// The failure of a call.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NetError {
    /// The peer replied with this status and a human-readable detail.
    #[error("{}", .0.describe(.1))]
    Status(Status, String),
    /// No reply in time. Whether the request took effect is unknown.
    #[error("request timed out")]
    Deadline,
    /// The connection broke, or the link has closed. Whether the request took effect is unknown.
    #[error("connection lost")]
    Closed,
    /// No connection could be made, and nothing was sent. `dead` is set if the failure proves that the peer's process
    /// has exited.
    #[error("connection failed")]
    Unreachable { dead: bool },
    /// The request could not be encoded, or the reply does not match its operation.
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

    /// Returns the time since 1970, if it is known. A step forward ends the client's leases, because it may follow a pause of the
    /// machine in which [`Net::now`] stood still.
    fn time_of_day(&self) -> Option<Micros> {
        None
    }

    /// Connects to the leader. The link should close when another master takes over. Incoming messages go to `notices`.
    ///
    /// [`Status::Access`] means that the master refuses this client's credential, and [`Status::NotPermitted`] that the
    /// peer could not be authenticated as a master.
    fn dial_master(&self, notices: Notices) -> impl Future<Output = Result<LinkId, NetError>> + Send;

    /// Returns the limits of this client's credential, as of the last master link.
    fn export(&self) -> Export {
        Export::default()
    }

    /// Returns the supplementary groups that the credential's mapping of users keeps.
    fn squash_groups(&self) -> SquashGroups {
        SquashGroups::default()
    }

    /// Ends a master link; calls on it fail with [`NetError::Closed`].
    fn hang_up(&self, link: LinkId);

    /// Runs `sends`. Its messages to one peer may be batched until it returns.
    fn together(&self, sends: impl FnOnce()) {
        sends();
    }

    /// Wraps each task that the library starts, so that a simulator can decide when it runs.
    fn schedule<F>(&self, task: F) -> impl Future<Output = F::Output> + Send + use<Self, F>
    where
        F: Future + Send + 'static,
    {
        task
    }

    /// Sends a request and waits for its reply, at most `deadline`. A reply other than `Ok` is an error.
    fn call(
        &self,
        to: &Peer,
        out: Outgoing,
        deadline: Duration,
    ) -> impl Future<Output = Result<Frame, NetError>> + Send;

    /// Works like [`Net::call`] on a master link. The link's reader runs `step` on a successful reply before it handles the next reply or
    /// notice, even if the future was dropped. After an error, `step` never runs.
    fn exchange(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: Step,
    ) -> impl Future<Output = Result<(), NetError>> + Send;

    /// Works like [`Net::call`], but may wait beyond `timeouts.stall` while the request or its reply makes progress.
    fn transfer(
        &self,
        to: &Peer,
        out: Outgoing,
        timeouts: Timeouts,
    ) -> impl Future<Output = Result<Frame, NetError>> + Send {
        self.call(to, out, timeouts.stall)
    }

    /// Returns the network's round trip to a connected chunk server without any queueing, or zero if it is unknown.
    fn round_trip(&self, _to: &ServerAddr) -> Duration {
        Duration::ZERO
    }

    /// Prepares for later calls to these chunk servers.
    fn note_servers(&self, _servers: &[ServerAddr]) {}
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
