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
//! A backfill opens and closes with FORWARDs of kind Zero whose `create` names only the learner. No client write has
//! that form.

mod part;
mod pipeline;

use bytes::Bytes;
use dfs_proto::chunk::{ForwardMeta, ForwardSyncChunk, Member};
use dfs_proto::control::{AddLearner, LearnerReady};
use dfs_proto::ids::ChunkId;
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskOp, Effect, PeerAnswer, Reply, answer, refuse};
use crate::core::replica::backfill::{AfterReply, Fill};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::primary_state::{Lead, Waiting};
use crate::core::replica::{Replica, check_standing, opening};
use crate::core::work::{DiskWork, FillId, PeerWork};

/// Most concurrent backfills of one chunk, including those that the master has already abandoned.
const LEARNERS_MAX: usize = 16;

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
        match lead.fills.iter_mut().find(|fill| fill.learner().server == body.learner.server) {
            Some(fill) if fill.learner() == body.learner => {
                // The master has repeated its request, so its earlier reply to the report no longer holds.
                if fill.is_reported() {
                    fill.mark_ready();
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
        lead.fills.push(Fill::new(now, body, attempt));
        let meta = opening(replica, None);
        let work = PeerWork::Fill(FillId { chunk: body.chunk, attempt, part: None });
        let meta = ForwardMeta { create: vec![body.learner], ..meta };
        self.work.forward(body.learner, work, meta, Bytes::new(), out);
        answer(call, Reply::Done, out);
    }

    fn admit_learner(&mut self, now: Micros, body: &AddLearner) -> Result<(), Status> {
        self.node.obey_while_serving(now, body.term)?;
        let me = self.node.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get(&body.chunk).ok_or(Status::NoChunk)?;
        check_standing(&replica, body.version)?;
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

    /// Handles a learner's reply, or its timeout.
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
        match fill.record_reply(reply) {
            AfterReply::Wait => {}
            AfterReply::Fail => self.end_fill(now, id, out),
            AfterReply::Copy => self.start_copying(now, id, out),
            AfterReply::SyncAgain => self.sync_learner(id, false, out),
            AfterReply::Promote => self.promote_next(now, id.chunk, out),
            AfterReply::Compare => self.compare(now, id, out),
        }
    }

    /// Returns the backfill that `id` names, if it is still in progress.
    fn fill_of(&mut self, id: FillId) -> Option<&mut Fill> {
        self.find_fill(id.chunk, |fill| fill.has_id(id))
    }

    fn find_fill(&mut self, chunk: ChunkId, matches: impl Fn(&Fill) -> bool) -> Option<&mut Fill> {
        self.replicas.get_mut(&chunk)?.lead.as_mut()?.fills.iter_mut().find(|fill| matches(fill))
    }

    fn start_copying(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let chunk_size = self.node.chunk_size();
        let made = self.replicas.get(&id.chunk).is_some_and(|replica| replica.made);
        let Some(fill) = self.fill_of(id) else { return };
        fill.start_copying(if !made || planted!(LearnerUnfilled) { chunk_size } else { 0 });
        self.advance_fills(now, id.chunk, out);
    }

    /// Starts the final comparison of a synced learner, unless another one is being promoted.
    fn promote_next(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        if self.find_fill(chunk, |fill| fill.mandatory().is_some()).is_some() {
            return;
        }
        let Some(fill) = self.find_fill(chunk, Fill::is_synced) else { return };
        fill.start_closing();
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
            to: fill.learner().boot,
        };
        let work = PeerWork::Fill(fill.id(chunk));
        self.work.sync(fill.learner(), work, vec![ask], digest, out);
    }

    /// Sends the op table and requests both digests. No write is in flight.
    fn start_comparing(&mut self, id: FillId, out: &mut Vec<Effect>) {
        let chunk = id.chunk;
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let records = replica.ops.records();
        let Some(fill) = self.fill_of(id) else { return };
        if !fill.start_comparing(records.len()) {
            return;
        }
        let learner = fill.learner();
        let Some(replica) = self.replicas.get(&chunk) else { return };
        for record in records {
            let meta = ForwardMeta { create: vec![learner], ..opening(&replica, Some(record)) };
            self.work.forward(learner, PeerWork::Fill(id), meta, Bytes::new(), out);
        }
        self.work.disk(replica.disk, DiskWork::FillDigest(id), DiskOp::Digest { chunk }, out);
        self.sync_learner(id, true, out);
    }

    /// Handles the primary's own digest.
    pub(crate) fn fill_digest(&mut self, now: Micros, id: FillId, done: &DiskDone, out: &mut Vec<Effect>) {
        let Some(fill) = self.fill_of(id) else { return };
        match done {
            DiskDone::Digest(digest) if fill.record_own_digest(*digest) => self.compare(now, id, out),
            _ => self.end_fill(now, id, out),
        }
    }

    fn compare(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let chunk = id.chunk;
        let Some(fill) = self.fill_of(id) else { return };
        let Some(is_equal) = fill.digests_match() else { return };
        if !is_equal && !planted!(LearnerUnfilled) {
            return self.end_fill(now, id, out);
        }
        fill.mark_ready();
        self.report_learner(now, chunk, out);
        self.advance(now, chunk, out);
    }

    fn report_learner(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(learner) = replica.reported_learner() else { return };
        out.push(Effect::LearnerReady(ready(&replica, learner, true)));
        self.remind_later(now, chunk);
    }

    /// Returns whether a report that a learner is ready is still valid.
    #[must_use]
    pub fn stands_by(&self, report: &LearnerReady) -> bool {
        let Some(replica) = self.replicas.get(&report.chunk) else { return false };
        (replica.version, replica.config) == (report.version, report.config)
            && replica.reported_learner() == Some(report.learner)
    }

    /// Repeats the report of a ready learner, if the master has not replied to it.
    pub(crate) fn remind_learner(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        if self.find_fill(chunk, Fill::is_ready).is_some() {
            self.report_learner(now, chunk, out);
        }
    }

    /// Handles the master's reply to a report. Ignores a late reply that concerns another backfill.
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
            report.ready && fill.learner() == report.learner && config == Some(report.config)
        });
        let Some(fill) = fill.filter(|fill| fill.is_ready()) else { return };
        let id = fill.id(chunk);
        match status {
            // From now on, replies to repeats of the report are ignored.
            Status::Ok => fill.mark_accepted(),
            Status::NoChunk
            | Status::WrongChunkVersion
            | Status::Invalid
            | Status::Exists
            | Status::NotFound => self.drop_fill(now, id, out),
            // The reminder timer repeats the report.
            _ => {}
        }
    }

    /// Abandons a learner, unless it was reported as ready. Returns whether it was abandoned.
    pub(crate) fn learner_failed(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        member: Member,
        out: &mut Vec<Effect>,
    ) -> bool {
        let unreported = |fill: &Fill| fill.learner() == member && !fill.is_reported();
        let Some(id) = self.find_fill(chunk, unreported).map(|fill| fill.id(chunk)) else { return false };
        self.end_fill(now, id, out);
        true
    }

    /// Reports a failed backfill. The learner keeps its blocks, so the master's next attempt resumes from them.
    fn end_fill(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get(&id.chunk) else { return };
        let Some(fill) = replica.fill(id) else { return };
        out.push(Effect::LearnerReady(ready(&replica, fill.learner(), false)));
        self.drop_fill(now, id, out);
    }

    fn drop_fill(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let FillId { chunk, attempt, .. } = id;
        if let Some(lead) = self.replicas.get_mut(&chunk).and_then(|replica| replica.lead.as_mut()) {
            lead.fills.retain(|fill| !fill.has_id(id));
            lead.queue
                .retain(|waiting| !matches!(waiting, Waiting::Fill { id, .. } if id.attempt == attempt));
        }
        self.members_changed(now, chunk, out);
    }
}

fn ready(replica: &Replica, learner: Member, ready: bool) -> LearnerReady {
    LearnerReady { chunk: replica.chunk, version: replica.version, config: replica.config, learner, ready }
}
