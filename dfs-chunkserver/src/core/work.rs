//! Collects the effects of a step, and tracks outstanding disk operations and peer requests by token. Uses only `io`.
//!
//! A token is valid once, so a duplicate result is ignored. While a replica moves to another disk, its operations are held
//! here, and then go to the disk that has it.

pub(super) mod jobs;
pub(super) mod timers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, ForwardSyncChunk, Member, Range, WriteMeta};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpId, Seq, SessionId, SizeEpoch};
use dfs_proto::status::Status;

use crate::core::io::{CallToken, DiskIx, DiskOp, DiskTask, DiskToken, Effect, PeerToken, Reply};
use crate::core::work::jobs::JobId;

#[derive(Debug, Default)]
pub(crate) struct Work {
    /// The driver's list during a step, and otherwise empty.
    effects: Vec<Effect>,
    next: u64,
    disk: BTreeMap<DiskToken, Started>,
    peer: BTreeMap<PeerToken, PeerWork>,
    held: BTreeMap<ChunkId, Vec<(DiskWork, DiskOp)>>,
    frozen: BTreeSet<ChunkId>,
}

/// A disk operation in flight.
#[derive(Debug)]
struct Started {
    work: DiskWork,
    disk: DiskIx,
    /// See [`DiskOp::source`].
    source: Option<ChunkId>,
    /// The chunk whose replica or stale file it uses.
    chunk: Option<ChunkId>,
}

impl Started {
    fn uses(&self, chunk: ChunkId) -> bool {
        match &self.work {
            DiskWork::Sync { chunks, .. }
            | DiskWork::ForwardSync { chunks, .. }
            | DiskWork::Fence { chunks, .. }
            | DiskWork::Finalize { chunks, .. }
            | DiskWork::CheckFiles { chunks, .. } => chunks.contains(&chunk),
            _ => self.chunk == Some(chunk),
        }
    }
}

/// The replicas that can share one operation: those on a disk, or else a held one alone.
pub(crate) type Batch = (DiskIx, Option<ChunkId>);

/// The purpose of a disk operation.
#[derive(Debug)]
pub(crate) enum DiskWork {
    /// The result is not needed.
    Nothing,
    /// A primary's write or truncation.
    PrimaryWrite { id: WriteId, op: AppliedOp },
    /// A primary's sync after a durable write.
    PrimarySync(WriteId),
    /// A secondary's sync after a durable write, with the calls that await it.
    SecondarySync { chunk: ChunkId, calls: Vec<CallToken> },
    /// The check whether a write fits on the primary's nearly full disk.
    SpaceCheck { write: Box<ClientWrite>, status: Status },
    /// A FORWARD at a secondary or learner.
    Forward { id: WriteId, op: AppliedOp },
    /// A learner's write of a piece from the primary.
    Backfill { chunk: ChunkId, ranges: Vec<Range>, version: ChunkVersion, call: CallToken },
    /// A learner's comparison of a part.
    Compare { chunk: ChunkId, first_block: u32, call: CallToken },
    /// A learner's preparation of its replica.
    Begin { chunk: ChunkId, call: CallToken },
    /// The local part of a client's sync.
    Sync { job: JobId, chunks: Vec<ChunkId> },
    /// The sync for a primary's FORWARD_SYNC.
    ForwardSync { job: JobId, chunks: Vec<ChunkId> },
    /// The digest that a FORWARD_SYNC requested.
    ForwardDigest { job: JobId },
    /// The fences of a FENCE on one disk.
    Fence { job: JobId, chunks: Vec<ChunkId> },
    /// The verification of a fenced replica's blocks.
    Verify { disk: DiskIx, chunk: ChunkId },
    /// The check whether a suspect replica is readable, as a member of this configuration.
    Recheck { disk: DiskIx, chunk: ChunkId, of: (ChunkVersion, ConfigNum) },
    /// The sync of a fenced replica that continues without enough other members.
    Reconcile { call: CallToken, chunk: ChunkId },
    /// A learner's write of a piece that it pulled from a member.
    Pulled(Pulled),
    /// The primary's read of a backfill part's checksums or data.
    BackfillRead(BackfillId),
    /// The primary's own digest, to compare with the learner's.
    BackfillDigest(BackfillId),
    /// The finalizations of a CLOSE on one disk.
    Finalize { job: JobId, chunks: Vec<ChunkId> },
    /// The clone of a replica, or the verification of its source.
    Clone(Cloning),
    /// A read of blocks for another server's fetch.
    ServeFetch(ServedFetch),
    /// A step of a build, or with `None` its beginning or end.
    Build { job: JobId, step: Option<u32> },
    /// The primary's read of repair data for a secondary.
    RepairRead { chunk: ChunkId, version: ChunkVersion },
    /// The repair of the primary's corrupt blocks.
    RepairPrimary { chunk: ChunkId, version: ChunkVersion, range: Range },
    /// A secondary's repair of its corrupt blocks.
    RepairSecondary { chunk: ChunkId, range: Range, call: CallToken },
    /// A step of a disk's scrub pass.
    Scrub { disk: DiskIx, chunk: ChunkId, from: Option<u32> },
    /// A replica's header and table, outside the disk's pass.
    ScrubHead { disk: DiskIx },
    /// A step of a hash job on one disk.
    Hash { job: JobId, disk: DiskIx },
    /// A step in the comparison or the repair of a replica's blocks.
    Blocks { call: CallToken, chunk: ChunkId },
    /// The search for saved blocks, which continues on the next disk.
    SavedBlocks { call: CallToken, disk: DiskIx, op: Box<DiskOp> },
    /// A step of a replica's move to another disk.
    Move(ChunkId),
    /// The deduplication of a replica against its other versions.
    Share(DiskIx),
    /// The deletion of a replica's file.
    Trash { job: JobId, chunk: ChunkId },
    /// The check that the replicas in a listing have their files.
    CheckFiles { job: JobId, disk: DiskIx, chunks: Vec<ChunkId> },
    /// The verification of a replica for the master's consistency check.
    Examine { call: CallToken, chunk: ChunkId },
}

/// A client's WRITE that has no sequence number yet.
#[derive(Debug)]
pub(crate) struct ClientWrite {
    pub(crate) call: CallToken,
    pub(crate) meta: WriteMeta,
    pub(crate) payload: Bytes,
}

/// Another server's FORWARD.
#[derive(Debug)]
pub(crate) struct Forwarded {
    pub(crate) call: CallToken,
    pub(crate) meta: ForwardMeta,
    pub(crate) payload: Bytes,
}

/// The clone of replica `from`, whose digest is `digest`, into `to`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cloning {
    pub(crate) call: CallToken,
    pub(crate) from: ChunkId,
    pub(crate) digest: u128,
    pub(crate) to: ChunkId,
}

/// Another server's request for blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServedFetch {
    pub(crate) chunk: ChunkId,
    pub(crate) range: Range,
    pub(crate) call: CallToken,
    pub(crate) is_background: bool,
}

/// Identifies a primary's write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WriteId {
    pub(crate) chunk: ChunkId,
    pub(crate) version: ChunkVersion,
    pub(crate) seq: Seq,
}

impl WriteId {
    pub(crate) fn of(meta: &ForwardMeta) -> WriteId {
        WriteId { chunk: meta.chunk, version: meta.version, seq: meta.seq }
    }
}

/// Identifies a primary's backfill and one of its parts. `part` is `None` for messages about the whole backfill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BackfillId {
    pub(crate) chunk: ChunkId,
    /// Unique within this process, so that late results of an earlier backfill are ignored.
    pub(crate) attempt: u64,
    pub(crate) part: Option<u32>,
}

/// Identifies a piece of a learner's pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pulled {
    pub(crate) chunk: ChunkId,
    pub(crate) pull: u64,
    pub(crate) range: Range,
    /// The index of the source that the fetch went to.
    pub(crate) from: usize,
    /// The sources tried so far, one bit each.
    pub(crate) tried: u32,
}

/// The origin of a write, which the op table records once it is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AppliedOp {
    pub(crate) session: SessionId,
    pub(crate) op: OpId,
    pub(crate) done: OpId,
    pub(crate) size_epoch: SizeEpoch,
    /// The new size epoch, if the operation is a truncation.
    pub(crate) truncation: Option<SizeEpoch>,
}

impl AppliedOp {
    pub(crate) fn of(meta: &ForwardMeta) -> AppliedOp {
        // A Zero names an operation only if it carries a backfill's op record. Its `done` then holds the size epoch.
        let (done, size_epoch) = match meta.kind {
            ForwardKind::Zero => (OpId(0), SizeEpoch(u32::try_from(meta.done.0).unwrap_or(u32::MAX))),
            _ => (meta.done, meta.size_epoch),
        };
        let truncation = (meta.kind == ForwardKind::Zero).then_some(meta.size_epoch);
        AppliedOp { session: meta.session, op: meta.op, done, size_epoch, truncation }
    }
}

/// The purpose of a request to a peer.
#[derive(Debug)]
pub(crate) enum PeerWork {
    /// A forwarded write. With `durable`, the member is to sync after it.
    Write { id: WriteId, durable: bool },
    /// A member's part of a client's sync.
    Sync { job: JobId, to: Member, chunks: Vec<ForwardSyncChunk> },
    /// A primary's message to a learner.
    Backfill(BackfillId),
    /// A learner's fetch of missing blocks.
    Pull(Pulled),
    /// A build's fetch from one source: for a step, or with `None` of the stripe's table.
    Build { job: JobId, step: Option<u32>, source: u8 },
    /// The primary's fetch of repair data for its own blocks.
    Fetch { chunk: ChunkId, version: ChunkVersion },
    /// Repair data for a secondary.
    Repair { chunk: ChunkId, version: ChunkVersion },
}

impl Work {
    pub(super) fn swap_effects(&mut self, effects: &mut Vec<Effect>) {
        std::mem::swap(&mut self.effects, effects);
    }

    pub(crate) fn emit(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn reply(&mut self, call: CallToken, reply: Reply) {
        self.emit(Effect::Reply { call, reply });
    }

    pub(crate) fn reply_all(&mut self, calls: impl IntoIterator<Item = CallToken>, reply: &Reply) {
        calls.into_iter().for_each(|call| self.reply(call, reply.clone()));
    }

    pub(crate) fn refuse(&mut self, call: CallToken, status: Status) {
        self.reply(call, Reply::Failed(status));
    }

    /// Returns a number that is unique within this process.
    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(crate) fn disk(&mut self, disk: DiskIx, work: DiskWork, op: DiskOp) {
        self.disk_as(false, disk, work, op);
    }

    /// Like [`Work::disk`], and sets [`DiskTask::is_background`].
    pub(crate) fn disk_as(&mut self, is_background: bool, disk: DiskIx, work: DiskWork, op: DiskOp) {
        let replica = op.replica().filter(|_| !matches!(work, DiskWork::Move(_)));
        if let Some(held) = replica.and_then(|chunk| self.held.get_mut(&chunk)) {
            return held.push((work, op));
        }
        let chunk = if let DiskOp::Trash { chunk, .. } = op { Some(chunk) } else { replica };
        let changes_data = matches!(
            op,
            DiskOp::Write { .. } | DiskOp::Punch { .. } | DiskOp::Zero { .. } | DiskOp::ReplaceBlocks { .. }
        );
        let is_frozen = chunk.is_some_and(|chunk| self.frozen.contains(&chunk));
        let op = if changes_data && is_frozen { DiskOp::Refuse } else { op };
        let token = DiskToken(self.number());
        self.disk.insert(token, Started { work, disk, source: op.source(), chunk });
        self.emit(Effect::Disk(DiskTask { disk, token, op, is_background }));
    }

    /// Holds the replica's further operations until [`Work::release`].
    pub(crate) fn hold(&mut self, chunk: ChunkId) {
        self.held.entry(chunk).or_default();
    }

    /// Sets whether the operations that change the replica's data fail, as on a full disk.
    pub(crate) fn set_frozen(&mut self, chunk: ChunkId, is_frozen: bool) {
        _ = if is_frozen { self.frozen.insert(chunk) } else { self.frozen.remove(&chunk) };
    }

    /// Starts the held operations on `disk`.
    pub(crate) fn release(&mut self, chunk: ChunkId, disk: DiskIx) {
        for (work, op) in self.held.remove(&chunk).unwrap_or_default() {
            self.disk(disk, work, op);
        }
    }

    /// Returns whether an operation waits for [`Work::release`].
    pub(crate) fn has_held(&self, chunk: ChunkId) -> bool {
        self.held.get(&chunk).is_some_and(|held| !held.is_empty())
    }

    pub(crate) fn batch_of(&self, disk: DiskIx, chunk: ChunkId) -> Batch {
        (disk, self.held.contains_key(&chunk).then_some(chunk))
    }

    /// Returns the operations in flight that use the chunk.
    pub(crate) fn in_flight(&self, chunk: ChunkId) -> impl Iterator<Item = &DiskWork> {
        self.disk.values().filter(move |started| started.uses(chunk)).map(|started| &started.work)
    }

    pub(crate) fn is_idle(&self, disk: DiskIx) -> bool {
        self.disk.values().all(|started| started.disk != disk)
    }

    pub(crate) fn forward(
        &mut self,
        to: Member,
        work: PeerWork,
        meta: ForwardMeta,
        payload: Bytes,
    ) -> PeerToken {
        let durable = matches!(work, PeerWork::Write { durable: true, .. });
        let token = PeerToken(self.number());
        self.peer.insert(token, work);
        let meta = ForwardMeta { to: to.boot, ..meta };
        self.emit(Effect::Forward { to, token, meta, payload, durable });
        token
    }

    pub(crate) fn sync(&mut self, to: Member, work: PeerWork, chunks: Vec<ForwardSyncChunk>, digest: bool) {
        let token = PeerToken(self.number());
        self.peer.insert(token, work);
        self.emit(Effect::ForwardSync { to, token, chunks, digest });
    }

    /// Returns the operation's purpose and its [source](DiskOp::source).
    pub(crate) fn disk_done(&mut self, token: DiskToken) -> Option<(DiskWork, Option<ChunkId>)> {
        self.disk.remove(&token).map(|started| (started.work, started.source))
    }

    pub(crate) fn peer_done(&mut self, token: PeerToken) -> Option<PeerWork> {
        self.peer.remove(&token)
    }
}
