//! The interface between the core and its driver: [`Input`]s and [`Effect`]s. `disk` has the [`DiskOp`]s and their
//! results, and `startup` has what a core is created from.
//!
//! The driver executes every effect and returns each result as an input exactly once, in any order. This module holds
//! only message types and uses no other part of the core.

mod combine;
mod disk;
mod startup;

use bytes::Bytes;
use dfs_proto::chunk::{AskMend, ForwardMeta, ForwardSyncChunk, Member, SyncChunk, WriteMeta};
use dfs_proto::control::{
    AddLearner, Apply, BlocksReply, BuildChunk, Built, CloneChunk, Close, Closed, Delete, Examine, Examined,
    Fence, Fenced, HashReplicas, HeartbeatReply, Holdings, LearnerReady, Look, Reconcile, Reconciled,
    Registered, ReplicaBlocks, ReplicaHashes, ReportReplicas, ReportTrouble, ReportedReplicas, StartScrub,
    Withdraw, Withdrawn, Zero,
};
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq, SizeEpoch};
use dfs_proto::meta::Suspicion;
use dfs_proto::status::Status;

pub use self::combine::{Combine, Output, Piece, WantedPiece};
pub use self::disk::{BlockRun, DiskDone, DiskFault, DiskOp, FencedReplica, FileCheck, ReplicaHeader};
pub use self::startup::{DiskSetup, FoundReplica, Identity};
pub use crate::store::ScrubMark;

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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct DiskIx(pub u16);

/// An event for the core to handle.
#[derive(Clone, Debug)]
pub enum Input {
    /// The master has accepted this server's registration. Every replica needs a new confirmation.
    Registered(Registered),
    /// The connection to the master is lost, or a new registration is about to be sent. Event numbers then restart at
    /// 1, so no event is applied until [`Input::Registered`]. The lease stays valid.
    MasterLost,
    /// The master's reply to a heartbeat.
    Heartbeat(HeartbeatReply),
    /// A client's WRITE, as decoded. For a durable write, `durable` is the `since` of its sync (F2).
    Write { call: CallToken, meta: WriteMeta, payload: Bytes, durable: Option<ChunkVersion> },
    /// A client's SYNC.
    Sync { call: CallToken, chunks: Vec<SyncChunk> },
    /// Another server's FORWARD. With `durable`, the primary requests a sync after the write.
    Forward { call: CallToken, meta: ForwardMeta, payload: Bytes, durable: bool },
    /// A primary's FORWARD_SYNC. With `digest`, the reply must include the digest of the only chunk listed.
    ForwardSync { call: CallToken, chunks: Vec<ForwardSyncChunk>, digest: bool },
    /// A primary's commit notice.
    Committed(Vec<(ChunkId, ChunkVersion, Seq)>),
    /// A secondary requests block repair from this server, its primary.
    RequestRepair(AskMend),
    /// The master sends events ahead of the next heartbeat's reply.
    Apply { call: CallToken, body: Apply },
    /// The master starts a recovery: older versions of the chunks are refused from now on.
    Fence { call: CallToken, body: Fence },
    /// The master has a fenced replica synced, and its torn blocks resolved.
    Reconcile { call: CallToken, body: Reconcile },
    /// The master has this primary backfill a new replica.
    AddLearner { call: CallToken, body: AddLearner },
    /// The master has this primary zero a truncated chunk's tail.
    Zero { call: CallToken, body: Zero },
    /// The master deletes replicas.
    Delete { call: CallToken, body: Delete },
    /// The master finalizes idle chunks.
    Close { call: CallToken, body: Close },
    /// The master clones a finalized replica, for copy-on-write.
    CloneChunk { call: CallToken, body: CloneChunk },
    /// The master has a fragment or a replica built from data on other servers.
    BuildChunk { call: CallToken, body: Box<BuildChunk> },
    /// The master removes this secondary from replica sets.
    Withdraw { call: CallToken, body: Withdraw },
    /// The master requests a forced scrub of every replica.
    StartScrub { call: CallToken, body: StartScrub },
    /// The master requests the inventory entries of some chunks.
    ReportReplicas { call: CallToken, body: ReportReplicas },
    /// The master requests a part of the list of replicas, for a consistency check.
    Look { call: CallToken, body: Look },
    /// The master has all blocks of a replica verified.
    Examine { call: CallToken, body: Examine },
    /// The master requests the content hashes of replicas.
    HashReplicas { call: CallToken, body: HashReplicas },
    /// The master compares, saves or replaces blocks in which replicas differ.
    ReplicaBlocks { call: CallToken, body: ReplicaBlocks },
    /// A disk operation has finished.
    Disk { token: DiskToken, done: DiskDone },
    /// A request to another server got a reply or failed.
    Peer { token: PeerToken, reply: PeerReply },
    /// The master's reply to an [`Effect::LearnerReady`]. `Ok` accepts the learner, and the configuration follows as an
    /// event.
    LearnerReportReply { report: LearnerReady, status: Status },
    /// A measurement of a disk's free space. `reclaimable_bytes` is used space that the trash and compaction will free.
    DiskSpace { disk: DiskIx, total_bytes: u64, free_bytes: u64, reclaimable_bytes: u64 },
    /// Whether a disk is far slower than the server's other disks.
    DiskSlow { disk: DiskIx, is_slow: bool },
    /// An operator has started or cancelled the drain of a disk.
    DiskDraining { disk: DiskIx, is_draining: bool },
    /// A disk is unresponsive while another one works. Until its next measurement, it gets new replicas only if no
    /// other disk has space.
    DiskHangs { disk: DiskIx },
    /// A sync failed on a disk, so this process writes nothing more to it.
    DiskReadOnly { disk: DiskIx },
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
    /// Run a disk operation, and return its result as [`Input::Disk`].
    Disk(DiskTask),
    /// Send a FORWARD, and return its result as [`Input::Peer`]. The driver does not retry. `durable` requests a sync after
    /// the write.
    Forward { to: Member, token: PeerToken, meta: ForwardMeta, payload: Bytes, durable: bool },
    /// Send a FORWARD_SYNC, and return its result in the same way.
    ForwardSync { to: Member, token: PeerToken, chunks: Vec<ForwardSyncChunk>, digest: bool },
    /// Send a commit notice. It has no reply.
    Committed { to: Member, chunks: Vec<(ChunkId, ChunkVersion, Seq)> },
    /// Request block repair from the primary. It has no reply, and is repeated while the blocks are corrupt.
    RequestRepair { to: Member, request: AskMend },
    /// Reply to a request. Every call gets exactly one reply.
    Reply { call: CallToken, reply: Reply },
    /// Retry a parked read with `Core::begin_read`.
    RetryRead { call: CallToken },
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

/// The outcome of a request to another server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerReply {
    /// The server has executed a FORWARD.
    Ok,
    /// The member has applied a durable write and synced its replica.
    Durable,
    /// The reply to a comparison or pull. It begins with one bit per block, set if the block must be copied.
    Compared(Bytes),
    /// The reply to a fetch.
    RepairData { entries: Vec<u32>, data: Bytes },
    /// The reply to a FORWARD_SYNC, with one result per chunk.
    Synced { results: Vec<Status>, digest: Option<u128> },
    /// The server replied with an error.
    Refused(Status),
    /// There was no connection, or no reply in time. The server may or may not have executed the request.
    Unresponsive,
    /// Its Unix socket refused the connection: that process is dead.
    Dead,
}

impl PeerReply {
    /// Returns what to report to the master if the server did not reply.
    pub(crate) fn unresponsiveness(&self) -> Option<Suspicion> {
        match self {
            PeerReply::Unresponsive => Some(Suspicion::Silent),
            PeerReply::Dead => Some(Suspicion::RefusedUnix),
            _ => None,
        }
    }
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
