//! Routes inputs and timers to their handlers, and sequences steps that span several folders.
//!
//! Owns no state and may use every module of the core. Only `backfill` and `integrity` call back into it, through
//! `write_path`.

mod completions;
mod forward;
mod master;
mod write_path;

use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{Effect, Input};
use crate::core::work::timers::Timer;

impl Core {
    /// Handles one input. Appends its effects to `out`, in the order in which the driver must start them.
    pub fn step(&mut self, now: Micros, input: Input, out: &mut Vec<Effect>) {
        self.route(now, input, out);
        let mut released = self.review_moves(now, out);
        while !released.is_empty() {
            for (chunk, parked) in released {
                self.drained(chunk, out);
                parked.into_iter().for_each(|request| self.route(now, request, out));
            }
            released = self.review_moves(now, out);
        }
        self.replicas.pack_excess();
    }

    fn route(&mut self, now: Micros, input: Input, out: &mut Vec<Effect>) {
        match input {
            Input::Write { call, meta, payload, durable } => {
                self.client_write(now, call, meta, payload, durable, out);
            }
            Input::Forward { call, meta, payload, durable } => {
                self.forward(now, call, meta, payload, durable, out);
            }
            Input::Peer { token, reply } => self.peer_replied(now, token, reply, out),
            Input::Disk { token, done } => self.disk_done(now, token, done, out),
            Input::Committed(chunks) => self.committed(&chunks),
            Input::RequestRepair(request) => self.repair_requested(now, &request, out),
            Input::Sync { call, chunks } => self.client_sync(now, call, &chunks, out),
            Input::ForwardSync { call, chunks, digest } => self.forward_sync(call, &chunks, digest, out),
            Input::Registered(body) => self.registered(now, &body, out),
            Input::MasterLost => self.node.unregister(),
            Input::Heartbeat(body) => self.heartbeat_reply(now, &body, out),
            Input::Apply { call, body } => self.apply_pushed(now, call, &body, out),
            Input::Fence { call, body } => self.fence(now, call, &body, out),
            Input::Reconcile { call, body } => self.reconcile(call, &body, out),
            Input::AddLearner { call, body } => self.add_learner(now, call, &body, out),
            Input::Zero { call, body } => self.zero(now, call, &body, out),
            Input::Delete { call, body } => self.delete(now, call, &body, out),
            Input::Close { call, body } => self.finalize(now, call, &body, out),
            Input::CloneChunk { call, body } => self.clone_chunk(now, call, body, out),
            Input::BuildChunk { call, body } => self.build_chunk(now, call, *body, out),
            Input::Withdraw { call, body } => self.withdraw(now, call, &body, out),
            Input::StartScrub { call, body } => self.force_scrubs(now, call, &body, out),
            Input::ReportReplicas { call, body } => self.report_replicas(call, &body, out),
            Input::Look { call, body } => self.list_holdings(call, &body, out),
            Input::Examine { call, body } => self.examine(call, &body, out),
            Input::HashReplicas { call, body } => self.hash_replicas(now, call, body, out),
            Input::ReplicaBlocks { call, body } => self.replica_blocks(now, call, body, out),
            Input::LearnerReportReply { report, status } => {
                self.learner_report_replied(now, &report, status, out);
            }
            Input::DiskSpace { disk, total_bytes, free_bytes, reclaimable_bytes } => {
                self.disks.record_space(disk, total_bytes, free_bytes, reclaimable_bytes)
            }
            Input::DiskSlow { disk, is_slow } => self.disks.set_slow(disk, is_slow),
            Input::DiskDraining { disk, is_draining } => self.set_draining(now, disk, is_draining),
            Input::DiskHangs { disk } => self.disks.mark_hung(disk),
            Input::DiskReadOnly { disk } => self.disk_is_read_only(now, disk),
            Input::Suspects(chunks) => chunks.into_iter().for_each(|chunk| self.recheck(now, chunk)),
            Input::Tick => self.tick(now, out),
            Input::Stop => self.stop(now, out),
        }
    }

    /// Returns when [`Input::Tick`] is due, or `None` if no timer is set.
    #[must_use]
    pub fn next_wake(&self) -> Option<Micros> {
        self.timers.next()
    }

    fn tick(&mut self, now: Micros, out: &mut Vec<Effect>) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Committed => self.send_commit_notices(out),
                Timer::Resend { chunk, seq } => self.resend(now, chunk, seq, out),
                Timer::RetrySync { job } => self.retry_sync(job, out),
                Timer::FenceDeadline { job } => self.fence_deadline(job, out),
                Timer::Remind { chunk } => self.remind(now, chunk, out),
                Timer::HighWater => self.persist_high_water(out),
                Timer::Scrub { disk } => self.scrub(now, disk, out),
                Timer::Hash { job, disk } => self.hash_next(now, job, disk, out),
                Timer::HashStall { job } => self.drop_stalled_disks(now, job, out),
                Timer::Repair { chunk } => self.repair_due(now, chunk, out),
                Timer::Recheck { disk } => self.next_recheck(now, disk, out),
                Timer::Moves => self.plan_moves(now),
                // Every step ends with a review of the moves.
                Timer::MoveDeadline => {}
                Timer::Stranded => self.report_stranded(now, out),
            }
        }
    }

    /// Repeats the reports about a chunk that the master has not acted on.
    fn remind(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        self.reminder_due(chunk);
        self.remind_learner(now, chunk, out);
        self.report_stalled_write(now, chunk, out);
    }

    /// Stops serving. Operations in flight are answered as they end.
    fn stop(&mut self, now: Micros, out: &mut Vec<Effect>) {
        self.node.stop();
        self.save_scrubs(now, out);
        self.persist_high_water(out);
        self.send_commit_notices(out);
        for chunk in self.replicas.in_use() {
            self.replicas.step_down(chunk, Status::NotServing, out);
        }
    }
}
