//! The interface between the core and its driver: [`Input`]s, [`Effect`]s, and [`DiskOp`]s with their [`DiskDone`]
//! results.
//!
//! The driver executes every effect and returns each result as an input exactly once, in any order. This module holds
//! only message types and uses no other part of the core.

mod combine;

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::chunk::{AskMend, ForwardMeta, ForwardSyncChunk, Member, Range, SyncChunk, WriteMeta};
use dfs_proto::contents::{BlockData, BlockHash, BlockSet, ContentHash};
use dfs_proto::control::{
    AddLearner, Apply, BlocksReply, BuildChunk, Built, CloneChunk, Close, Closed, Delete, Examine, Examined,
    Fence, Fenced, HashReplicas, HeartbeatReply, Holdings, LearnerReady, Look, Reconcile, Reconciled,
    Registered, ReplicaBlocks, ReplicaHashes, ReportReplicas, ReportTrouble, ReportedReplicas, Settle,
    StartScrub, Withdraw, Withdrawn, Zero,
};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ConfigNum, DiskId, Generation, Ino, LogIndex, OpenNum, Seq, SizeEpoch,
    Term,
};
use dfs_proto::note::FileNote;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

pub use self::combine::{Combine, Output, Piece, WantedPiece};
use crate::store::Exported;

/// Identifies a request that awaits a reply. The driver assigns it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct CallToken(pub u64);

/// Identifies a disk operation that awaits an [`Input::Disk`]. The core assigns it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct DiskToken(pub u64);

/// Identifies a request to another chunk server that awaits an [`Input::Peer`]. The core assigns it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct PeerToken(pub u64);

/// A disk of this server, as its index in the list given to `Core::new`. `Core::add_disk` extends that list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct DiskIx(pub u16);

/// A disk's state at startup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskSetup {
    pub id: DiskId,
    pub free_bytes: u64,
    pub reflinks: bool,
    /// The scrub progress of the previous process.
    pub scrub: ScrubMark,
}

/// A disk's scrub progress, as saved for the next process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScrubMark {
    /// Completed passes.
    pub passes: u64,
    /// The elapsed time of this pass, and the duration of the previous one.
    pub elapsed_ms: u64,
    pub last_ms: u64,
    /// The last replica that this pass has scrubbed, or 0 if there is none.
    pub cursor: ChunkId,
    /// Replicas that this pass has scrubbed.
    pub done: u64,
    /// At most [`DAMAGED_SAVED`] corrupt blocks.
    pub damaged: Vec<(ChunkId, u32)>,
}

/// Most corrupt blocks that a disk saves for the next process.
pub const DAMAGED_SAVED: usize = 256;

/// A replica found at startup, as described by its header and the fence log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundReplica {
    pub disk: DiskIx,
    pub chunk: ChunkId,
    /// The higher of the versions in the header and the fence log.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    pub ino: Ino,
    pub index: ChunkIndex,
    pub synced: Seq,
    /// The digest from its finalization, if nothing was written since.
    pub finalized: Option<u128>,
    pub learner: bool,
    /// A write or sync of it failed under an earlier process.
    pub failed: bool,
    /// The page cache has survived, because the kernel has not rebooted since the replica joined its configuration.
    /// Also true after a clean shutdown.
    pub same_kernel: bool,
}

/// An event for the core to handle.
#[derive(Clone, Debug)]
pub enum Input {
    /// The master has accepted this server's registration. Every replica needs a new confirmation.
    Registered(Registered),
    /// The connection to the master is lost, or a new registration is about to be sent. Event numbers then restart at
    /// 1, so no event is applied until [`Input::Registered`]. The lease stays valid.
    MasterLost,
    Heartbeat(HeartbeatReply),
    /// A client's WRITE, as decoded.
    Write {
        call: CallToken,
        meta: WriteMeta,
        payload: Bytes,
        /// Set for a durable write: the `since` of its sync (F2).
        durable: Option<ChunkVersion>,
    },
    Sync {
        call: CallToken,
        chunks: Vec<SyncChunk>,
    },
    Forward {
        call: CallToken,
        meta: ForwardMeta,
        payload: Bytes,
        /// The primary requests a sync after the write.
        durable: bool,
    },
    ForwardSync {
        call: CallToken,
        chunks: Vec<ForwardSyncChunk>,
        /// The reply must include the digest of the only chunk listed.
        digest: bool,
    },
    Committed(Vec<(ChunkId, ChunkVersion, Seq)>),
    /// A secondary requests block repair from this server, its primary.
    RequestRepair(AskMend),
    Apply {
        call: CallToken,
        body: Apply,
    },
    Fence {
        call: CallToken,
        body: Fence,
    },
    Reconcile {
        call: CallToken,
        body: Reconcile,
    },
    AddLearner {
        call: CallToken,
        body: AddLearner,
    },
    Zero {
        call: CallToken,
        body: Zero,
    },
    Delete {
        call: CallToken,
        body: Delete,
    },
    Close {
        call: CallToken,
        body: Close,
    },
    CloneChunk {
        call: CallToken,
        body: CloneChunk,
    },
    BuildChunk {
        call: CallToken,
        body: Box<BuildChunk>,
    },
    Withdraw {
        call: CallToken,
        body: Withdraw,
    },
    /// The master requests a forced scrub of every replica.
    StartScrub {
        call: CallToken,
        body: StartScrub,
    },
    ReportReplicas {
        call: CallToken,
        body: ReportReplicas,
    },
    Look {
        call: CallToken,
        body: Look,
    },
    Examine {
        call: CallToken,
        body: Examine,
    },
    HashReplicas {
        call: CallToken,
        body: HashReplicas,
    },
    ReplicaBlocks {
        call: CallToken,
        body: ReplicaBlocks,
    },
    /// A disk operation has finished.
    Disk {
        token: DiskToken,
        done: DiskDone,
    },
    /// A request to another server got a reply or failed.
    Peer {
        token: PeerToken,
        reply: PeerReply,
    },
    /// The master's reply to an [`Effect::LearnerReady`]. `Ok` accepts the learner, and the configuration follows as an
    /// event.
    LearnerReportReply {
        report: LearnerReady,
        status: Status,
    },
    /// A measurement of a disk's free space.
    DiskSpace {
        disk: DiskIx,
        total_bytes: u64,
        free_bytes: u64,
        /// Used space that the trash and compaction will free.
        reclaimable_bytes: u64,
    },
    /// Whether a disk is far slower than the server's other disks.
    DiskSlow {
        disk: DiskIx,
        is_slow: bool,
    },
    /// An operator has started or cancelled the drain of a disk.
    DiskDraining {
        disk: DiskIx,
        is_draining: bool,
    },
    /// A disk is unresponsive while another one works. Until its next measurement, it gets new replicas only if no
    /// other disk has space.
    DiskHangs {
        disk: DiskIx,
    },
    /// A sync failed on a disk, so this process writes nothing more to it.
    DiskReadOnly {
        disk: DiskIx,
    },
    /// An operation outside the core found that these replicas may be unreadable.
    Suspects(Vec<ChunkId>),
    /// The time that `Core::next_wake` returned has come.
    Tick,
    /// The process is stopping, and serves nothing from now on.
    Stop,
}

/// An action for the driver to perform.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    Disk(DiskTask),
    /// Send a FORWARD, and return its result as [`Input::Peer`]. The driver does not retry.
    Forward {
        to: Member,
        token: PeerToken,
        meta: ForwardMeta,
        payload: Bytes,
        /// Requests a sync after the write.
        durable: bool,
    },
    ForwardSync {
        to: Member,
        token: PeerToken,
        chunks: Vec<ForwardSyncChunk>,
        digest: bool,
    },
    /// Send a commit notice. It has no reply.
    Committed {
        to: Member,
        chunks: Vec<(ChunkId, ChunkVersion, Seq)>,
    },
    /// Request block repair from the primary. It has no reply, and is repeated while the blocks are corrupt.
    RequestRepair {
        to: Member,
        request: AskMend,
    },
    /// Reply to a request. Every call gets exactly one reply.
    Reply {
        call: CallToken,
        reply: Reply,
    },
    /// Retry a parked read with `Core::begin_read`.
    RetryRead {
        call: CallToken,
    },
    /// Report to the master, without waiting for a reply. Unresolved reports are repeated every second.
    Trouble(ReportTrouble),
    /// Report to the master, and return its reply as [`Input::LearnerReportReply`]. Repeated every second until then.
    LearnerReady(LearnerReady),
    /// Register again, because the master no longer grants a lease.
    Reregister,
}

/// One operation for one disk.
#[derive(Clone, PartialEq, Debug)]
pub struct DiskTask {
    pub disk: DiskIx,
    pub token: DiskToken,
    pub op: DiskOp,
    /// No client waits for it, so it gives way to the operations of clients.
    pub is_background: bool,
}

/// A replica's header, as the core decides it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaHeader {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    pub ino: Ino,
    pub index: ChunkIndex,
    pub learner: bool,
    /// The replica is not finalized, so it may be written in this write epoch.
    pub open: bool,
    /// A recovery has just compared the replica with the others, whatever its earlier header said.
    pub is_recovered: bool,
    /// The number of members in the configuration, or 0 if unknown.
    pub members: u8,
    /// The back-reference to store in a new replica.
    pub note: Option<Box<FileNote>>,
}

/// Work for a disk. Operations that touch the same blocks of a chunk are never in flight together.
#[derive(Clone, PartialEq, Debug)]
pub enum DiskOp {
    /// Verifies the payload against `crcs` and writes it, merging partial blocks. Result: `Done`.
    Write {
        chunk: ChunkId,
        /// Creates the file first, unless it exists.
        create: Option<ReplicaHeader>,
        ranges: Vec<Range>,
        crcs: Vec<u32>,
        payload: Bytes,
    },
    /// Zeroes the ranges, and frees the blocks that they cover entirely. Result: `Done`.
    Punch { chunk: ChunkId, create: Option<ReplicaHeader>, ranges: Vec<Range> },
    /// Durably zeroes the range for a truncation. Result: `Done`.
    Zero { chunk: ChunkId, create: Option<ReplicaHeader>, range: Range, size_epoch: SizeEpoch },
    /// Makes all earlier writes durable. Result: `Synced`, with one entry per chunk.
    Sync { chunks: Vec<(ChunkId, Seq)> },
    /// Replaces the header, not necessarily durably. Result: `Done`.
    Header(ReplicaHeader),
    /// Durably replaces the header, even with a lower configuration number and lower epochs. Result: `Done`.
    Rewind(ReplicaHeader),
    /// Durably fences out older versions, then summarizes each replica from its checksum table. Result: `Fenced`.
    Fence { chunks: Vec<FenceItem> },
    /// Computes the replica's digest. Result: `Digest`.
    Digest { chunk: ChunkId },
    /// Reads the written blocks of a range. Result: `Blocks`.
    ReadBlocks { chunk: ChunkId, range: Range },
    /// Reads the checksum table's entries for a range. Result: `Table`.
    Table { chunk: ChunkId, range: Range },
    /// Resolves blocks with invalid checksums, and syncs the replica. Result: `Resolved`.
    Reconcile { chunk: ChunkId, settle: Settle },
    /// Checks the files of these chunks on the disk, or of the first ones if that takes many reads. Result: `FilesChecked`.
    CheckFiles { chunks: Vec<ChunkId> },
    /// Verifies every block against its checksum. Result: `Examined`.
    Examine { chunk: ChunkId },
    /// Checks that a write only overwrites blocks, or else that the disk has `min_free` bytes free now, if that is given.
    /// Result: `Done`, or `NoSpace`.
    Fits { chunk: ChunkId, ranges: Vec<Range>, min_free: Option<u64> },
    /// Prepares a learner's replica. With `keep`, durably marks the existing replica as a learner. Otherwise moves any old
    /// one to the trash, and creates a clone of `seed` or else an empty one. Result: `Seeded` for a clone, or `Done`.
    BeginLearner { header: ReplicaHeader, keep: bool, seed: Option<ChunkId> },
    /// Shares the replica's blocks with other versions that have the same. No contents change. Result: `Done`.
    Share { chunk: ChunkId, versions: Vec<ChunkId> },
    /// Reads the blocks from `offset` and compares them with another replica's table. Punches holes where that replica
    /// has them. Result: `Hashes`, of the blocks with equal checksums.
    Compare { chunk: ChunkId, offset: u32, entries: Vec<u32> },
    /// Hashes the blocks of a range. Result: `Hashes`, which ends with the replica's data.
    Hash { chunk: ChunkId, range: Range, past_cache: bool },
    /// Durably copies the blocks of a conflict to their own file. Result: `Done`.
    SaveBlocks { chunk: ChunkId, version: ChunkVersion, blocks: BlockSet },
    /// Reads blocks from the file of that version, or else from the replica. Result: `Contents`.
    ReadContents { chunk: ChunkId, saved: Option<ChunkVersion>, blocks: Vec<u32> },
    /// Durably overwrites blocks. Result: the replica's new `Digest`.
    ReplaceBlocks { chunk: ChunkId, blocks: Vec<BlockData> },
    /// Deletes a file of saved blocks. Result: `Done`.
    ReleaseBlocks { chunk: ChunkId, version: ChunkVersion },
    /// Syncs the replicas, then writes finalized headers with their digests. Result: `Finalized`, with one entry per
    /// chunk.
    Finalize { chunks: Vec<FinalizeItem> },
    /// Creates a replica with the data and checksums of another, durable and finalized at `seq`. Result: the new
    /// replica's `Digest`.
    Clone { from: ChunkId, header: ReplicaHeader, seq: Seq },
    /// Verifies, decodes or encodes the pieces of one step of a build, and writes the result. Result: `Table`, with the
    /// entries of the wanted pieces in order, or `BadChecksum`.
    Combine(Box<Combine>),
    /// Writes a parity fragment's table at its block, and makes the built replica durable and finalized at `seq`. Result:
    /// `Digest`, or `BadChecksum` if that is not the expected one.
    FinishBuild { chunk: ChunkId, seq: Seq, table: Option<(u32, Bytes)>, expected: Option<u128> },
    /// Reads whole blocks for another member's repair or pull, marking corrupt blocks and holes. Result: `RepairData`.
    ReadRepairData { chunk: ChunkId, range: Range },
    /// Replaces corrupt blocks with a member's, after saving the corrupt bytes as evidence. Result: `Repaired`.
    Repair { chunk: ChunkId, offset: u32, entries: Vec<u32>, data: Bytes, insist: bool },
    /// Verifies a replica, bypassing the page cache: its header and table, or the next blocks starting at `from`.
    /// Result: `Scrubbed`.
    Scrub { chunk: ChunkId, from: Option<u32> },
    /// Saves the scrub progress. Result: `Done`.
    SaveScrub(ScrubMark),
    /// Moves the file, if there is one, to the trash, or unlinks it at once. Result: `Done`.
    Trash { chunk: ChunkId, at_once: bool },
    /// Describes a replica for a move to another disk. Result: `Exported`.
    Export { chunk: ChunkId },
    /// Adds blocks to the partial copy of a moving replica, and shares those that `seed` has too. Result: `Done`.
    Stage { replica: Arc<Exported>, runs: Vec<BlockRun>, seed: Option<ChunkId> },
    /// Removes the partial copy. Result: `Done`.
    Unstage { chunk: ChunkId },
    /// Turns the copy into a durable replica. Result: `Done`.
    Import(Arc<Exported>),
    /// Durably removes a replica that another disk has. Result: `Done`.
    Evict { chunk: ChunkId, to_trash: bool },
    /// Changes nothing, and fails with `NoSpace`.
    Refuse,
    /// Saves the highest term and durable log index seen. Result: `Done`.
    HighWater { generation: Generation, term: Term, index: LogIndex },
}

impl DiskOp {
    /// Returns the replica that is rechecked if this operation fails. The failure of any other operation takes its
    /// replica out of service directly, or concerns none.
    pub(crate) fn source(&self) -> Option<ChunkId> {
        match self {
            DiskOp::Header(ReplicaHeader { chunk, .. })
            | DiskOp::Rewind(ReplicaHeader { chunk, .. })
            | DiskOp::Digest { chunk }
            | DiskOp::ReadBlocks { chunk, .. }
            | DiskOp::Table { chunk, .. }
            | DiskOp::Examine { chunk }
            | DiskOp::Hash { chunk, .. }
            | DiskOp::ReplaceBlocks { chunk, .. }
            | DiskOp::Fits { chunk, .. }
            | DiskOp::Export { chunk }
            | DiskOp::Clone { from: chunk, .. }
            | DiskOp::ReadRepairData { chunk, .. } => Some(*chunk),
            DiskOp::Write { .. }
            | DiskOp::Punch { .. }
            | DiskOp::Zero { .. }
            | DiskOp::Sync { .. }
            | DiskOp::Fence { .. }
            | DiskOp::Reconcile { .. }
            | DiskOp::CheckFiles { .. }
            | DiskOp::BeginLearner { .. }
            | DiskOp::Share { .. }
            | DiskOp::Compare { .. }
            | DiskOp::SaveBlocks { .. }
            | DiskOp::ReadContents { .. }
            | DiskOp::ReleaseBlocks { .. }
            | DiskOp::Finalize { .. }
            | DiskOp::Combine(_)
            | DiskOp::FinishBuild { .. }
            | DiskOp::Repair { .. }
            | DiskOp::Scrub { .. }
            | DiskOp::SaveScrub(_)
            | DiskOp::Trash { .. }
            | DiskOp::Stage { .. }
            | DiskOp::Unstage { .. }
            | DiskOp::Import(_)
            | DiskOp::Evict { .. }
            | DiskOp::Refuse
            | DiskOp::HighWater { .. } => None,
        }
    }

    /// Returns the one replica that the operation uses, on whichever disk the replica is. Batches have none, nor have
    /// operations on stale files, saved blocks and partial copies.
    #[must_use]
    pub fn replica(&self) -> Option<ChunkId> {
        match self {
            DiskOp::Write { chunk, .. }
            | DiskOp::Punch { chunk, .. }
            | DiskOp::Zero { chunk, .. }
            | DiskOp::Reconcile { chunk, .. }
            | DiskOp::Compare { chunk, .. }
            | DiskOp::SaveBlocks { chunk, .. }
            | DiskOp::ReadContents { chunk, saved: None, .. }
            | DiskOp::Repair { chunk, .. }
            | DiskOp::Scrub { chunk, .. } => Some(*chunk),
            DiskOp::Sync { chunks } if chunks.len() == 1 => Some(chunks[0].0),
            other => other.source(),
        }
    }
}

/// One chunk of a [`DiskOp::Fence`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FenceItem {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
}

/// One chunk of a [`DiskOp::Finalize`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FinalizeItem {
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    /// The last write that the finalized replica includes.
    pub seq: Seq,
    /// The replica's new back-reference.
    pub note: Option<FileNote>,
}

/// The digest, the number of data blocks and the extent of a finalized chunk.
pub type FinalContents = (u128, u32, u32);

/// The result of a disk operation.
#[derive(Clone, PartialEq, Debug)]
pub enum DiskDone {
    Done,
    Seeded,
    Failed(DiskFault),
    Synced(Vec<Result<(), DiskFault>>),
    Fenced(Vec<Result<FencedReplica, DiskFault>>),
    Digest(u128),
    /// For each chunk, its contents, or `None` if it was written again meanwhile.
    Finalized(Vec<Result<Option<FinalContents>, DiskFault>>),
    /// Runs of whole blocks, in order.
    Blocks(Vec<BlockRun>),
    /// One entry per block.
    Table(Vec<u32>),
    /// One hash per block.
    Hashes(Vec<BlockHash>),
    Contents(Vec<BlockData>),
    Resolved {
        digest: u128,
        torn: u32,
    },
    /// One checksum table entry per block, and the data of the blocks that are neither holes nor corrupt.
    RepairData {
        entries: Vec<u32>,
        data: Bytes,
    },
    Repaired(RepairDone),
    Scrubbed(ScrubDone),
    FilesChecked(Vec<FileCheck>),
    Exported(Arc<Exported>),
    Examined {
        synced: Seq,
        good: u32,
        bad: Vec<u32>,
        digest: u128,
        content: ContentHash,
        /// The table is that of the last finalization, so bad blocks are corrupt and not torn.
        is_unchanged: bool,
        /// The replica is finalized, and its disk has lost a write.
        is_altered: bool,
        /// A newer state of the replica may be in an unreadable pack.
        may_be_outdated: bool,
        /// The identity in a fragment's header.
        fragment: Option<Box<dfs_proto::coding::FragmentOf>>,
    },
}

/// The result of one scrub step.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScrubDone {
    /// Bytes read from the disk.
    pub bytes: u64,
    /// Header slots, table sectors and blocks that were rewritten from intact copies in memory.
    pub rewritten: u32,
    /// Corrupt blocks.
    pub bad: Vec<u32>,
    /// Where the next step starts, or `None` after the last block.
    pub next: Option<u32>,
}

/// The result of a block repair.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RepairDone {
    pub repaired: u32,
    /// Blocks that stay corrupt because the source's are corrupt too.
    pub bad: Vec<u32>,
    /// Blocks that stay corrupt because the source's do not match the local checksums.
    pub differ: Vec<u32>,
}

/// Why a disk operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiskFault {
    /// The supplied data does not match its checksums. Nothing was written.
    #[error("checksum mismatch in received data")]
    BadChecksum,
    /// A stored block that had to be read does not match its checksum; nothing was written.
    #[error("stored block {block} does not match its checksum")]
    Corrupt { block: u32 },
    #[error("no space left on the disk")]
    NoSpace,
    #[error("the chunk file is missing")]
    Missing,
    /// An I/O error occurred, or the disk had failed earlier.
    #[error("the disk failed")]
    Io,
    /// Says nothing about the replica or its disk.
    #[error("out of file descriptors or memory")]
    Exhausted,
}

impl DiskFault {
    /// Returns the status that a remote caller receives.
    #[must_use]
    pub fn status(self) -> Status {
        match self {
            DiskFault::BadChecksum => Status::BadChecksum,
            DiskFault::Corrupt { .. } => Status::Corrupt,
            DiskFault::NoSpace => Status::NoSpace,
            DiskFault::Missing => Status::NoChunk,
            DiskFault::Io | DiskFault::Exhausted => Status::DiskFailed,
        }
    }
}

/// A summary of a fenced replica's data on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FencedReplica {
    pub synced: Seq,
    pub good_blocks: u32,
    pub bad_blocks: u32,
    pub digest: u128,
    /// Set if all blocks were read.
    pub content: Option<ContentHash>,
}

/// The state of a replica's file on the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileCheck {
    Present,
    Gone,
    LostWrite,
}

/// Contiguous blocks, with their stored checksums.
#[derive(Clone, PartialEq, Debug)]
pub struct BlockRun {
    pub range: Range,
    pub crcs: Vec<u32>,
    pub data: Bytes,
}

/// The outcome of a request to another server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerReply {
    Ok,
    /// The member has applied a durable write and synced its replica.
    Durable,
    /// The reply to a comparison or pull. It begins with one bit per block, set if the block must be copied.
    Compared(Bytes),
    /// The reply to a fetch.
    RepairData {
        entries: Vec<u32>,
        data: Bytes,
    },
    Synced {
        results: Vec<Status>,
        digest: Option<u128>,
    },
    /// The server replied with an error.
    Refused(Status),
    /// There was no connection, or no reply in time. The server may or may not have executed the request.
    Unresponsive,
    /// Its Unix socket refused the connection: that process is dead.
    Dead,
}

/// The reply to a call.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    Failed(Status),
    Written {
        chunk: ChunkId,
        seq: Seq,
        /// An earlier attempt was applied under this size epoch, and a truncation has followed it.
        truncated: Option<SizeEpoch>,
    },
    /// The reply to a durable WRITE that every member has synced.
    WrittenDurably {
        chunk: ChunkId,
        seq: Seq,
    },
    /// The reply to FORWARD, AddLearner and Zero.
    Done,
    /// The reply to a durable FORWARD that this server has synced.
    Durable,
    /// The reply to a comparison or pull.
    Compared(Bytes),
    /// The reply to a fetch.
    RepairData {
        entries: Vec<u32>,
        data: Bytes,
        /// Set if the backfill has priority over reads: the number of members that share its fetches.
        priority_sources: Option<usize>,
    },
    Synced {
        results: Vec<Status>,
        digest: Option<u128>,
    },
    Applied {
        applied: u64,
    },
    Fenced(Fenced),
    Reconciled(Reconciled),
    Closed(Closed),
    Withdrawn(Withdrawn),
    Deleted(Vec<Status>),
    Built(Built),
    Held(Holdings),
    Reported(ReportedReplicas),
    Examined(Examined),
    Hashes(ReplicaHashes),
    Blocks(BlocksReply),
}

/// This process's incarnation, and the high-water mark that it starts with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    pub boot: BootId,
    /// The newest generation saved on its disks, with that generation's highest term and durable index.
    pub generation: Generation,
    pub max_term: Term,
    pub max_index: LogIndex,
}

/// Replies to a call.
pub(crate) fn send_reply(call: CallToken, reply: Reply, out: &mut Vec<Effect>) {
    out.push(Effect::Reply { call, reply });
}

/// Replies to a call with an error.
pub(crate) fn refuse(call: CallToken, status: Status, out: &mut Vec<Effect>) {
    send_reply(call, Reply::Failed(status), out);
}
