//! The messages with which tools list and evict client sessions.

use serde::{Deserialize, Serialize};

use crate::ids::{OsBootId, SessionId};
use crate::meta::{Done, request};

/// Lists all sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionList {}
request!(SessionList => SessionReports);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionReports {
    pub sessions: Vec<SessionReport>,
    /// How long a session lives after the master last received a message from it.
    pub lease_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionReport {
    pub session: SessionId,
    /// The host name and mount point.
    pub name: String,
    pub os_boot: OsBootId,
    /// Whether the session has a connection.
    pub connected: bool,
    /// The time since its last message.
    pub silent_ms: u64,
    pub open_files: u64,
    /// Locks that its applications hold or wait for.
    pub locks: u64,
    /// An operator has evicted it: its requests are no longer served, and its lease is not renewed.
    pub evicted: bool,
    /// The client's build. `None` if it is disconnected.
    pub version: Option<String>,
}

/// Evicts a session. The master stops serving its requests, including releases, and the session ends when its lease
/// expires.
///
/// Other clients get its locks and grants only then. Until the lease expires by its own clock, a client that receives
/// no messages keeps serving the data that its grants let it cache. The eviction is lost if the master restarts first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EvictSession {
    pub session: SessionId,
}
request!(EvictSession => Done);
