//! Backfills learners at the primary while writes continue. Each learner goes through these steps:
//!
//! 1. It receives every new write from the start.
//! 2. Existing data is compared part by part (`part`). The learner fetches the differences from all members, and the
//!    primary sends any that remain.
//! 3. It syncs.
//! 4. With all blocks locked, it receives the op table and its digest is compared.
//! 5. It is reported as ready. The primary acknowledges nothing without it until the master has replied.
//!
//! Steps 1 to 3 run in parallel for several learners (`pipeline`).
//! Steps 4 and 5 run for one at a time, because a report is valid
//! for one configuration and each promotion creates the next.
//!
//! It opens and closes with FORWARDs of kind Zero whose `create` names the learner alone: no client's write
//! looks like that.

mod part;
mod pipeline;

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, ForwardSyncChunk, Given, Member, Range};
use dfs_proto::control::{AddLearner, LearnerReady, OpRecord};
use dfs_proto::ids::{BootId, ChunkId, OpId, Seq, ServerNum, SessionId};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, Micros};

use crate::core::backfill::source::part::Part;
use crate::core::data::read::check_standing;
use crate::core::io::{CallToken, DiskDone, DiskOp, Effect, PeerAnswer, Reply};
use crate::core::replica::primary_state::{Lead, Waiting};
use crate::core::replica::{Blocks, Replica};
use crate::core::work::{DiskWork, FillId, PeerWork};
use crate::core::{Core, answer, refuse};

/// How often a learner that has everything is asked to sync it, five seconds each: a disk that is busy takes long for a
/// chunk, and what was copied would have to be copied again.
const SYNC_TRIES: u32 = 12;
/// Most concurrent backfills of one chunk, including those that the master has already abandoned.
const LEARNERS_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct Fill {
    pub(crate) learner: Member,
    attempt: u64,
    /// The learner that it fetches from, if not from the members.
    upstream: Option<ServerNum>,
    /// When a part last began or finished.
    progressed: Micros,
    stage: Stage,
    /// Where the next part begins.
    next: u32,
    /// Parts under way.
    parts: Vec<Part>,
    /// No write may change anything now.
    locked: bool,
    /// Messages on their way that concern no part.
    waits: u32,
    /// How often the learner was asked to sync what was copied.
    syncs: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The learner makes room.
    Beginning,
    /// Parts are compared and copied.
    Copying,
    /// The learner syncs what it has.
    Syncing,
    /// Waits until no other learner is being promoted.
    Synced,
    /// Waits for all blocks.
    Closing,
    /// Everything is locked; the op table is sent and digests are fetched.
    Comparing { ours: Option<u128>, theirs: Option<u128> },
    /// The master has it.
    Ready,
    /// It is a member, as soon as the config that says so arrives.
    Taken,
}

impl Fill {
    fn id(&self, chunk: ChunkId) -> FillId {
        FillId { chunk, attempt: self.attempt, part: None }
    }

    /// Whether new writes go to the learner.
    pub(crate) fn takes_writes(&self) -> bool {
        self.stage != Stage::Beginning
    }

    /// Whether no write may change these blocks now.
    pub(crate) fn locks(&self, blocks: &Blocks) -> bool {
        self.locked || self.parts.iter().any(|part| part.locks(blocks))
    }

    /// Only the master drops it now.
    pub(crate) fn is_reported(&self) -> bool {
        matches!(self.stage, Stage::Ready | Stage::Taken)
    }

    /// The learner once it has synced everything: syncs wait for it.
    pub(crate) fn mandatory(&self) -> Option<Member> {
        match self.stage {
            // What it lacks it syncs before it is compared, and a client need not wait for a disk that may take long.
            Stage::Beginning | Stage::Copying | Stage::Syncing | Stage::Synced => None,
            Stage::Closing | Stage::Comparing { .. } | Stage::Ready | Stage::Taken => Some(self.learner),
        }
    }
}

impl Replica {
    fn fill(&self, id: FillId) -> Option<&Fill> {
        self.lead.as_ref()?.fills.iter().find(|fill| fill.attempt == id.attempt)
    }

    fn reported_learner(&self) -> Option<Member> {
        self.lead.as_ref()?.fills.iter().find(|fill| fill.is_reported()).map(|fill| fill.learner)
    }
}

impl Core {
    pub(crate) fn add_learner(
        &mut self,
        now: Micros,
        call: CallToken,
        body: &AddLearner,
        out: &mut Vec<Effect>,
    ) {
        if let Err(status) = self.admit_learner(now, body) {
            return refuse(call, status, out);
        }
        let Some(replica) = self.replicas.get_mut(&body.chunk) else {
            return refuse(call, Status::NoChunk, out);
        };
        let seq = replica.applied.highest();
        let lead = replica.lead.get_or_insert_with(|| Box::new(Lead::starting_at(seq)));
        let is_full = lead.fills.len() >= LEARNERS_MAX;
        match lead.fills.iter_mut().find(|fill| fill.learner.server == body.learner.server) {
            Some(fill) if fill.learner == body.learner => {
                // What it was told of an answer before is not so any more.
                if fill.is_reported() {
                    fill.stage = Stage::Ready;
                    self.report_learner(now, body.chunk, out);
                } else {
                    let id = fill.id(body.chunk);
                    self.bypass_stalled_upstream(now, id, out);
                }
                return answer(call, Reply::Done, out);
            }
            Some(_) => return refuse(call, Status::Busy, out),
            None if is_full => return refuse(call, Status::Busy, out),
            None => {}
        }
        let attempt = self.work.number();
        lead.fills.push(Fill {
            learner: body.learner,
            upstream: body.upstream,
            progressed: now,
            attempt,
            stage: Stage::Beginning,
            next: 0,
            parts: Vec::new(),
            locked: false,
            waits: 1,
            syncs: 0,
        });
        let meta = opening(replica, None);
        let work = PeerWork::Fill(FillId { chunk: body.chunk, attempt, part: None });
        let meta = ForwardMeta { create: vec![body.learner], ..meta };
        self.work.forward(body.learner, work, meta, Bytes::new(), out);
        answer(call, Reply::Done, out);
    }

    fn admit_learner(&mut self, now: Micros, body: &AddLearner) -> Result<(), Status> {
        self.obey_while_serving(now, body.term)?;
        let me = self.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get(&body.chunk).ok_or(Status::NoChunk)?;
        check_standing(replica, body.version)?;
        if !replica.is_primary(me.server) {
            return Err(Status::Redirect);
        }
        if body.config > replica.config {
            return Err(Status::Recovering);
        }
        if replica.members.iter().any(|member| member.server == body.learner.server) {
            return Err(Status::Exists);
        }
        Ok(())
    }

    /// The learner answered a message of the fill, or did not.
    pub(crate) fn fill_answered(
        &mut self,
        now: Micros,
        id: FillId,
        reply: &PeerAnswer,
        out: &mut Vec<Effect>,
    ) {
        if let Some(part) = id.part {
            return self.part_answered(now, id, part, reply, out);
        }
        let Some(fill) = self.fill_of(id) else { return };
        if fill.stage == Stage::Syncing && *reply == PeerAnswer::Silent && fill.syncs < SYNC_TRIES {
            return self.sync_copied(id, out);
        }
        let (good, digest) = match reply {
            PeerAnswer::Ok => (true, None),
            PeerAnswer::Synced { results, digest } => {
                (results.iter().all(|status| *status == Status::Ok), *digest)
            }
            PeerAnswer::Compared(_)
            | PeerAnswer::Stock { .. }
            | PeerAnswer::Refused(_)
            | PeerAnswer::Silent
            | PeerAnswer::Dead => (false, None),
        };
        if !good {
            return self.end_fill(now, id, out);
        }
        fill.waits = fill.waits.saturating_sub(1);
        if let Stage::Comparing { theirs, .. } = &mut fill.stage {
            *theirs = theirs.or(digest);
        }
        if fill.waits > 0 {
            return;
        }
        match fill.stage {
            Stage::Beginning => self.start_copying(now, id, out),
            Stage::Syncing => {
                fill.stage = Stage::Synced;
                self.promote_next(now, id.chunk, out);
            }
            Stage::Comparing { .. } => self.compare(now, id, out),
            Stage::Copying | Stage::Synced | Stage::Closing | Stage::Ready | Stage::Taken => {}
        }
    }

    /// Returns the backfill that `id` names, if it is still in progress.
    fn fill_of(&mut self, id: FillId) -> Option<&mut Fill> {
        self.find_fill(id.chunk, |fill| fill.attempt == id.attempt)
    }

    fn find_fill(&mut self, chunk: ChunkId, matches: impl Fn(&Fill) -> bool) -> Option<&mut Fill> {
        self.replicas.get_mut(&chunk)?.lead.as_mut()?.fills.iter_mut().find(|fill| matches(fill))
    }

    fn start_copying(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let chunk_size = self.chunk_size;
        let made = self.replicas.get(&id.chunk).is_some_and(|replica| replica.made);
        let Some(fill) = self.fill_of(id) else { return };
        fill.stage = Stage::Copying;
        if !made || planted!(LearnerUnfilled) {
            fill.next = chunk_size;
        }
        self.advance_fills(now, id.chunk, out);
    }

    /// Starts the sync that follows the last part.
    fn all_copied(&mut self, id: FillId, out: &mut Vec<Effect>) {
        let Some(fill) = self.fill_of(id) else { return };
        fill.stage = Stage::Syncing;
        fill.waits = 1;
        self.sync_copied(id, out);
    }

    fn sync_copied(&mut self, id: FillId, out: &mut Vec<Effect>) {
        let Some(fill) = self.fill_of(id) else { return };
        fill.syncs += 1;
        self.sync_learner(id, false, out);
    }

    /// Starts the final comparison of a synced learner, unless another one is being promoted.
    fn promote_next(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        if self.find_fill(chunk, |fill| fill.mandatory().is_some()).is_some() {
            return;
        }
        let Some(fill) = self.find_fill(chunk, |fill| fill.stage == Stage::Synced) else { return };
        fill.stage = Stage::Closing;
        let id = fill.id(chunk);
        self.lock_for_fill(now, id, Blocks::all(), out);
    }

    fn lock_for_fill(&mut self, now: Micros, id: FillId, blocks: Blocks, out: &mut Vec<Effect>) {
        let Some(lead) = self.replicas.get_mut(&id.chunk).and_then(|replica| replica.lead.as_mut()) else {
            return;
        };
        if lead.must_wait(&blocks) {
            lead.queue.push_back(Waiting::Fill { blocks, id });
        } else {
            self.fill_locked(now, id, blocks, out);
        }
    }

    /// Continues a backfill that has acquired its block lock.
    pub(crate) fn fill_locked(&mut self, _now: Micros, id: FillId, blocks: Blocks, out: &mut Vec<Effect>) {
        if id.part.is_some() {
            return self.part_locked(id, blocks, out);
        }
        let Some(fill) = self.fill_of(id).filter(|fill| fill.stage == Stage::Closing) else { return };
        fill.locked = true;
        fill.stage = Stage::Comparing { ours: None, theirs: None };
        self.start_comparing(id, out);
    }

    fn sync_learner(&mut self, id: FillId, digest: bool, out: &mut Vec<Effect>) {
        let chunk = id.chunk;
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(fill) = replica.fill(id) else { return };
        let ask = ForwardSyncChunk {
            chunk,
            version: replica.version,
            config: replica.config,
            seq: replica.applied.highest(),
            committed: replica.committed,
            to: fill.learner.boot,
        };
        let work = PeerWork::Fill(fill.id(chunk));
        self.work.sync(fill.learner, work, vec![ask], digest, out);
    }

    /// Sends the op table and requests both digests. No write is in flight.
    fn start_comparing(&mut self, id: FillId, out: &mut Vec<Effect>) {
        let chunk = id.chunk;
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let records = replica.ops.records();
        let Some(fill) = self.fill_of(id) else { return };
        let learner = fill.learner;
        fill.waits = u32::try_from(records.len()).unwrap_or(u32::MAX).saturating_add(1);
        let Some(replica) = self.replicas.get(&chunk) else { return };
        for record in records {
            let meta = ForwardMeta { create: vec![learner], ..opening(replica, Some(record)) };
            self.work.forward(learner, PeerWork::Fill(id), meta, Bytes::new(), out);
        }
        self.work.disk(replica.disk, DiskWork::FillDigest(id), DiskOp::Digest { chunk }, out);
        self.sync_learner(id, true, out);
    }

    /// The own digest is here.
    pub(crate) fn fill_digest(&mut self, now: Micros, id: FillId, done: &DiskDone, out: &mut Vec<Effect>) {
        let Some(fill) = self.fill_of(id) else { return };
        match (done, &mut fill.stage) {
            (DiskDone::Digest(digest), Stage::Comparing { ours, .. }) => {
                *ours = Some(*digest);
                self.compare(now, id, out);
            }
            _ => self.end_fill(now, id, out),
        }
    }

    fn compare(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let chunk = id.chunk;
        let Some(fill) = self.fill_of(id) else { return };
        let Stage::Comparing { ours: Some(ours), theirs } = fill.stage else { return };
        if fill.waits > 0 {
            return;
        }
        if theirs != Some(ours) && !planted!(LearnerUnfilled) {
            return self.end_fill(now, id, out);
        }
        fill.stage = Stage::Ready;
        fill.locked = false;
        self.report_learner(now, chunk, out);
        self.advance(now, chunk, out);
    }

    fn report_learner(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(learner) = replica.reported_learner() else { return };
        out.push(Effect::LearnerReady(ready(replica, learner, true)));
        self.remind_later(now, chunk);
    }

    /// Whether a report that a learner is ready is true still.
    #[must_use]
    pub fn stands_by(&self, report: &LearnerReady) -> bool {
        let Some(replica) = self.replicas.get(&report.chunk) else { return false };
        (replica.version, replica.config) == (report.version, report.config)
            && replica.reported_learner() == Some(report.learner)
    }

    /// Reports a learner again that the master has not answered for.
    pub(crate) fn remind_learner(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        if self.find_fill(chunk, |fill| fill.stage == Stage::Ready).is_some() {
            self.report_learner(now, chunk, out);
        }
    }

    /// The master's word on a report. Another than of the fill that is here came late.
    pub(crate) fn learner_judged(
        &mut self,
        now: Micros,
        report: &LearnerReady,
        status: Status,
        out: &mut Vec<Effect>,
    ) {
        let chunk = report.chunk;
        let config = self.replicas.get(&chunk).map(|replica| replica.config);
        let fill = self.find_fill(chunk, |fill| {
            report.ready && fill.learner == report.learner && config == Some(report.config)
        });
        let Some(fill) = fill.filter(|fill| fill.stage == Stage::Ready) else { return };
        let id = fill.id(chunk);
        match status {
            // A report that was sent again is of no more use, whatever its answer.
            Status::Ok => fill.stage = Stage::Taken,
            Status::NoChunk
            | Status::WrongChunkVersion
            | Status::Invalid
            | Status::Exists
            | Status::NotFound => self.drop_fill(now, id, out),
            // It is asked again.
            _ => {}
        }
    }

    /// Gives a learner up, if that harms nobody. True when it did.
    pub(crate) fn learner_failed(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        member: Member,
        out: &mut Vec<Effect>,
    ) -> bool {
        let unreported = |fill: &Fill| fill.learner == member && !fill.is_reported();
        let Some(id) = self.find_fill(chunk, unreported).map(|fill| fill.id(chunk)) else { return false };
        self.end_fill(now, id, out);
        true
    }

    /// Reports a failed backfill. The learner keeps its blocks, so the master's next attempt resumes from them.
    fn end_fill(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get(&id.chunk) else { return };
        let Some(fill) = replica.fill(id) else { return };
        out.push(Effect::LearnerReady(ready(replica, fill.learner, false)));
        self.drop_fill(now, id, out);
    }

    fn drop_fill(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let FillId { chunk, attempt, .. } = id;
        if let Some(lead) = self.replicas.get_mut(&chunk).and_then(|replica| replica.lead.as_mut()) {
            lead.fills.retain(|fill| fill.attempt != attempt);
            lead.queue
                .retain(|waiting| !matches!(waiting, Waiting::Fill { id, .. } if id.attempt == attempt));
        }
        self.members_changed(now, chunk, out);
        self.advance(now, chunk, out);
        self.advance_fills(now, chunk, out);
    }
}

fn ready(replica: &Replica, learner: Member, ready: bool) -> LearnerReady {
    LearnerReady { chunk: replica.chunk, version: replica.version, config: replica.config, learner, ready }
}

/// A message of the fill, with one record of the op table if there is one, its size epoch in `done`. Other messages of
/// a primary about what it had already begin with it, too.
pub(crate) fn opening(replica: &Replica, record: Option<OpRecord>) -> ForwardMeta {
    let last = replica.lead.as_ref().map_or(replica.applied.highest(), |lead| lead.last);
    let (session, op, done, seq) = record.map_or((SessionId(0), OpId(0), OpId(0), last), |record| {
        (record.session, record.op, OpId(record.size_epoch.0.into()), record.seq)
    });
    ForwardMeta {
        kind: ForwardKind::Zero,
        chunk: replica.chunk,
        session,
        ino: replica.ino,
        index: replica.index,
        op,
        done,
        seq,
        committed: Seq(0),
        to: BootId(0),
        version: replica.version,
        config: replica.config,
        open_num: replica.open_num,
        size_epoch: replica.size_epoch,
        ranges: vec![Range { offset: 0, len: BLOCK_SIZE }],
        crcs: Vec::new(),
        create: Vec::new(),
        note: None,
        given: Given::default(),
    }
}
