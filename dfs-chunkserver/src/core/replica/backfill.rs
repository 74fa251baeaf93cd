//! The state machine of one backfill at the primary. `backfill::source` describes its steps and sends its messages.

pub(crate) mod part;

use dfs_proto::chunk::{Lane, Member, Range};
use dfs_proto::control::AddLearner;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX, Micros};

use crate::core::io::PeerReply;
use crate::core::replica::Replica;
use crate::core::replica::backfill::part::Part;
use crate::core::replica::blocks::Blocks;
use crate::core::work::BackfillId;

/// Attempts to sync a fully copied learner, five seconds each. A busy disk syncs a chunk slowly, and giving up would
/// mean copying it again.
const SYNC_TRIES: u32 = 12;
/// Parts per chunk. By default, a part has 4 MiB of data and 4 KiB of checksums.
const PARTS_OF_CHUNK: u32 = 16;
const PART_MIN: u32 = 4 * BLOCK_SIZE;
/// Parts in flight, so that no link idles while waiting for a reply.
const PARTS: usize = 4;
/// Parts in flight for a lane, whose readers wait for its windows in order. The second bridges the round trips between two fetches.
const LANE_PARTS: usize = 2;
/// A learner leaves the chain if its upstream has delivered no part for this long.
const STALL_MS: u64 = 8_000;

#[derive(Debug)]
pub(crate) struct Backfill {
    learner: Member,
    attempt: u64,
    /// The learner that it fetches from, if not from the members.
    upstream: Option<ServerNum>,
    /// The lane that is being copied, from the members.
    lane: Option<Lane>,
    /// The master wants the whole chunk.
    is_whole: bool,
    /// When a part last began or finished.
    progressed: Micros,
    stage: Stage,
    /// Where the next part begins.
    next: u32,
    /// Parts in flight.
    parts: Vec<Part>,
    /// The backfill holds the lock on all of the chunk's blocks.
    locked: bool,
    /// Outstanding messages that concern no part.
    waits: u32,
    /// Attempts so far to sync the learner.
    syncs: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The learner prepares its replica.
    Beginning,
    /// Parts are compared and copied.
    Copying,
    /// The learner syncs the copied data.
    Syncing,
    /// Waits until no other learner is being promoted.
    Synced,
    /// Waits for the lock of all blocks.
    Locking,
    /// Everything is locked; the op table is sent and digests are fetched.
    Comparing { ours: Option<u128>, theirs: Option<u128> },
    /// Reported to the master as ready.
    Ready,
    /// Accepted by the master. The learner is a member once the new configuration arrives.
    Accepted,
}

/// The primary's next step after a learner's reply that concerns no part.
pub(crate) enum AfterReply {
    Wait,
    Fail,
    Copy,
    RetrySync,
    Promote,
    Compare,
}

/// The primary's next step while copying.
pub(crate) enum NextPart {
    Wait,
    /// Lock the blocks of this new part.
    Lock(Range),
    /// All parts are copied: ask the learner to sync.
    Sync,
    /// The lane is copied, and the backfill is over.
    End,
}

impl Backfill {
    /// Creates a backfill that waits for the reply to its first message.
    pub(crate) fn new(now: Micros, body: &AddLearner, attempt: u64) -> Backfill {
        Backfill {
            learner: body.learner,
            upstream: body.upstream,
            lane: body.lane,
            is_whole: body.lane.is_none(),
            progressed: now,
            attempt,
            stage: Stage::Beginning,
            next: 0,
            parts: Vec::new(),
            locked: false,
            waits: 1,
            syncs: 0,
        }
    }

    pub(crate) fn learner(&self) -> Member {
        self.learner
    }

    pub(crate) fn has_id(&self, id: BackfillId) -> bool {
        self.attempt == id.attempt
    }

    pub(crate) fn id(&self, chunk: ChunkId) -> BackfillId {
        BackfillId { chunk, attempt: self.attempt, part: None }
    }

    pub(crate) fn is_lane(&self) -> bool {
        self.lane.is_some()
    }

    /// Returns whether the learner has received the part at `offset`.
    fn has_part(&self, offset: u32) -> bool {
        self.next > offset && self.parts.iter().all(|part| part.range().offset != offset)
    }

    /// Returns whether new writes go to the learner.
    pub(crate) fn takes_writes(&self) -> bool {
        self.stage != Stage::Beginning
    }

    /// Returns whether the backfill has locked any of these blocks.
    pub(crate) fn locks(&self, blocks: &Blocks) -> bool {
        self.locked || self.parts.iter().any(|part| part.locks(blocks))
    }

    /// Returns whether the learner was reported as ready. From then on, only the master can drop it.
    pub(crate) fn is_reported(&self) -> bool {
        matches!(self.stage, Stage::Ready | Stage::Accepted)
    }

    /// Returns the learner if client syncs must include it.
    pub(crate) fn mandatory(&self) -> Option<Member> {
        match self.stage {
            // It syncs before the final comparison anyway, so clients need not wait for its disk, which may be slow.
            Stage::Beginning | Stage::Copying | Stage::Syncing | Stage::Synced => None,
            Stage::Locking | Stage::Comparing { .. } | Stage::Ready | Stage::Accepted => Some(self.learner),
        }
    }

    /// Returns whether the learner waits for its turn to be promoted.
    pub(crate) fn is_synced(&self) -> bool {
        self.stage == Stage::Synced
    }

    /// Returns whether the learner was reported as ready, and the master has not replied yet.
    pub(crate) fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    /// Records a reply that concerns no part.
    pub(crate) fn record_reply(&mut self, reply: &PeerReply) -> AfterReply {
        if self.stage == Stage::Syncing && *reply == PeerReply::Unresponsive && self.syncs < SYNC_TRIES {
            self.syncs += 1;
            return AfterReply::RetrySync;
        }
        let digest = match reply {
            PeerReply::Ok => None,
            PeerReply::Synced { results, digest } if results.iter().all(|status| *status == Status::Ok) => {
                *digest
            }
            _ => return AfterReply::Fail,
        };
        self.waits = self.waits.saturating_sub(1);
        if let Stage::Comparing { theirs, .. } = &mut self.stage {
            *theirs = theirs.or(digest);
        }
        if self.waits > 0 {
            return AfterReply::Wait;
        }
        match self.stage {
            Stage::Beginning => AfterReply::Copy,
            Stage::Syncing => {
                self.stage = Stage::Synced;
                AfterReply::Promote
            }
            Stage::Comparing { .. } => AfterReply::Compare,
            Stage::Copying | Stage::Synced | Stage::Locking | Stage::Ready | Stage::Accepted => {
                AfterReply::Wait
            }
        }
    }

    /// Starts copying at byte `offset` of the chunk.
    pub(crate) fn start_copying(&mut self, offset: u32) {
        (self.stage, self.next) = (Stage::Copying, offset.max(self.lane.map_or(0, Lane::start)));
    }

    /// Makes the backfill of a lane continue with the whole chunk.
    pub(crate) fn widen(&mut self) {
        self.is_whole = true;
    }

    /// Starts the next part, or the sync after the last one. `is_available` is [`Replica::is_next_part_available`].
    pub(crate) fn next_part(&mut self, now: Micros, chunk_size: u32, is_available: bool) -> NextPart {
        if self.stage != Stage::Copying {
            return NextPart::Wait;
        }
        if self.next >= chunk_size {
            if !self.parts.is_empty() {
                return NextPart::Wait;
            }
            if !self.is_whole {
                return NextPart::End;
            }
            if self.lane.take().is_some() {
                self.next = 0;
                return self.next_part(now, chunk_size, true);
            }
            (self.stage, self.waits) = (Stage::Syncing, 1);
            self.syncs += 1;
            return NextPart::Sync;
        }
        let (parts, len, stride) = match self.lane {
            Some(lane) => (LANE_PARTS, IO_MAX, lane.stride()),
            None => (PARTS, part_len(chunk_size), part_len(chunk_size)),
        };
        if self.parts.len() >= parts || !is_available {
            return NextPart::Wait;
        }
        let range = Range { offset: self.next, len: len.min(chunk_size - self.next) };
        (self.next, self.progressed) = (self.next + stride, now);
        self.parts.push(Part::new(range));
        NextPart::Lock(range)
    }

    pub(crate) fn part_at(&mut self, offset: u32) -> Option<&mut Part> {
        self.parts.iter_mut().find(|part| part.range().offset == offset)
    }

    pub(crate) fn finish_part(&mut self, now: Micros, offset: u32) {
        self.parts.retain(|part| part.range().offset != offset);
        self.progressed = now;
    }

    /// Makes the learner fetch from the members instead of its upstream.
    pub(crate) fn leave_chain(&mut self) {
        self.upstream = None;
    }

    /// Starts waiting for the lock of all blocks.
    pub(crate) fn start_locking(&mut self) {
        self.stage = Stage::Locking;
    }

    /// Takes the lock of all blocks, and expects replies for the digest and for `records` op table entries. Returns
    /// false if the backfill was not waiting for that lock.
    pub(crate) fn start_comparing(&mut self, records: usize) -> bool {
        if self.stage != Stage::Locking {
            return false;
        }
        self.locked = true;
        self.stage = Stage::Comparing { ours: None, theirs: None };
        self.waits = u32::try_from(records).unwrap_or(u32::MAX).saturating_add(1);
        true
    }

    /// Records the primary's digest. Returns false if no comparison is in progress.
    pub(crate) fn record_own_digest(&mut self, digest: u128) -> bool {
        let Stage::Comparing { ours, .. } = &mut self.stage else { return false };
        *ours = Some(digest);
        true
    }

    /// Returns whether the digests match, or `None` while replies are outstanding.
    pub(crate) fn digests_match(&self) -> Option<bool> {
        let Stage::Comparing { ours: Some(ours), theirs } = self.stage else { return None };
        (self.waits == 0).then_some(theirs == Some(ours))
    }

    /// Releases the lock of all blocks, and waits for the master's reply to the report.
    pub(crate) fn mark_ready(&mut self) {
        (self.stage, self.locked) = (Stage::Ready, false);
    }

    /// Records that the master has accepted the report.
    pub(crate) fn mark_accepted(&mut self) {
        self.stage = Stage::Accepted;
    }
}

impl Replica {
    pub(crate) fn backfill(&self, id: BackfillId) -> Option<&Backfill> {
        self.primary.as_ref()?.backfills.iter().find(|backfill| backfill.attempt == id.attempt)
    }

    pub(crate) fn reported_learner(&self) -> Option<Member> {
        let mut backfills = self.primary.as_ref()?.backfills.iter();
        backfills.find(|backfill| backfill.is_reported()).map(Backfill::learner)
    }

    /// Returns the backfill that `id` follows. Only an older one qualifies, so the chain has no cycles.
    fn upstream(&self, id: BackfillId) -> Option<&Backfill> {
        let server = self.backfill(id).filter(|backfill| backfill.lane.is_none())?.upstream?;
        self.primary.as_ref()?.backfills.iter().find(|backfill| {
            backfill.learner.server == server && backfill.attempt < id.attempt && backfill.lane.is_none()
        })
    }

    /// Returns whether the next part of the backfill can be fetched yet.
    pub(crate) fn is_next_part_available(&self, id: BackfillId) -> bool {
        self.backfill(id)
            .zip(self.upstream(id))
            .is_none_or(|(backfill, upstream)| upstream.has_part(backfill.next))
    }

    /// Returns the servers that a part is fetched from.
    pub(crate) fn sources(&self, id: BackfillId) -> Vec<Member> {
        let upstream = self.upstream(id).filter(|upstream| id.part.is_some_and(|at| upstream.has_part(at)));
        upstream.map_or_else(|| self.members.clone(), |upstream| vec![upstream.learner])
    }

    /// Returns whether the backfill's upstream has stalled. An upstream that is itself waiting is not the cause.
    pub(crate) fn has_stalled_upstream(&self, now: Micros, id: BackfillId) -> bool {
        self.upstream(id).is_some_and(|upstream| {
            !upstream.parts.is_empty() && now.ms_since(upstream.progressed) >= STALL_MS
        })
    }
}

fn part_len(chunk_size: u32) -> u32 {
    (chunk_size / PARTS_OF_CHUNK).max(PART_MIN)
}
