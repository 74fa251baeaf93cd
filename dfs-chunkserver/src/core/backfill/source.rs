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
//! The backfill of a lane ends after step 2. The learner keeps serving the blocks until the master drops it.
//!
//! A backfill opens and closes with FORWARDs of kind Zero whose `create` names only the learner. No client write has
//! that form.

mod part;
mod pipeline;

use bytes::Bytes;
use dfs_proto::chunk::{ForwardMeta, Member};
use dfs_proto::control::{AddLearner, LearnerReady};
use dfs_proto::ids::{ChunkId, SessionId};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::FINALIZED;
use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskOp, Effect, PeerReply, Reply};
use crate::core::replica::backfill::{AfterReply, Backfill};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::primary_state::{PrimaryState, Waiting};
use crate::core::replica::{Replica, base_forward, check_primary};
use crate::core::work::{BackfillId, DiskWork, PeerWork};

/// Most concurrent backfills of one chunk, including those that the master has already abandoned.
const LEARNERS_MAX: usize = 16;

impl Core {
    pub(crate) fn add_learner(
        &mut self,
        now: Micros,
        call: CallToken,
        body: &AddLearner,
    ) -> Result<(), Status> {
        self.admit_learner(now, body)?;
        let replica = self.replicas.get_mut(&body.chunk).ok_or(Status::NoChunk)?;
        let seq = replica.applied.highest();
        let primary = replica.primary.get_or_insert_with(|| Box::new(PrimaryState::starting_at(seq)));
        let is_full = primary.backfills.len() >= LEARNERS_MAX;
        match primary.backfills.iter_mut().find(|backfill| backfill.learner().server == body.learner.server) {
            Some(backfill) if backfill.learner() == body.learner => {
                // The master has repeated its request, so its earlier reply to the report no longer holds.
                if backfill.is_reported() {
                    backfill.mark_ready();
                    self.report_learner(now, body.chunk);
                } else {
                    if body.lane.is_none() {
                        backfill.widen();
                    }
                    let id = backfill.id(body.chunk);
                    self.bypass_stalled_upstream(now, id);
                }
                self.work.reply(call, Reply::Done);
                return Ok(());
            }
            Some(_) => return Err(Status::Busy),
            None if is_full => return Err(Status::Busy),
            None => {}
        }
        let attempt = self.work.number();
        primary.backfills.push(Backfill::new(now, body, attempt));
        let meta = base_forward(replica, None);
        let work = PeerWork::Backfill(BackfillId { chunk: body.chunk, attempt, part: None });
        let done = if replica.finalized { FINALIZED } else { meta.done };
        // Nothing is compared for a replica without a file, and a lane is copied in full.
        let seed = body.seed.filter(|_| replica.has_file && body.lane.is_none());
        let session = SessionId(seed.map_or(0, |seed| seed.0));
        let meta = ForwardMeta { create: vec![body.learner], done, session, ..meta };
        self.work.forward(body.learner, work, meta, Bytes::new());
        self.work.reply(call, Reply::Done);
        Ok(())
    }

    fn admit_learner(&mut self, now: Micros, body: &AddLearner) -> Result<(), Status> {
        self.node.obey_while_serving(now, body.term)?;
        let me = self.node.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get(&body.chunk).ok_or(Status::NoChunk)?;
        check_primary(&replica, me.server, body.version, body.config)?;
        if replica.members.iter().any(|member| member.server == body.learner.server) {
            return Err(Status::Exists);
        }
        if body.lane.is_some() && !replica.finalized { Err(Status::Invalid) } else { Ok(()) }
    }

    /// Handles a learner's reply, or its timeout.
    pub(crate) fn backfill_replied(&mut self, now: Micros, id: BackfillId, reply: &PeerReply) {
        if id.part.is_some() {
            return self.part_replied(now, id, reply);
        }
        let Some(backfill) = self.backfill_of(id) else { return };
        match backfill.record_reply(reply) {
            AfterReply::Wait => {}
            AfterReply::Fail => self.fail_backfill(now, id),
            AfterReply::Copy => self.start_copying(now, id),
            AfterReply::RetrySync => self.sync_learner(id, false),
            AfterReply::Promote => self.promote_next(id.chunk),
            AfterReply::Compare => self.compare(now, id),
        }
    }

    /// Returns the backfill that `id` names, if it is still in progress.
    fn backfill_of(&mut self, id: BackfillId) -> Option<&mut Backfill> {
        self.find_backfill(id.chunk, |backfill| backfill.has_id(id))
    }

    fn find_backfill(&mut self, chunk: ChunkId, fits: impl Fn(&Backfill) -> bool) -> Option<&mut Backfill> {
        self.replicas.primary(chunk)?.backfills.iter_mut().find(|backfill| fits(backfill))
    }

    fn start_copying(&mut self, now: Micros, id: BackfillId) {
        let chunk_size = self.node.chunk_size();
        let has_file = self.replicas.get(&id.chunk).is_some_and(|replica| replica.has_file);
        let Some(backfill) = self.backfill_of(id) else { return };
        backfill.start_copying(if !has_file || planted!(LearnerUnfilled) { chunk_size } else { 0 });
        self.advance_backfills(now, id.chunk);
    }

    /// Starts the final comparison of a synced learner, unless another one is being promoted.
    fn promote_next(&mut self, chunk: ChunkId) {
        if self.find_backfill(chunk, |backfill| backfill.mandatory().is_some()).is_some() {
            return;
        }
        let Some(backfill) = self.find_backfill(chunk, Backfill::is_synced) else { return };
        backfill.start_locking();
        let id = backfill.id(chunk);
        self.lock_for_backfill(id, Blocks::all());
    }

    fn lock_for_backfill(&mut self, id: BackfillId, blocks: Blocks) {
        let Some(primary) = self.replicas.primary(id.chunk) else { return };
        if primary.must_wait(&blocks) {
            primary.queue.push_back(Waiting::Backfill { blocks, id });
        } else {
            self.backfill_locked(id, blocks);
        }
    }

    /// Continues a backfill that has acquired its block lock.
    pub(crate) fn backfill_locked(&mut self, id: BackfillId, blocks: Blocks) {
        if id.part.is_some() { self.part_locked(id, blocks) } else { self.start_comparing(id) }
    }

    fn sync_learner(&mut self, id: BackfillId, digest: bool) {
        let chunk = id.chunk;
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(backfill) = replica.backfill(id) else { return };
        let request = replica.sync_request(backfill.learner().boot);
        let work = PeerWork::Backfill(backfill.id(chunk));
        self.work.sync(backfill.learner(), work, vec![request], digest);
    }

    /// Sends the op table and requests both digests. No write is in flight.
    fn start_comparing(&mut self, id: BackfillId) {
        let chunk = id.chunk;
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let records = replica.ops.records();
        let Some(backfill) = self.backfill_of(id) else { return };
        if !backfill.start_comparing(records.len()) {
            return;
        }
        let learner = backfill.learner();
        let Some(replica) = self.replicas.get(&chunk) else { return };
        for record in records {
            let meta = ForwardMeta { create: vec![learner], ..base_forward(&replica, Some(record)) };
            self.work.forward(learner, PeerWork::Backfill(id), meta, Bytes::new());
        }
        self.work.disk(replica.disk, DiskWork::BackfillDigest(id), DiskOp::Digest { chunk });
        self.sync_learner(id, true);
    }

    /// Handles the primary's own digest.
    pub(crate) fn backfill_digest(&mut self, now: Micros, id: BackfillId, done: &DiskDone) {
        let Some(backfill) = self.backfill_of(id) else { return };
        match done {
            DiskDone::Digest(digest) if backfill.record_own_digest(*digest) => self.compare(now, id),
            _ => self.fail_backfill(now, id),
        }
    }

    fn compare(&mut self, now: Micros, id: BackfillId) {
        let chunk = id.chunk;
        let Some(backfill) = self.backfill_of(id) else { return };
        let Some(is_equal) = backfill.digests_match() else { return };
        if !is_equal && !planted!(LearnerUnfilled) {
            return self.fail_backfill(now, id);
        }
        backfill.mark_ready();
        self.report_learner(now, chunk);
        self.advance(now, chunk);
    }

    fn report_learner(&mut self, now: Micros, chunk: ChunkId) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(learner) = replica.reported_learner() else { return };
        self.work.emit(Effect::LearnerReady(ready(&replica, learner, true)));
        self.remind_later(now, chunk);
    }

    /// Returns whether a report that a learner is ready is still valid.
    #[must_use]
    pub fn is_report_valid(&self, report: &LearnerReady) -> bool {
        let Some(replica) = self.replicas.get(&report.chunk) else { return false };
        (replica.version, replica.config) == (report.version, report.config)
            && replica.reported_learner() == Some(report.learner)
    }

    /// Repeats the report of a ready learner, if the master has not replied to it.
    pub(crate) fn remind_learner(&mut self, now: Micros, chunk: ChunkId) {
        if self.find_backfill(chunk, Backfill::is_ready).is_some() {
            self.report_learner(now, chunk);
        }
    }

    /// Handles the master's reply to a report. Ignores a late reply that concerns another backfill.
    pub(crate) fn learner_report_replied(&mut self, now: Micros, report: &LearnerReady, status: Status) {
        let chunk = report.chunk;
        let config = self.replicas.get(&chunk).map(|replica| replica.config);
        let backfill = self.find_backfill(chunk, |backfill| {
            report.ready && backfill.learner() == report.learner && config == Some(report.config)
        });
        let Some(backfill) = backfill.filter(|backfill| backfill.is_ready()) else { return };
        let id = backfill.id(chunk);
        match status {
            // From now on, replies to repeats of the report are ignored.
            Status::Ok => backfill.mark_accepted(),
            Status::NoChunk
            | Status::WrongChunkVersion
            | Status::Invalid
            | Status::Exists
            | Status::NotFound => self.drop_backfill(now, id),
            // The reminder timer repeats the report.
            _ => {}
        }
    }

    /// Abandons a learner, unless it was reported as ready. Returns whether it was abandoned.
    pub(crate) fn learner_failed(&mut self, now: Micros, chunk: ChunkId, member: Member) -> bool {
        let unreported = |backfill: &Backfill| backfill.learner() == member && !backfill.is_reported();
        let Some(id) = self.find_backfill(chunk, unreported).map(|backfill| backfill.id(chunk)) else {
            return false;
        };
        self.fail_backfill(now, id);
        true
    }

    /// Reports a failed backfill. The learner keeps its blocks, so the master's next attempt resumes from them.
    fn fail_backfill(&mut self, now: Micros, id: BackfillId) {
        let Some(replica) = self.replicas.get(&id.chunk) else { return };
        let Some(backfill) = replica.backfill(id) else { return };
        self.work.emit(Effect::LearnerReady(ready(&replica, backfill.learner(), false)));
        self.drop_backfill(now, id);
    }

    fn drop_backfill(&mut self, now: Micros, id: BackfillId) {
        let BackfillId { chunk, attempt, .. } = id;
        if let Some(primary) = self.replicas.primary(chunk) {
            primary.backfills.retain(|backfill| !backfill.has_id(id));
            let is_own =
                |waiting: &Waiting| matches!(waiting, Waiting::Backfill { id, .. } if id.attempt == attempt);
            primary.queue.retain(|waiting| !is_own(waiting));
        }
        self.members_changed(now, chunk);
    }
}

fn ready(replica: &Replica, learner: Member, ready: bool) -> LearnerReady {
    LearnerReady { chunk: replica.chunk, version: replica.version, config: replica.config, learner, ready }
}
