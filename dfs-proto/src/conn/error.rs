//! The errors of calling, connecting and listening.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::conn::PeerAddr;
use crate::frame::{DecodeError, EncodeError, TooLong};
use crate::header::FrameError;
use crate::ids::ClusterId;
use crate::status::Status;

/// Why a call failed. Except for [`CallError::Status`], [`CallError::Encode`] and [`CallError::TooLong`], it is unknown
/// whether the request took effect.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The peer replied with an error status and a possibly empty detail for display.
    #[error("{}", .0.describe(.1))]
    Status(Status, String),
    /// No reply came in time.
    #[error("request timed out")]
    Deadline,
    /// The connection broke or was closed before the reply came.
    #[error("connection closed before the reply")]
    Closed,
    /// The call needed a new connection, which could not be established.
    #[error(transparent)]
    Connect(#[from] ConnError),
    /// The reply is not a valid message of the request's reply type.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The request could not be encoded. Nothing was sent.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// The request exceeds the size limits. Nothing was sent.
    #[error(transparent)]
    TooLong(#[from] TooLong),
}

impl CallError {
    /// Returns the closest status, for callers that handle only statuses.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            CallError::Status(status, _) => *status,
            CallError::Deadline => Status::Deadline,
            CallError::Closed | CallError::Connect(_) => Status::Disconnected,
            CallError::Decode(_) | CallError::Encode(_) => Status::Malformed,
            CallError::TooLong(_) => Status::TooLarge,
        }
    }
}

/// Why a connection could not be established.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnError {
    /// No process listens at the address. On a Unix socket, this proves that the listener is dead. On TCP it does not,
    /// because the refusal may come from another network namespace or host.
    #[error("{addr}: connection refused")]
    Refused {
        addr: PeerAddr,
        /// Whether it is a Unix socket.
        unix: bool,
    },
    /// Dialling failed for another reason.
    #[error("{addr}: {source}")]
    Unreachable { addr: PeerAddr, source: Arc<io::Error> },
    /// The connection and handshake timed out.
    #[error("{addr}: connection timed out")]
    TimedOut { addr: PeerAddr },
    /// The peer refused the handshake.
    #[error("{addr} refused: {}", .status.describe(.detail))]
    Handshake {
        addr: PeerAddr,
        status: Status,
        /// The explanation, for display.
        detail: String,
    },
    /// The peer could not be authenticated.
    #[error("cannot authenticate {addr}: {why}")]
    Untrusted {
        addr: PeerAddr,
        /// The reason and the remedy.
        why: String,
    },
    /// This process refused the peer's handshake.
    #[error("refused {addr}: {status}: {detail}")]
    Stranger {
        addr: PeerAddr,
        /// The status that was sent to the peer.
        status: Status,
        /// The explanation, for display.
        detail: String,
    },
    /// The dialled peer belongs to another cluster.
    #[error("{addr} belongs to cluster {theirs}, not to {ours}")]
    WrongCluster { addr: PeerAddr, ours: ClusterId, theirs: ClusterId },
    /// The peer sent bytes that are not a valid frame.
    #[error("{addr}: {source}")]
    Frame { addr: PeerAddr, source: FrameError },
    /// The connection ended during the handshake.
    #[error("{addr}: closed during the handshake")]
    Closed { addr: PeerAddr },
    /// A recent dial failed, and its backoff has not expired.
    #[error("{last} (retrying in {retry_in:?})")]
    BackedOff {
        /// The time until a call will dial again.
        retry_in: Duration,
        /// The last dial's error.
        last: Box<ConnError>,
    },
}

impl ConnError {
    /// Returns whether the error proves that no process currently serves the address.
    #[must_use]
    pub fn proves_death(&self) -> bool {
        matches!(self, ConnError::Refused { unix: true, .. })
    }
}

/// Why an address could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process listens there.
    #[error("{0} is in use by another process")]
    InUse(PeerAddr),
    /// The socket's path exists but is not a socket. The file is left untouched.
    #[error("{0} exists and is not a socket")]
    NotASocket(PeerAddr),
    /// Any other system error.
    #[error("cannot listen at {addr}: {source}")]
    Io { addr: PeerAddr, source: io::Error },
}
