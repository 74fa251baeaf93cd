//! Requests that open, resume and close a session, and that list the chunk servers.

use serde::{Deserialize, Serialize};

use crate::ids::{
    ClusterId, Generation, Handle, Ino, LogIndex, OsBootId, ServerId, ServerNum, SessionId, Term,
};
use crate::meta::{Done, Grant, GrantKind, LockClaim, request};
use crate::units::ChunkSize;

/// Opens a session. It does not use the reply cache: if the reply is lost, the unused session expires with its lease.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OpenSession {
    /// The host name and mount point, for display.
    pub name: String,
    pub os_boot: OsBootId,
    /// Opens a recovery session. During a hold it can read possibly outdated metadata, but cannot change anything.
    pub recover: bool,
    /// The client handles [`Callback`](super::Callback), so it can use metadata leases.
    pub promises: bool,
    /// As in [`ResumeSession`], but for the client's previous session, which has ended. Zero if there was none.
    pub seen_term: Term,
    pub seen_index: LogIndex,
    #[serde(flatten, skip_deserializing)]
    pub previous: crate::previous::Client,
}
request!(OpenSession => SessionOpened);

/// A new session and the cluster's parameters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionOpened {
    pub session: SessionId,
    pub cluster: ClusterId,
    pub generation: Generation,
    pub term: Term,
    pub chunk_size: ChunkSize,
    /// The goal of new files.
    pub goal: u8,
    /// How long the session lives after the master last received a message from it.
    pub lease_ms: u64,
    /// How long a chunk server may serve after it sent a heartbeat (D in the lease rules).
    pub server_lease_ms: u64,
    /// The duration of a metadata lease, counted from the sending of the request. 0 if the master grants none.
    pub promise_ms: u64,
    /// The durable log includes every record that the previous session saw. If false, that session's last changes may
    /// be lost.
    pub tail_kept: bool,
    /// The cache lease: metadata leases and grants are valid only for this long after the last request that got a reply
    /// was sent. 0 means no such limit. A new leader waits this long for a client that does not resume.
    pub cache_ms: u64,
    pub servers: Servers,
    /// The master closes the handles that a commit or a batch of changes carries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_releases: bool,
    #[serde(flatten, skip_deserializing)]
    pub previous: crate::previous::Session,
}

/// Resumes a session on a new connection. It reclaims the session's opens and grants, which are not in the master's
/// log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResumeSession {
    pub session: SessionId,
    /// The highest log position in any reply so far. A master whose log lacks it sets [`SessionResumed::tail_lost`].
    pub seen_term: Term,
    pub seen_index: LogIndex,
    pub opens: Vec<OpenClaim>,
    /// The locks to reclaim, on files that the session has open. Any lock that is not listed is released.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locks: Vec<LockClaim>,
    /// See [`OpenSession::recover`].
    pub recover: bool,
    /// See [`OpenSession::promises`]. All earlier metadata leases have ended.
    pub promises: bool,
    /// With `os_boot`, identifies the session's owner as in [`OpenSession`]. After a loss of log records, the session
    /// ID may have been reissued to another client.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub os_boot: OsBootId,
    #[serde(flatten, skip_deserializing)]
    pub previous: crate::previous::Client,
    /// See [`GetServers::known`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_servers: Option<u64>,
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub part: ResumePart,
}
request!(ResumeSession => SessionResumed);

/// The place of a [`ResumeSession`] among several that share a session's claims. They use one connection, and list the opens
/// in the order of inode and handle. Each reply has the grants for its request's opens. Only the last request resumes the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ResumePart {
    pub has_previous: bool,
    pub has_next: bool,
}

/// A file that a client had open when its connection broke.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OpenClaim {
    pub ino: Ino,
    pub handle: Handle,
    pub write: bool,
    /// The handle has no read access.
    pub write_only: bool,
    /// The handle has been a [follower](super::Follow), so another client may hold a write grant beside it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows: bool,
    /// The mtime that the client has set after its last write. If the file has that time, it keeps it when the client dies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtime: Option<super::SetTime>,
    /// The grant that the client held.
    pub grant: GrantKind,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionResumed {
    pub term: Term,
    pub lease_ms: u64,
    /// The master has lost records that it had acknowledged. The client invalidates all cached names, attributes, chunk
    /// maps and grants. For a file that it changed, the next fsync and close report EIO.
    pub tail_lost: bool,
    /// The reissued grants. Any grant that is not listed is lost.
    pub grants: Vec<(Ino, Grant)>,
    pub servers: Servers,
    /// See [`SessionOpened::takes_releases`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_releases: bool,
    /// See [`SessionOpened::cache_ms`].
    pub cache_ms: u64,
    /// See [`SessionOpened::server_lease_ms`].
    pub server_lease_ms: u64,
    #[serde(flatten, skip_deserializing)]
    pub previous: crate::previous::Session,
}

/// Ends a session and releases its opens, locks and grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloseSession {
    /// Every write of the session has received a reply, so none is in doubt.
    pub settled: bool,
}
request!(CloseSession => Done);

/// Renews the lease of an otherwise idle session, and reads the master's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeepAlive {
    /// The epoch of the client's server list. The reply says whether that list is outdated.
    pub servers_epoch: u64,
}
request!(KeepAlive => Alive);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Alive {
    pub servers_changed: bool,
}

/// Requests the list of chunk servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GetServers {
    /// The [`Servers::digest`] of the caller's list. The reply may then have only the changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<u64>,
}
request!(GetServers as Servers => Servers);

/// The addresses of all chunk servers. Other replies refer to servers only by number.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Servers {
    /// Increases with every change.
    pub epoch: u64,
    pub list: Vec<ServerAddr>,
    /// Identifies the contents of the whole list, also across restores of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
    /// If set, `list` has only the servers that differ from the list with this digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerAddr {
    pub num: ServerNum,
    pub id: ServerId,
    /// `HOST:PORT`
    pub tcp: String,
    /// The path of the server's Unix socket. Processes under the same kernel can use it if they can open it.
    pub unix: Option<String>,
    pub os_boot: OsBootId,
}
