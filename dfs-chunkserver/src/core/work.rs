//! Tracks outstanding disk operations and peer requests by token. Uses only `io`.
//!
//! A token is valid once, so a duplicate result is ignored.

pub(super) mod jobs;
pub(super) mod timers;

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, ForwardSyncChunk, Member, Range, WriteMeta};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpId, Seq, ServerNum, SessionId, SizeEpoch};
use dfs_proto::status::Status;

use crate::core::io::{CallToken, DiskIx, DiskOp, DiskTask, DiskToken, Effect, PeerToken};
use crate::core::work::jobs::JobId;

#[derive(Debug, Default)]
pub(crate) struct Work {
    next: u64,
    disk: BTreeMap<DiskToken, (DiskWork, Option<ChunkId>)>,
    peer: BTreeMap<PeerToken, PeerWork>,
}

/// What a disk operation was for.
#[derive(Debug)]
pub(crate) enum DiskWork {
    /// Nobody waits.
    Nothing,
    /// A write or zeroing of a primary.
    Flight {
        id: FlightId,
        op: AppliedOp,
    },
    /// Whether a write adds to the primary's disk, which is nearly full.
    Room {
        call: CallToken,
        meta: Box<WriteMeta>,
        payload: Bytes,
        status: Status,
    },
    /// A FORWARD at a secondary or learner.
    Forward {
        chunk: ChunkId,
        version: ChunkVersion,
        seq: Seq,
        op: AppliedOp,
    },
    /// A piece for a learner, at the learner.
    Fill {
        chunk: ChunkId,
        version: ChunkVersion,
        call: CallToken,
    },
    /// A comparison, at the learner.
    Compare {
        chunk: ChunkId,
        call: CallToken,
    },
    /// The start of a learner, at the learner.
    Begin {
        chunk: ChunkId,
        call: CallToken,
    },
    /// The local part of a client's sync.
    Sync {
        job: JobId,
        chunks: Vec<ChunkId>,
    },
    /// All of a primary's sync.
    ForwardSync {
        job: JobId,
        chunks: Vec<ChunkId>,
    },
    /// The digest that goes with it.
    ForwardDigest {
        job: JobId,
    },
    Fence {
        job: JobId,
        chunks: Vec<ChunkId>,
    },
    /// Whether the blocks of a fenced replica are whole.
    Verify {
        disk: DiskIx,
        chunk: ChunkId,
    },
    /// Whether a suspect replica is readable, as a member of this configuration.
    Recheck {
        disk: DiskIx,
        chunk: ChunkId,
        of: (ChunkVersion, ConfigNum),
    },
    Reconcile {
        call: CallToken,
        chunk: ChunkId,
    },
    /// What a learner pulled from a member, at the learner.
    Pulled(Pulled),
    /// What a part of a fill is or holds, at the primary.
    FillRead(FillId),
    /// The primary's own digest, to compare with the learner's.
    FillDigest(FillId),
    Close {
        job: JobId,
        chunks: Vec<ChunkId>,
    },
    /// A replica of `to` out of that of `from`, which hashes to `digest`.
    Clone {
        call: CallToken,
        from: ChunkId,
        digest: u128,
        to: ChunkId,
    },
    /// Blocks for a primary whose own are damaged.
    Stock {
        chunk: ChunkId,
        range: Range,
        call: CallToken,
    },
    /// Blocks for a member whose own are damaged, read at the primary.
    MendRead {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    /// A primary's damaged blocks.
    MendOwn {
        chunk: ChunkId,
        version: ChunkVersion,
        range: Range,
    },
    /// Those of another member, at that member.
    Mended {
        chunk: ChunkId,
        range: Range,
        call: CallToken,
    },
    Scrub {
        disk: DiskIx,
        chunk: ChunkId,
        from: Option<u32>,
    },
    /// A replica's header and table, outside the disk's pass.
    ScrubHead {
        disk: DiskIx,
    },
    /// The primary's own digest, to compare with the members'.
    Agree {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    Trash {
        job: JobId,
        chunk: ChunkId,
    },
    Look {
        job: JobId,
        chunks: Vec<ChunkId>,
    },
    Examine {
        call: CallToken,
        chunk: ChunkId,
    },
}

/// Which write of a primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FlightId {
    pub(crate) chunk: ChunkId,
    pub(crate) version: ChunkVersion,
    pub(crate) seq: Seq,
}

/// Which fill of a primary, and which part of it; `None` for what concerns all of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FillId {
    pub(crate) chunk: ChunkId,
    /// Of one process: what comes back for an earlier fill is nobody's.
    pub(crate) attempt: u64,
    pub(crate) part: Option<u32>,
}

/// Which piece of a learner's pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pulled {
    pub(crate) chunk: ChunkId,
    pub(crate) pull: u64,
    pub(crate) range: Range,
    /// Who was asked, as the learner counts its sources.
    pub(crate) from: usize,
    /// Who was asked for it so far, a bit each.
    pub(crate) tried: u32,
}

/// Whose write it was, for the op table once it is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct AppliedOp {
    pub(crate) session: SessionId,
    pub(crate) op: OpId,
    pub(crate) done: OpId,
    pub(crate) size_epoch: SizeEpoch,
    /// The truncation that a zeroing belongs to.
    pub(crate) cut: Option<SizeEpoch>,
}

impl AppliedOp {
    pub(crate) fn of(meta: &ForwardMeta) -> AppliedOp {
        // Only a record of a fill names an operation with a Zero; it has no `done` of its own.
        let (done, size_epoch) = match meta.kind {
            ForwardKind::Zero => (OpId(0), SizeEpoch(u32::try_from(meta.done.0).unwrap_or(u32::MAX))),
            _ => (meta.done, meta.size_epoch),
        };
        let cut = (meta.kind == ForwardKind::Zero).then_some(meta.size_epoch);
        AppliedOp { session: meta.session, op: meta.op, done, size_epoch, cut }
    }
}

/// What a message to a peer was for.
#[derive(Debug)]
pub(crate) enum PeerWork {
    Flight {
        id: FlightId,
        server: ServerNum,
    },
    Sync {
        job: JobId,
        to: Member,
        chunks: Vec<ForwardSyncChunk>,
    },
    Fill(FillId),
    /// A learner's, to a member that has what it lacks.
    Pull(Pulled),
    /// To mend the own blocks.
    Fetch {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    /// To mend a member's.
    Mend {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    /// A member's digest.
    Agree {
        chunk: ChunkId,
        version: ChunkVersion,
        member: Member,
    },
}

impl Work {
    /// A number that nothing else has.
    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(crate) fn disk(&mut self, disk: DiskIx, work: DiskWork, op: DiskOp, out: &mut Vec<Effect>) {
        let token = DiskToken(self.number());
        self.disk.insert(token, (work, op.source()));
        out.push(Effect::Disk(DiskTask { disk, token, op }));
    }

    pub(crate) fn forward(
        &mut self,
        to: Member,
        work: PeerWork,
        meta: ForwardMeta,
        payload: Bytes,
        out: &mut Vec<Effect>,
    ) {
        let token = PeerToken(self.number());
        self.peer.insert(token, work);
        let meta = ForwardMeta { to: to.boot, ..meta };
        out.push(Effect::Forward { to, token, meta, payload });
    }

    pub(crate) fn sync(
        &mut self,
        to: Member,
        work: PeerWork,
        chunks: Vec<ForwardSyncChunk>,
        digest: bool,
        out: &mut Vec<Effect>,
    ) {
        let token = PeerToken(self.number());
        self.peer.insert(token, work);
        out.push(Effect::ForwardSync { to, token, chunks, digest });
    }

    /// Returns what the operation was for, and its [source](DiskOp::source).
    pub(crate) fn disk_done(&mut self, token: DiskToken) -> Option<(DiskWork, Option<ChunkId>)> {
        self.disk.remove(&token)
    }

    pub(crate) fn peer_done(&mut self, token: PeerToken) -> Option<PeerWork> {
        self.peer.remove(&token)
    }
}
