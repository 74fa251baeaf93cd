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
use super::comparison::ComparisonCommand;
use super::dir_grants::{DirCommand, Step};
use super::durability::DurabilityCommand;
use super::group::GroupCommand;
use super::ops::{self, NsCommand};
use super::protect::ProtectCommand;
use super::security::SecurityCommand;
use super::servers::ServerInfo;
use super::storage::StorageCommand;
use super::uploads::UploadCommand;
use super::users::UsersCommand;
use crate::core::policy::Thresholds;

/// The newest record version. All versions share one layout. Each adds commands or meanings that an older master would
/// replay wrongly; `docs/design/on-disk-master.md` lists them.
pub const VERSION: u8 = 18;

/// Returns the version of an encoded record: its first byte.
#[must_use]
pub fn version_of(record: &[u8]) -> u8 {
    record.first().copied().unwrap_or(0)
}

/// One record of the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The client request behind the command, if its result goes into the reply cache.
    pub origin: Option<Origin>,
    /// The leader's wall-clock time.
    pub wall: Timespec,
    pub command: Command,
}

/// Identifies a client's mutating request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Origin {
    pub session: SessionId,
    pub rid: RequestId,
    /// The lowest request id for which the client has no reply.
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
    /// A change of only names or attributes.
    Ns(NsCommand),
    /// Creates a file, and its first chunk if servers are available for it.
    Create {
        create: ops::Create,
        first: Option<NewChunk>,
    },
    /// Allocates a chunk for a hole.
    Allocate {
        ino: Ino,
        index: ChunkIndex,
        chunk: NewChunk,
    },
    /// Commits a writer's size, times and synced chunks.
    Commit(CommitFile),
    /// Drops chunks that a session allocated but never wrote.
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
    /// See [`super::servers::Server::reconciled`].
    ServerReconciled {
        server: ServerNum,
        boot: BootId,
    },
    /// Reserves the chunk ids below this counter for allocation.
    ReserveIds {
        below: u64,
    },
    /// Starts recoveries. From this record on, no capability for an older version is issued.
    Recovering {
        chunks: Vec<(ChunkId, ChunkVersion)>,
    },
    /// Completes recoveries.
    Activate {
        chunks: Vec<Activation>,
    },
    AddLearners {
        learners: Vec<LearnerChange>,
    },
    DropLearners {
        learners: Vec<LearnerChange>,
    },
    /// Promotes a fully backfilled learner to a member.
    CommitLearner {
        chunk: ChunkId,
        version: ChunkVersion,
        config: ConfigNum,
        server: ServerNum,
    },
    /// Frees orphans that no client has open.
    FreeInodes(ops::FreeInodes),
    /// Marks the tombstones whose replicas are deleted, and removes expired tombstones.
    Tombstones {
        done: Vec<ChunkId>,
        forget: Vec<ChunkId>,
    },
    /// Starts a generation. An operator has accepted that the records of a newer log are lost.
    NewGeneration {
        generation: Generation,
    },
    /// Finalizes chunks. All members have the same durable data, and reject writes of that write epoch.
    FinalizeChunks {
        chunks: Vec<FinalizedChunk>,
    },
    /// Makes a finalized chunk writable again, under this write epoch.
    Reopen {
        chunk: ChunkId,
        open_num: OpenNum,
    },
    /// An operator accepts the loss of the data on a chunk's members.
    AcceptDataLoss(AcceptDataLoss),
    /// The leader's state hash, for comparison.
    StateHash(Mark),
    /// Starts replica removals. Reads and writes continue meanwhile.
    BeginRemovals {
        leaving: Vec<MemberRemoval>,
    },
    /// Completes replica removals. These members no longer serve the chunk.
    FinishRemovals {
        left: Vec<MemberRemoval>,
    },
    /// See [`super::servers::Server::draining`].
    DrainServer {
        server: ServerNum,
        drain: bool,
    },
    /// Replaces chunks that had only holes at finalization with holes in their files.
    DropHoles {
        chunks: Vec<FinalizedChunk>,
    },
    /// Sets the thresholds of load-driven replication.
    SetPolicy(Thresholds),
    /// See [`super::servers::Maintenance`]; `None` ends it.
    MaintainServer {
        server: ServerNum,
        for_ms: Option<u64>,
    },
    /// Sets the goal of files and directories.
    SetGoal(ops::SetGoal),
    /// [`Command::AddLearners`] for hot chunks: see [`State::hot_chunks`](super::State::hot_chunks). Only in logs
    /// before version 3.
    Raise {
        learners: Vec<LearnerChange>,
    },
    Unshare(Unshare),
    /// Skips the inode numbers below this one. Lost records may have allocated some, and clients still remember them.
    SkipInodes {
        below: Ino,
    },
    /// Sets the block counts of chunks that have or had holes.
    CountBlocks {
        chunks: Vec<BlockCount>,
    },
    /// Removes a member of a chunk that is recovering under this version, because it may lack synced data.
    Dismiss(MemberRemoval),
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
    SkipSessions {
        last: SessionId,
    },
    /// A change that only groups of masters log.
    Group(GroupCommand),
    /// A change that only clusters with a CA log.
    Security(SecurityCommand),
    /// A change of quotas, the trash or snapshots.
    Protect(ProtectCommand),
    /// Creates a file without a name, and its first chunk if servers are available for it.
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
    /// A directory grant, or changes that were queued under one.
    Dirs(DirCommand),
    /// A change of storage classes or erasure coding.
    Storage(StorageCommand),
    /// A change of an upload in parts.
    Upload(UploadCommand),
    /// Chooses the servers that may copy the log. If none is listed, all may.
    SetLogMirrors {
        servers: Vec<ServerNum>,
    },
    /// The progress of the comparison of replicas, or a change of a conflict.
    Comparison(ComparisonCommand),
    /// A change of the data that a crash may lose or has lost, or an adoption.
    Durability(DurabilityCommand),
    /// From here on, membership changes keep a chunk's content epoch, and a writer must end it with [`Command::Reopen`].
    KeepContentEpochs,
    /// A change of rate limits.
    Users(UsersCommand),
}

impl Command {
    /// Returns the version of this command's records. A group proposes it only once all members support that version, so
    /// a new command, or a new meaning of an old one, needs a new variant with a new version here.
    #[must_use]
    pub fn version(&self) -> u8 {
        match self {
            Command::Ns(
                NsCommand::Setxattr(ops::Setxattr { name, .. })
                | NsCommand::Removexattr(ops::Removexattr { name, .. }),
            ) if name.as_slice() == dfs_proto::meta::ALLOCATED_XATTR => 18,
            Command::Comparison(ComparisonCommand::Differ(..))
            | Command::Durability(DurabilityCommand::ReportOlder(_))
            | Command::Ns(NsCommand::Trim(_))
            | Command::Dirs(DirCommand::StageBatch { .. })
            | Command::Protect(
                ProtectCommand::Set { .. }
                | ProtectCommand::CreateAdminSnapshot(_)
                | ProtectCommand::TrackFile { .. },
            ) => 18,
            Command::Users(_) | Command::Security(SecurityCommand::AddTokenWithGroups { .. }) => 17,
            Command::KeepContentEpochs => 16,
            Command::Dirs(DirCommand::Stage { .. }) => 15,
            Command::Dirs(DirCommand::Batch { steps, .. })
                if steps.iter().any(|step| matches!(step, Step::Setxattr(_) | Step::Removexattr(_))) =>
            {
                15
            }
            Command::Durability(_) => 14,
            Command::Comparison(_) => 13,
            Command::SetLogMirrors { .. } => 12,
            Command::Upload(_) => 11,
            Command::Protect(ProtectCommand::KeepDataVersions)
            | Command::Ns(NsCommand::UnlinkIf(..))
            | Command::Remove { command: NsCommand::UnlinkIf(..), .. } => 11,
            Command::Publish { publish, .. } | Command::Ns(NsCommand::Publish(publish))
                if matches!(publish.condition, ops::Condition::SameVersion { .. }) =>
            {
                11
            }
            Command::Storage(_) => 10,
            Command::Dirs(_) | Command::Ns(NsCommand::Bind(_)) => 9,
            Command::Remove { .. }
            | Command::Protect(
                ProtectCommand::CreateUserSnapshot(..)
                | ProtectCommand::SetUserSchedule { .. }
                | ProtectCommand::LimitUserSnapshots { .. },
            ) => 8,
            Command::Protect(ProtectCommand::Copy { steps, .. })
                if steps.iter().any(|step| matches!(step, ops::CopyStep::Restore { .. })) =>
            {
                8
            }
            Command::Protect(_)
            | Command::Stage { .. }
            | Command::Publish { .. }
            | Command::Ns(NsCommand::Stage(_) | NsCommand::Publish(_)) => 7,
            Command::Security(_) => 6,
            Command::Group(_) => 5,
            _ => 4,
        }
    }
}

/// The number of allocated blocks in a chunk at the end of a write epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockCount {
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    pub blocks: u32,
}

/// A chunk to allocate.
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
    /// The attribute changes that the client deferred while the file was newly created.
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
    /// The version at which the chunk was fenced.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    /// A subset of the last active configuration, with the base first.
    pub members: Vec<ServerNum>,
    /// The base may lack writes that were acknowledged but not synced.
    pub lossy: bool,
}

/// A completed finalization of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinalizedChunk {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub open_num: OpenNum,
    pub digest: u128,
}

/// Replaces the shared chunk in a slot with a private copy, which each member has made from the shared chunk. It has no
/// effect if either chunk has changed meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unshare {
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The private copy, which has been at the slot's spare index until now.
    pub own: ChunkId,
    /// The digest of both chunks.
    pub digest: u128,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LearnerChange {
    pub chunk: ChunkId,
    pub server: ServerNum,
}

/// The removal of a member from a configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberRemoval {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    /// The current configuration. The next one excludes the member.
    pub config: ConfigNum,
    pub server: ServerNum,
}

/// The payload of [`Command::AcceptDataLoss`]. The chunk gets new members, and a recovery that involves only them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AcceptDataLoss {
    pub chunk: ChunkId,
    /// The fence version and the configuration that the operator saw.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub members: Vec<ServerNum>,
    /// The new members have an older replica to continue from. Otherwise the chunk restarts as zeros.
    pub has_replica: bool,
}

/// The result of a command. The client's reply is built from it, also on a retry.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum CommandResult {
    /// The command was rejected and changed nothing.
    Failed(Status),
    Done,
    Attr(Attr),
    /// The created file.
    Created(Attr),
    Removed(Removed),
    Renamed(Renamed),
    /// The chunk in the requested slot, which another request may have allocated.
    Placed(ChunkId),
    Session(SessionId),
    Server(ServerNum),
    /// A truncation's intent was logged. The client's reply comes with the final record.
    Intended,
    /// A batch was applied, up to the step that was refused.
    Applied {
        refused: Option<(u32, Status)>,
    },
    /// The inodes of a [`DirCommand::StageBatch`].
    Staged(Vec<Ino>),
}

/// Why bytes are not the encoding of a value.
pub type BadEncoding = postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>;

/// Why a record cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadCommand {
    #[error("it is empty")]
    Empty,
    #[error("its format version {0} is not supported by this build")]
    Version(u8),
    #[error("it cannot be decoded: {0}")]
    Decode(#[from] BadEncoding),
}

impl Record {
    /// Encodes the record for the log.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serialising into memory fails only for types without a length, of which a record has none.
        postcard::to_vec(&(self.command.version(), self)).expect("a record serialises")
    }

    /// Decodes the output of [`Record::encode`].
    ///
    /// # Errors
    /// If the bytes are invalid or from a newer build.
    pub fn decode(bytes: &[u8]) -> Result<Record, BadCommand> {
        match bytes.split_first() {
            None => Err(BadCommand::Empty),
            Some((1..=VERSION, rest)) => Ok(postcard::from_bytes(rest)?),
            Some((version, _)) => Err(BadCommand::Version(*version)),
        }
    }
}
