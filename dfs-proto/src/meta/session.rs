//! Opening, resuming and ending a session; the directory of chunk servers.

use serde::{Deserialize, Serialize};

use crate::ids::{
    ClusterId, Generation, Handle, Ino, LogIndex, OsBootId, ServerId, ServerNum, SessionId, Term,
};
use crate::meta::{Done, Grant, GrantKind, LockClaim, request};
use crate::request::{Op, Request};
use crate::units::ChunkSize;

/// Opens a session. Not a mutation in the sense of kept answers: the answer to a lost one is a session
/// that nobody uses and that ends with its lease.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OpenSession {
    /// Host name and mount point, for people.
    pub name: String,
    pub os_boot: OsBootId,
    /// Reads on hold too, when what there is may be old, and changes nothing then.
    pub recover: bool,
    /// It answers [`Callback`](super::Callback): promises are of use to it.
    #[serde(default)]
    pub promises: bool,
    /// As of [`ResumeSession`], of the session before this one, which has ended. Zeros if there was none.
    #[serde(default)]
    pub seen_term: Term,
    #[serde(default)]
    pub seen_index: LogIndex,
    /// The client obeys [`SessionOpened::cache_ms`].
    #[serde(default)]
    pub cache_lease: bool,
}
request!(OpenSession => SessionOpened);

/// What a client has to know for its work.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionOpened {
    pub session: SessionId,
    pub cluster: ClusterId,
    pub generation: Generation,
    pub term: Term,
    pub chunk_size: ChunkSize,
    /// Replicas that new files get.
    pub goal: u8,
    /// How long the session lives after the last message that the master had from it.
    pub lease_ms: u64,
    /// How long a chunk server may serve after its heartbeat was sent (D of the lease rules).
    pub server_lease_ms: u64,
    /// How long a promise holds after the request that it answers was sent; 0: none is given.
    #[serde(default)]
    pub promise_ms: u64,
    /// The log has all that the session before saw, on its disk. Else what that changed last may be lost.
    #[serde(default)]
    pub tail_kept: bool,
    /// The cache lease: metadata leases and grants are valid only for this long after the last request that got a reply
    /// was sent. 0 means no such limit. A new leader waits this long for a client that does not resume.
    #[serde(default)]
    pub cache_ms: u64,
    pub servers: Servers,
}

/// Takes a session up again on a new connection, with all that it holds: opens and grants are not in the
/// master's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResumeSession {
    pub session: SessionId,
    /// The highest log position that any reply carried. A master whose log lacks it answers `tail_lost`.
    pub seen_term: Term,
    pub seen_index: LogIndex,
    pub opens: Vec<OpenClaim>,
    /// Locks of files that it has open. What it does not name it does not hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locks: Vec<LockClaim>,
    /// As of [`OpenSession`].
    pub recover: bool,
    /// As of [`OpenSession`]. Nothing that was told before is believed any more.
    #[serde(default)]
    pub promises: bool,
    /// As of [`OpenSession`], whose session it is: after a loss of records its number can have been given to another
    /// mount. Empty from clients that do not say.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(default)]
    pub os_boot: OsBootId,
    /// See [`OpenSession::cache_lease`].
    #[serde(default)]
    pub cache_lease: bool,
}
request!(ResumeSession => SessionResumed);

/// An open file that a client had when its connection broke.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenClaim {
    pub ino: Ino,
    pub handle: Handle,
    pub write: bool,
    /// It is not read through. Older clients do not say so.
    #[serde(default)]
    pub write_only: bool,
    /// The grant that it held.
    pub grant: GrantKind,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionResumed {
    pub term: Term,
    pub lease_ms: u64,
    /// The master lost records that it had answered: the client drops every cached name, attribute, map
    /// and grant, and the next fsync and close of what it changed reports EIO.
    pub tail_lost: bool,
    /// Grants given again. What is not named here is no longer held.
    pub grants: Vec<(Ino, Grant)>,
    pub servers: Servers,
    /// See [`SessionOpened::cache_ms`].
    #[serde(default)]
    pub cache_ms: u64,
    /// See [`SessionOpened::server_lease_ms`]. 0 from older masters.
    #[serde(default)]
    pub server_lease_ms: u64,
}

/// Ends a session: its opens, locks and grants end with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloseSession {
    /// Every write of it has an answer.
    pub settled: bool,
}
request!(CloseSession => Done);

/// Renews the session's lease when nothing else did, and reads the master's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeepAlive {
    /// The directory epoch that the client knows; the reply says whether to ask for a new one.
    pub servers_epoch: u64,
}
request!(KeepAlive => Alive);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Alive {
    pub servers_changed: bool,
}

/// Asks for the directory of chunk servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetServers {}
impl Request for GetServers {
    const OP: Op = Op::Servers;
    type Reply = Servers;
}

/// How to reach every chunk server; replies elsewhere name servers by number only.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Servers {
    /// Raised by every change.
    pub epoch: u64,
    pub list: Vec<ServerAddr>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerAddr {
    pub num: ServerNum,
    pub id: ServerId,
    /// `HOST:PORT`
    pub tcp: String,
    /// Path of its Unix socket; usable by processes under the same kernel that can open it.
    pub unix: Option<String>,
    pub os_boot: OsBootId,
}
