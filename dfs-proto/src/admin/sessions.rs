//! Lists and evicts client sessions.

use serde::{Deserialize, Serialize};

use crate::ids::{OsBootId, SessionId};
use crate::meta::{Done, request};
use crate::request::{Op, Request};

/// Asks for the sessions that there are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionList {}
request!(SessionList => SessionReports);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionReports {
    pub sessions: Vec<SessionReport>,
    /// How long a session lives after the last message that the master had from it.
    pub lease_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionReport {
    pub session: SessionId,
    /// Host name and mount point.
    pub name: String,
    pub os_boot: OsBootId,
    /// Whether a connection of it stands.
    pub connected: bool,
    /// Since the master last heard from it.
    pub silent_ms: u64,
    /// Files that it has open.
    pub open_files: u64,
    /// Locks that its programs hold, and requests of theirs that wait for one.
    #[serde(default)]
    pub locks: u64,
    /// An operator has it end: nothing that it asks is answered, and its lease is not renewed.
    #[serde(default)]
    pub evicted: bool,
}

/// An operator wants a session to end: from here on the master answers nothing that it asks and takes nothing back from it,
/// and with its lease, which nothing renews any more, it ends. Others get what it held then, and not before: until its own
/// clock tells it so, a client that hears nothing shows what its grants let it keep. A master that restarts before that knows
/// nothing of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EvictSession {
    pub session: SessionId,
}
request!(EvictSession => Done);
