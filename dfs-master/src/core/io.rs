//! The core's interface to its driver: inputs and effects, as plain values.
//!
//! Order matters. The driver feeds inputs in the order in which they happened, and performs the effects of a
//! step in the order given. An effect that depends on the log says so in [`After`], and the driver holds it
//! until the log is durable up to that record. Held effects of one connection keep their order, among
//! themselves and with later effects.

use bytes::Bytes;
use dfs_proto::actor::{Sender, Via};
use dfs_proto::conn::Role;
use dfs_proto::group::AuditHealth;
use dfs_proto::header::{Flags, Words};
use dfs_proto::ids::{BootId, LogIndex, RequestId, ServerNum, Term};
use dfs_proto::meta::Creds;
use dfs_proto::relay::Relayed;
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, Bootstrap, Fingerprint, Identity};
use dfs_proto::status::Status;
use dfs_proto::units::{Micros, Timespec};

use crate::core::policy::LoadSecond;
use crate::core::raft::Envelope;
use crate::core::state::audit::Audited;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::wal::entry::EntryId;
use crate::wal::record::Record;

/// The time of a step. All decisions use the process's monotonic clock. The wall clock is only for timestamps in inodes
/// and records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    pub mono: Micros,
    pub wall: Timespec,
}

/// The process's memory in use and its limit, in bytes. A limit of 0 is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Memory {
    pub used: u64,
    pub limit: u64,
}

/// The disk of the data directory, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskSpace {
    pub free: u64,
    pub total: u64,
    /// How much more the log can take without allocating.
    pub reserve: u64,
}

/// Identifies a connection. The driver assigns it and never reuses it within a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct ConnId(pub u64);

/// Identifies a request that awaits its reply. The driver assigns it, and it is unique on its connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ReqId(pub u64);

/// Identifies an outgoing call. The core assigns it and never reuses it within a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct CallNum(pub u64);

/// The peer of a new connection: the fields of its HELLO, and its verified identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    pub role: Role,
    pub name: String,
    pub server: Option<ServerNum>,
    pub boot: Option<BootId>,
    pub authn: Authn,
    /// A client's build.
    pub version: Option<String>,
    /// The user that runs a tool.
    pub user: Option<Creds>,
    /// The limits of a connection that a mount has opened for that user.
    pub relayed: Option<Relayed>,
}

impl Peer {
    /// Returns an unauthenticated peer whose HELLO has no optional field.
    #[must_use]
    pub fn new(role: Role, name: &str) -> Peer {
        let (name, authn) = (name.to_owned(), Authn::default());
        Peer { role, name, server: None, boot: None, authn, version: None, user: None, relayed: None }
    }
}

/// An event that the driver passes to the core.
#[derive(Clone, Debug)]
pub enum Input {
    /// A connection has completed its handshake.
    Connected { conn: ConnId, peer: Peer },
    /// A connection has closed.
    Disconnected { conn: ConnId },
    /// A request; `rid` and `done` are the header's first two words, and `sender` the others. `via` is its payload.
    Request {
        conn: ConnId,
        req: ReqId,
        op: Op,
        rid: RequestId,
        done: RequestId,
        sender: Sender,
        via: Via,
        body: Bytes,
    },
    /// The result of a call. A call that timed out or lost its connection also gets one.
    CallResult { call: CallNum, result: Result<Bytes, Status> },
    /// The [`Effect::Persist`] with this number and all earlier ones are complete: synced if `must_sync` was set,
    /// otherwise written to the file.
    Persisted { number: u64 },
    /// The log is durable up to this index.
    Durable { index: LogIndex },
    /// The checkpoint taken at this index is on the disk and was read back.
    CheckpointDone { index: LogIndex, term: Term },
    /// The checkpoint could not be written. The core requests another later.
    CheckpointFailed { index: LogIndex },
    /// A message from another master.
    Peer { envelope: Box<Envelope> },
    /// How [`Effect::FetchCheckpoint`] ended: the loaded state, whose file is on the disk, or the reason for the failure.
    CheckpointFetched { result: Result<StateCheckpoint, String> },
    /// This master's directory has credentials that the log may lack.
    Bootstrap(Box<Bootstrap>),
    /// This master has a new credential or key.
    OwnIdentity(Identity),
    /// The key for the MACs of revocations. All masters derive it from the CA's key.
    RevocationKey(Fingerprint),
    /// A new measurement of the process's memory.
    Memory(Memory),
    /// A measurement of the disk.
    Disk(DiskSpace),
    /// The state of this master's audit log.
    Audit(AuditHealth),
    /// See [`Effect::EndTurn`].
    NextTurn,
    /// The process is about to stop. A leader hands over.
    Resign,
    /// A timer tick, every 50 to 100 ms.
    Tick,
}

/// The condition for performing an effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum After {
    /// At once.
    Now,
    /// Once the log is durable up to this index.
    Durable(LogIndex),
}

/// An action that the core requests from the driver.
#[derive(Debug)]
pub enum Effect {
    /// Append to the log, in the order of the numbers, then [`Input::Persisted`].
    Persist {
        number: u64,
        records: Vec<Record>,
        /// Sync before reporting completion.
        must_sync: bool,
    },
    Reply {
        conn: ConnId,
        req: ReqId,
        op: Op,
        status: Status,
        /// A human-readable explanation if the status is not `Ok`.
        detail: String,
        body: Bytes,
        /// The encoded payload: the attributes of the changed directories, or empty.
        dirs: Bytes,
        /// The header words: log index, master's time, term, and number of records not yet durable.
        words: Words,
        /// The kind of metadata lease that the reply grants, if any.
        flags: Flags,
        after: After,
    },
    /// Send a request to a peer over its connection. The result arrives as [`Input::CallResult`].
    Call { conn: ConnId, call: CallNum, op: Op, body: Bytes, deadline_ms: u32, after: After },
    /// Send a message that has no reply.
    Notify { conn: ConnId, op: Op, body: Bytes, after: After },
    /// Write the image as a checkpoint, on another thread, then [`Input::CheckpointDone`]. The log is on the
    /// disk up to it.
    Checkpoint { index: LogIndex, term: Term, image: StateCheckpoint },
    /// Append to the load log, for later analysis. Nothing depends on the entry, so it may be lost.
    LogLoad { second: Box<LoadSecond> },
    /// Append to the audit log. It must be synced before a later [`Effect::Checkpoint`] is complete, because a restart repeats only
    /// the changes after that.
    Audit { records: Vec<Audited> },
    /// The changes since the last [`Effect::Audit`] and up to this record are unknown.
    AuditSkipped { index: LogIndex },
    /// Pass on the inputs that are ready on all connections, then [`Input::NextTurn`]. Users' requests are queued meanwhile.
    EndTurn,
    /// Close the connection after the messages that were sent before.
    CloseConn { conn: ConnId },
    /// Send to another master, or drop it if that is not possible now.
    SendPeer { address: String, envelope: Box<Envelope> },
    /// Copy a checkpoint from another master and load it, on another thread, then [`Input::CheckpointFetched`].
    FetchCheckpoint { address: String, id: EntryId },
    /// Stop at once, and never start from this directory again. The member was removed, or its log was rolled back.
    Retire { rolled_back: bool },
}
