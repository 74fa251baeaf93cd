//! A primary's state for one chunk: writes in flight, block locks, waiting requests, backfills and the current repair.
//!
//! Holds only data and queries. `data`, `backfill` and `integrity` drive it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, Member, Range, WriteMeta};
use dfs_proto::ids::{OpId, Seq, ServerNum, SessionId, SizeEpoch};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::io::{CallToken, DiskFault, PeerToken};
use crate::core::replica::backfill::Backfill;
use crate::core::replica::blocks::Blocks;

use crate::core::replica::repair::BlockRepair;
use crate::core::work::BackfillId;

/// Most writes in flight per chunk, which is four full op windows. As many again may wait for locks.
pub(crate) const IN_FLIGHT_MAX: usize = 256;
/// Most reads per chunk that wait for writes.
pub(crate) const PARKED_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct PrimaryState {
    /// The last sequence number assigned.
    pub(crate) last: Seq,
    /// The `committed` that was last sent to the other members.
    pub(crate) sent_commit: Seq,
    /// Boxed, because an emptied map keeps space for eleven entries, and every recently written chunk has such a map.
    pub(crate) in_flight: BTreeMap<Seq, Box<InFlightWrite>>,
    /// In order of arrival.
    pub(crate) queue: VecDeque<Waiting>,
    pub(crate) parked: Vec<(CallToken, Blocks)>,
    /// Members of a new chunk that have not acknowledged a write yet. Their FORWARDs say how to create the replica.
    pub(crate) uncreated: BTreeSet<ServerNum>,
    pub(crate) backfills: Vec<Backfill>,
    /// Secondaries' queued requests for block repair.
    pub(crate) repair_requests: Vec<(Member, Range)>,
    pub(crate) repair: Option<BlockRepair>,
}

/// A write or truncation that has a sequence number and is in flight.
#[derive(Debug)]
pub(crate) struct InFlightWrite {
    pub(crate) blocks: Blocks,
    /// The FORWARD for the other members, except for `to`, `committed` and `create`.
    pub(crate) meta: ForwardMeta,
    pub(crate) payload: Bytes,
    pub(crate) local: Local,
    pub(crate) sync: LocalSync,
    pub(crate) acks: Vec<Ack>,
    /// The calls that await the reply: the original and its retries.
    pub(crate) calls: Vec<CallToken>,
}

/// The state of a write on the primary's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Local {
    Running,
    Applied,
    /// Not applied, because it covers part of a corrupt block. It is retried after the repair.
    Damaged,
    /// Not applied, and nothing changed: the data does not match its checksums, or the disk is full.
    Refused(DiskFault),
}

/// The state of the sync that follows a durable write on the primary's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LocalSync {
    /// The write is a plain one, or its sync has failed.
    None,
    /// The sync starts once the write is applied.
    Due,
    Running,
    Done,
}

/// The state of a write at one other member.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) member: Member,
    /// Identifies the last FORWARD. A reply to any other is stale.
    pub(crate) token: Option<PeerToken>,
    pub(crate) state: AckState,
    /// The acknowledgement confirmed a sync.
    pub(crate) synced: bool,
    /// An attempt has timed out, and may still reach the member.
    pub(crate) is_in_doubt: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AckState {
    Sent {
        tries: u32,
    },
    /// To be resent at `at`.
    Retry {
        tries: u32,
        at: Micros,
        /// The member's refusal, or `None` if it did not reply.
        why: Option<Status>,
    },
    Acked,
    /// The member refused permanently, so only a new configuration helps.
    Refused(Status),
}

/// A request that waits for its blocks to be unlocked.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// A client's write, with the calls of its retries.
    Write { calls: Vec<CallToken>, meta: Box<WriteMeta>, payload: Bytes, blocks: Blocks },
    /// A truncation.
    Zero(Truncation),
    /// One part of a backfill, or its final comparison.
    Backfill { blocks: Blocks, id: BackfillId },
}

/// A truncation that has no sequence number yet.
#[derive(Debug)]
pub(crate) struct Truncation {
    pub(crate) call: CallToken,
    pub(crate) offset: u32,
    pub(crate) size_epoch: SizeEpoch,
    pub(crate) blocks: Blocks,
}

impl Waiting {
    pub(crate) fn blocks(&self) -> &Blocks {
        match self {
            Waiting::Write { blocks, .. }
            | Waiting::Zero(Truncation { blocks, .. })
            | Waiting::Backfill { blocks, .. } => blocks,
        }
    }
}

impl PrimaryState {
    pub(crate) fn starting_at(seq: Seq) -> PrimaryState {
        PrimaryState { last: seq, sent_commit: seq, ..PrimaryState::default() }
    }

    /// Returns the learners that receive new writes.
    pub(crate) fn learners(&self) -> Vec<Member> {
        self.backfills.iter().filter(|backfill| backfill.takes_writes()).map(Backfill::learner).collect()
    }

    /// Returns whether a write is in flight, or a request waits for block locks.
    pub(crate) fn has_writes(&self) -> bool {
        !self.in_flight.is_empty() || !self.queue.is_empty()
    }

    /// Returns whether it holds nothing but `last` and `sent_commit`.
    pub(super) fn is_idle(&self) -> bool {
        let works = self.has_writes() || !self.backfills.is_empty() || self.repair.is_some();
        let waits = !self.parked.is_empty() || !self.repair_requests.is_empty();
        !works && !waits && self.uncreated.is_empty()
    }

    /// Returns whether a write in flight touches `blocks`.
    pub(crate) fn is_written(&self, blocks: &Blocks) -> bool {
        self.in_flight.values().any(|write| write.blocks.overlaps(blocks))
    }

    /// Returns whether a write, backfill or repair has locked any of `blocks`.
    pub(crate) fn is_locked(&self, blocks: &Blocks) -> bool {
        self.is_written(blocks)
            || self.backfills.iter().any(|backfill| backfill.locks(blocks))
            || self.repair.as_ref().is_some_and(|repair| repair.blocks().overlaps(blocks))
    }

    /// Returns whether a new request must wait, because its blocks are locked or an earlier request waits for them.
    pub(crate) fn must_wait(&self, blocks: &Blocks) -> bool {
        self.is_locked(blocks) || self.queue.iter().any(|waiting| waiting.blocks().overlaps(blocks))
    }

    /// Dequeues the first request that can run now. A request never overtakes an earlier one that shares a block.
    pub(crate) fn next_runnable(&mut self) -> Option<Waiting> {
        let at = (0..self.queue.len()).find(|&at| {
            let blocks = self.queue[at].blocks();
            !self.is_locked(blocks)
                && !self.queue.iter().take(at).any(|ahead| ahead.blocks().overlaps(blocks))
        })?;
        self.queue.remove(at)
    }

    /// Returns the calls of a queued or in-flight write, so that its retry can join them.
    pub(crate) fn calls_of(&mut self, session: SessionId, op: OpId) -> Option<&mut Vec<CallToken>> {
        let mut writes = self.in_flight.values_mut();
        if let Some(write) = writes.find(|write| write.meta.session == session && write.meta.op == op) {
            return Some(&mut write.calls);
        }
        self.queue.iter_mut().find_map(|waiting| match waiting {
            Waiting::Write { calls, meta, .. } if meta.capability.session == session && meta.op == op => {
                Some(calls)
            }
            Waiting::Write { .. } | Waiting::Zero(_) | Waiting::Backfill { .. } => None,
        })
    }

    /// Returns the highest sequence number up to which every write is on all members.
    pub(crate) fn committed(&self) -> Seq {
        self.in_flight.first_key_value().map_or(self.last, |(first, _)| Seq(first.0 - 1))
    }
}

impl Ack {
    pub(crate) fn new(member: Member, token: Option<PeerToken>, state: AckState) -> Ack {
        Ack { member, token, state, synced: false, is_in_doubt: false }
    }

    /// Returns the member's last reply if it was an error. Returns `None` if an earlier attempt may still take effect, until a recovery.
    pub(crate) fn refused(&self) -> Option<Status> {
        match self.state {
            _ if self.is_in_doubt => None,
            AckState::Refused(status) => Some(status),
            AckState::Retry { why, .. } => why,
            AckState::Sent { .. } | AckState::Acked => None,
        }
    }
}

impl InFlightWrite {
    /// Returns whether the primary and every other member have applied the write, and its local sync has ended.
    pub(crate) fn is_done(&self) -> bool {
        let missing = self.acks.iter().filter(|ack| ack.state != AckState::Acked).count();
        let is_syncing = matches!(self.sync, LocalSync::Due | LocalSync::Running);
        self.local == Local::Applied && !is_syncing && missing <= usize::from(planted!(AckOneShort))
    }

    /// Returns the status for calls that end while the write may have taken effect. A client must tell that from a refusal (I23).
    pub(crate) fn status_in_doubt(&self, refusal: Status) -> Status {
        if self.meta.kind == ForwardKind::Zero { refusal } else { Status::Disconnected }
    }

    pub(crate) fn is_synced_by(&self, server: ServerNum) -> bool {
        self.acks.iter().any(|ack| ack.member.server == server && ack.synced)
    }

    pub(crate) fn is_acked_by(&self, server: ServerNum) -> bool {
        self.acks.iter().any(|ack| ack.member.server == server && ack.state == AckState::Acked)
    }

    /// Returns the status with which all members refused the write, which then took effect nowhere.
    pub(crate) fn refused_by_all(&self) -> Option<Status> {
        let status = self.refused_here()?.status();
        self.acks.iter().all(|ack| ack.refused() == Some(status)).then_some(status)
    }

    pub(crate) fn refused_here(&self) -> Option<DiskFault> {
        match self.local {
            Local::Refused(fault) => Some(fault),
            Local::Running | Local::Applied | Local::Damaged => None,
        }
    }
}
