//! The operations that the core requests of a disk, and their results.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::chunk::Range;
use dfs_proto::contents::{BlockData, BlockHash, BlockSet, ContentHash};
use dfs_proto::control::Settle;
use dfs_proto::ids::{
    ChunkId, ChunkVersion, ConfigNum, Generation, Ino, LogIndex, OpenNum, Seq, SizeEpoch, Term,
};
use dfs_proto::note::FileNote;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::Combine;
use crate::store::{Contents, Exported, RepairOutcome, ScrubMark, Scrubbed, ToFinalize};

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
    Fence { chunks: Vec<(ChunkId, ChunkVersion)> },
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
    Finalize { chunks: Vec<ToFinalize> },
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
    Finalized(Vec<Result<Option<Contents>, DiskFault>>),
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
    Repaired(RepairOutcome),
    Scrubbed(Scrubbed),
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
