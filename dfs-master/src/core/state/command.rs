//! The log's commands: one per record, in a versioned envelope.
//!
//! A command carries every input that its effect depends on, so applying the same log gives the same state. Variants
//! and fields are append-only; `tests/fixtures/record.v1` pins the bytes.

use dfs_proto::admin::ClusterEvent;
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ClusterId, ConfigNum, Generation, Ino, OpenNum, OsBootId, RequestId,
    ServerNum, SessionId,
};
use dfs_proto::meta::{Attr, Removed, Renamed};
use dfs_proto::protect::Remover;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize, Timespec};
use serde::{Deserialize, Serialize};

use super::Mark;
use super::group::GroupCommand;
use super::ops::{self, NsCommand};
use super::protect::ProtectCommand;
use super::security::SecurityCommand;
use super::servers::ServerInfo;
use crate::core::policy::Thresholds;

/// The newest record version. All versions share one layout. Each adds commands or meanings that an older master would
/// replay wrongly; `docs/design/on-disk-master.md` lists them.
pub const VERSION: u8 = 8;
/// The version that introduced deletions in the trash, per-user limits and safer restores.
pub const SAFETY_VERSION: u8 = 8;
/// The version that introduced quotas, the trash, snapshots and staged files.
pub const PROTECTION_VERSION: u8 = 7;
/// The version that introduced secure clusters.
pub const SECURITY_VERSION: u8 = 6;

/// Returns the version of an encoded record: its first byte.
#[must_use]
pub fn version_of(record: &[u8]) -> u8 {
    record.first().copied().unwrap_or(0)
}

/// One record of the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Whose mutation it is, if its answer is to be kept.
    pub origin: Option<Origin>,
    /// The leader's time of day.
    pub wall: Timespec,
    pub command: Command,
}

/// A client's mutation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Origin {
    pub session: SessionId,
    pub rid: RequestId,
    /// The lowest id that the client has no answer to.
    pub done: RequestId,
}

/// A change of the state.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// The first record of a cluster.
    Genesis {
        cluster: ClusterId,
        generation: Generation,
        chunk_size: ChunkSize,
        goal: u8,
    },
    /// A change of names or attributes alone.
    Ns(NsCommand),
    /// A new file, and its first chunk if servers can take one.
    Create {
        create: ops::Create,
        first: Option<NewChunk>,
    },
    /// A chunk for a hole.
    Allocate {
        ino: Ino,
        index: ChunkIndex,
        chunk: NewChunk,
    },
    /// What a writer did.
    Commit(CommitFile),
    /// Allocations that their session left without a write.
    DropUnused {
        chunks: Vec<Unused>,
    },
    OpenSession {
        name: String,
        os_boot: OsBootId,
    },
    EndSession {
        session: SessionId,
    },
    RegisterServer(ServerInfo),
    /// See [`super::servers::Server::settled`].
    SettleServer {
        server: ServerNum,
        boot: BootId,
    },
    /// Chunk ids below this counter may be given out.
    ReserveIds {
        below: u64,
    },
    /// From here on no capability of an older version is issued.
    Recovering {
        chunks: Vec<(ChunkId, ChunkVersion)>,
    },
    /// Recoveries that are through.
    Activate {
        chunks: Vec<Activation>,
    },
    AddLearners {
        learners: Vec<LearnerChange>,
    },
    DropLearners {
        learners: Vec<LearnerChange>,
    },
    /// A learner that holds all becomes a member.
    CommitLearner {
        chunk: ChunkId,
        version: ChunkVersion,
        config: ConfigNum,
        server: ServerNum,
    },
    /// Nameless inodes that nobody has open.
    FreeInodes(ops::FreeInodes),
    /// Tombstones whose replicas are gone, and tombstones past their time.
    Tombstones {
        done: Vec<ChunkId>,
        forget: Vec<ChunkId>,
    },
    /// An operator has accepted that what a newer log said is lost.
    NewGeneration {
        generation: Generation,
    },
    /// Chunks whose members all have the same on their disks, and refuse writes of that opening.
    CloseChunks {
        chunks: Vec<CloseDone>,
    },
    /// A closed chunk is to be written again, under this opening.
    Reopen {
        chunk: ChunkId,
        open_num: OpenNum,
    },
    /// An operator has given up what a chunk's members held.
    GiveUp(GiveUp),
    /// What the log had come to, by the leader's state.
    StateHash(Mark),
    /// Members that are to leave, while reads and writes go on.
    Leave {
        leaving: Vec<Departure>,
    },
    /// Members that have left: they serve nothing more.
    Left {
        left: Vec<Departure>,
    },
    /// See [`super::servers::Server::draining`].
    DrainServer {
        server: ServerNum,
        drain: bool,
    },
    /// Chunks that were closed with nothing but holes: their files have a hole there from now on.
    DropHoles {
        chunks: Vec<CloseDone>,
    },
    /// How the number of replicas follows the load from here on.
    SetPolicy(Thresholds),
    /// See [`super::servers::Maintenance`]; `None` ends it.
    MaintainServer {
        server: ServerNum,
        for_ms: Option<u64>,
    },
    /// Files and directories that have other goals from here on.
    SetGoal(ops::SetGoal),
    /// [`Command::AddLearners`] for hot chunks: see [`State::for_load`](super::State::for_load). Only in logs
    /// before version 3.
    Raise {
        learners: Vec<LearnerChange>,
    },
    Unshare(Unshare),
    /// Inode numbers below this are given no more: the log may have lost records that gave some, and mounts know those still.
    PassInodes {
        below: Ino,
    },
    /// Chunks that have holes, or had.
    CountBlocks {
        chunks: Vec<BlockCount>,
    },
    /// A member of a chunk that is being recovered under this version is none any more: it may lack what was synced.
    Dismiss(Departure),
    /// Like [`Command::Raise`], but a chunk can have several learners.
    RaiseParallel {
        learners: Vec<LearnerChange>,
    },
    /// Appends to the event log.
    LogEvents {
        events: Vec<ClusterEvent>,
    },
    /// Removes a server from the cluster, or readmits it.
    RemoveServer {
        server: ServerNum,
        removed: bool,
    },
    /// Creates tombstones for unknown chunks, which have replicas on these servers.
    DeleteUnknown {
        chunks: Vec<(ChunkId, Vec<ServerNum>)>,
    },
    /// Skips the session ids up to this one. Lost records may have allocated some, and chunk servers remember them.
    PassSessions {
        last: SessionId,
    },
    /// A change that only groups of masters log.
    Group(GroupCommand),
    /// A change that only clusters with a CA log.
    Security(SecurityCommand),
    /// A change of quotas, the trash or snapshots.
    Protect(ProtectCommand),
    /// A new file without a name, and its first chunk if servers can take one.
    Stage {
        stage: ops::Stage,
        first: Option<NewChunk>,
    },
    /// A staged file's last commit and its name. The commit stays if the name is refused.
    Publish {
        commit: CommitFile,
        publish: Box<ops::Publish>,
    },
    /// An unlink or rmdir whose trash entry records the remover.
    Remove {
        command: NsCommand,
        remover: Remover,
    },
}

impl Command {
    /// Returns the version of this command's records. A group proposes it only once all members support that version, so
    /// a new command, or a new meaning of an old one, needs a new variant with a new version here.
    #[must_use]
    pub fn version(&self) -> u8 {
        match self {
            Command::Remove { .. }
            | Command::Protect(
                ProtectCommand::CreateUserSnapshot(..)
                | ProtectCommand::SetUserSchedule { .. }
                | ProtectCommand::LimitUserSnapshots { .. },
            ) => SAFETY_VERSION,
            Command::Protect(ProtectCommand::Copy { steps, .. })
                if steps.iter().any(|step| matches!(step, ops::CopyStep::Restore { .. })) =>
            {
                SAFETY_VERSION
            }
            Command::Protect(_)
            | Command::Stage { .. }
            | Command::Publish { .. }
            | Command::Ns(NsCommand::Stage(_) | NsCommand::Publish(_)) => PROTECTION_VERSION,
            Command::Security(_) => SECURITY_VERSION,
            Command::Group(_) => 5,
            _ => 4,
        }
    }
}

/// How many blocks of a chunk were no holes at the end of an opening.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockCount {
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    pub blocks: u32,
}

/// A chunk to be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewChunk {
    pub id: ChunkId,
    /// The first is the primary.
    pub members: Vec<ServerNum>,
}

/// [`Command::Commit`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitFile {
    pub commit: ops::Commit,
    pub synced: Vec<ChunkId>,
    pub unused: Vec<(ChunkIndex, ChunkId)>,
    /// What was set on the file while it was being made.
    pub set: Option<ops::Setattr>,
}

/// A chunk that lies beyond the end of its file and was never written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unused {
    pub ino: Ino,
    pub index: ChunkIndex,
    pub chunk: ChunkId,
}

/// A recovered chunk's new configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Activation {
    pub chunk: ChunkId,
    /// The version that it was fenced at.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    /// Out of the last active configuration; the base first.
    pub members: Vec<ServerNum>,
    /// The base may lack what was acknowledged and not synced.
    pub lossy: bool,
}

/// A chunk's clean close.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloseDone {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub open_num: OpenNum,
    pub digest: u128,
}

/// A place whose chunk others have too gets one of its own, which every member made out of that: void unless the members of
/// both are as they were.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unshare {
    pub ino: Ino,
    pub index: ChunkIndex,
    /// At the spare index until now.
    pub own: ChunkId,
    /// What both hash to.
    pub digest: u128,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LearnerChange {
    pub chunk: ChunkId,
    pub server: ServerNum,
}

/// A member that leaves a configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Departure {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    /// The one that it is left out of next.
    pub config: ConfigNum,
    pub server: ServerNum,
}

/// [`Command::GiveUp`]: the chunk goes on with other members, by a recovery that asks only these.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GiveUp {
    pub chunk: ChunkId,
    /// What the operator saw: the highest version that a member may be fenced at, and the configuration.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub members: Vec<ServerNum>,
    /// They have an older replica to go on from; else nothing, and the chunk begins as zeros.
    pub filled: bool,
}

/// What came of a command: what a client's reply is made from, now or when it asks again.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// Refused; nothing changed.
    Failed(Status),
    Done,
    Attr(Attr),
    /// A file that was made.
    Created(Attr),
    Removed(Removed),
    Renamed(Renamed),
    /// The chunk that is at the place asked for, whoever put it there.
    Placed(ChunkId),
    Session(SessionId),
    Server(ServerNum),
    /// First half of a truncation; the client's answer comes with the second.
    Intended,
}

/// Why bytes are no record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadCommand {
    #[error("it is empty")]
    Empty,
    #[error("its format version {0} is not supported by this build")]
    Version(u8),
    #[error("it cannot be decoded: {0}")]
    Decode(#[from] postcard::Error),
}

impl Record {
    /// The record as the log stores it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serialising into memory fails only for types without a length, of which a record has none.
        postcard::to_extend(self, vec![self.command.version()]).expect("a record serialises")
    }

    /// Reads [`Record::encode`].
    ///
    /// # Errors
    /// When the bytes are none, or of a newer build.
    pub fn decode(bytes: &[u8]) -> Result<Record, BadCommand> {
        match bytes.split_first() {
            None => Err(BadCommand::Empty),
            Some((1..=VERSION, rest)) => Ok(postcard::from_bytes(rest)?),
            Some((version, _)) => Err(BadCommand::Version(*version)),
        }
    }
}
