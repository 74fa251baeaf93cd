//! The core's interface to its driver: inputs and effects, as plain values.
//!
//! Order matters. The driver feeds inputs in the order in which they happened, and performs the effects of a
//! step in the order given. An effect that depends on the log says so in [`After`], and the driver holds it
//! until the log is durable up to that record. Held effects of one connection keep their order, among
//! themselves and with later effects.

use bytes::Bytes;
use dfs_proto::conn::Role;
use dfs_proto::header::Words;
use dfs_proto::ids::{BootId, LogIndex, RequestId, ServerNum, Term};
use dfs_proto::meta::Creds;
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, Bootstrap, Identity};
use dfs_proto::status::Status;
use dfs_proto::units::{Micros, Timespec};

use crate::core::policy::LoadSecond;
use crate::core::raft::Envelope;
use crate::core::state::checkpoint::StateImage;
use crate::wal::entry::EntryId;
use crate::wal::record::Record;

/// The time of a step: the process's monotonic clock for all decisions, the time of day for stamps in
/// inodes and records only.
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

/// A connection, numbered by the driver and never used again in a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ConnId(pub u64);

/// A request that waits for its reply, numbered by the driver, unique on its connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ReqId(pub u64);

/// A call that the core made, numbered by the core and never used again in a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct CallNum(pub u64);

/// What the peer of a new connection said in its HELLO, and what was verified about it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    pub role: Role,
    pub name: String,
    pub server: Option<ServerNum>,
    pub boot: Option<BootId>,
    pub authn: Authn,
    /// The user who runs a tool.
    pub user: Option<Creds>,
}

/// What the driver tells the core.
#[derive(Clone, Debug)]
pub enum Input {
    Connected {
        conn: ConnId,
        peer: Peer,
    },
    Disconnected {
        conn: ConnId,
    },
    /// A request; `rid` and `done` are the header's first two words.
    Request {
        conn: ConnId,
        req: ReqId,
        op: Op,
        rid: RequestId,
        done: RequestId,
        body: Bytes,
    },
    /// How a call ended. A call whose deadline passed or whose connection broke is answered too.
    Answer {
        call: CallNum,
        result: Result<Bytes, Status>,
    },
    /// What [`Effect::Persist`] of this number and all before it asked for is written: with `must_sync`
    /// on the disk, else in the file.
    Persisted {
        number: u64,
    },
    /// The log is on the disk up to here.
    Durable {
        index: LogIndex,
    },
    /// The checkpoint taken at this index is on the disk and was read back.
    CheckpointDone {
        index: LogIndex,
        term: Term,
    },
    /// It could not be written; the core asks again later.
    CheckpointFailed {
        index: LogIndex,
    },
    /// A message from another master.
    Peer {
        envelope: Box<Envelope>,
    },
    /// How [`Effect::FetchCheckpoint`] ended: the loaded state, whose file is on the disk, or the reason for the failure.
    CheckpointFetched {
        result: Result<StateImage, String>,
    },
    /// This master's directory has credentials that the log may lack.
    Bootstrap(Box<Bootstrap>),
    /// This master has a new credential or key.
    OwnIdentity(Identity),
    /// A new measurement of the process's memory.
    Memory(Memory),
    /// The process is about to stop. A leader hands over.
    Resign,
    /// Time passed; every 50 to 100 ms.
    Tick,
}

/// What an effect waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum After {
    /// Nothing.
    Now,
    /// The log being durable up to here.
    Durable(LogIndex),
}

/// What the core wants done.
#[derive(Debug)]
pub enum Effect {
    /// Append to the log, in the order of the numbers, then [`Input::Persisted`].
    Persist {
        number: u64,
        records: Vec<Record>,
        /// Sync before saying so.
        must_sync: bool,
    },
    Reply {
        conn: ConnId,
        req: ReqId,
        op: Op,
        status: Status,
        /// For people, when the status is not `Ok`.
        detail: String,
        body: Bytes,
        /// Ready for the payload: attributes of the directories that were changed, or nothing.
        dirs: Bytes,
        /// Ready for the header: log index, master's time, term, records not yet on disk.
        words: Words,
        /// Its client is called back before what it says is changed.
        promised: bool,
        after: After,
    },
    /// A request to a peer over its connection; the answer comes back as [`Input::Answer`].
    Call { conn: ConnId, call: CallNum, op: Op, body: Bytes, deadline_ms: u32, after: After },
    /// One way.
    Notify { conn: ConnId, op: Op, body: Bytes, after: After },
    /// Write the image as a checkpoint, on another thread, then [`Input::CheckpointDone`]. The log is on the
    /// disk up to it.
    Checkpoint { index: LogIndex, term: Term, image: StateImage },
    /// Write it down for whoever looks at loads later. Nothing rests on it: it may be lost.
    LogLoad { second: Box<LoadSecond> },
    /// Close the connection after what was sent before.
    CloseConn { conn: ConnId },
    /// Send to another master, or drop it if that is not possible now.
    SendPeer { address: String, envelope: Box<Envelope> },
    /// Copy a checkpoint from another master and load it, on another thread, then [`Input::CheckpointFetched`].
    FetchCheckpoint { address: String, id: EntryId },
    /// Stop at once, and never start from this directory again. The member was removed, or its log was rolled back.
    Retire { rolled_back: bool },
}
