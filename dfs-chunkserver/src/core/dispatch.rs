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
use crate::core::io::{CallToken, Effect, Input};
use crate::core::work::timers::Timer;
use crate::core::work::{ClientWrite, Forwarded};

impl Core {
    /// Handles one input. Appends its effects to `out`, in the order in which the driver must start them.
    pub fn step(&mut self, now: Micros, input: Input, out: &mut Vec<Effect>) {
        self.with_effects(out, |core| {
            core.route(now, input);
            core.resume_released(now);
        });
        self.replicas.pack_excess();
    }

    /// Reviews the moves, and handles the requests that waited for the replicas that they have released.
    fn resume_released(&mut self, now: Micros) {
        while let released = self.review_moves(now)
            && !released.is_empty()
        {
            for (chunk, parked) in released {
                self.drained(chunk);
                parked.into_iter().for_each(|request| self.route(now, request));
            }
        }
    }

    /// Runs a request's handler, and refuses the request if that fails.
    fn serve(&mut self, call: CallToken, handle: impl FnOnce(&mut Core) -> Result<(), Status>) {
        if let Err(status) = handle(self) {
            self.work.refuse(call, status);
        }
    }

    fn route(&mut self, now: Micros, input: Input) {
        match input {
            Input::Write { call, meta, payload, durable } => {
                // Punching holes is how a full disk regains space.
                let fits = meta.zeros;
                self.take_write(now, ClientWrite { call, meta, payload }, durable, fits);
            }
            Input::Forward { call, meta, payload, durable } => {
                self.forward(now, Forwarded { call, meta, payload }, durable)
            }
            Input::Peer { token, reply } => self.peer_replied(now, token, reply),
            Input::Disk { token, done } => self.disk_done(now, token, done),
            Input::Committed(chunks) => self.committed(&chunks),
            Input::RequestRepair(request) => self.repair_requested(now, &request),
            Input::Sync { call, chunks } => self.client_sync(now, call, &chunks),
            Input::ForwardSync { call, chunks, digest } => self.forward_sync(call, &chunks, digest),
            Input::Registered(body) => self.registered(now, &body),
            Input::MasterLost => self.node.unregister(),
            Input::Heartbeat(body) => self.heartbeat_reply(now, &body),
            Input::Apply { call, body } => self.serve(call, |core| core.apply_pushed(now, call, &body)),
            Input::Fence { call, body } => self.serve(call, |core| core.fence(now, call, &body)),
            Input::Reconcile { call, body } => self.serve(call, |core| core.reconcile(call, &body)),
            Input::AddLearner { call, body } => self.serve(call, |core| core.add_learner(now, call, &body)),
            Input::Zero { call, body } => self.zero(now, call, &body),
            Input::Delete { call, body } => self.serve(call, |core| core.delete(now, call, &body)),
            Input::Close { call, body } => self.serve(call, |core| core.finalize(now, call, &body)),
            Input::CloneChunk { call, body } => self.clone_chunk(now, call, body),
            Input::BuildChunk { call, body } => self.serve(call, |core| core.build_chunk(now, call, *body)),
            Input::Withdraw { call, body } => self.serve(call, |core| core.withdraw(now, call, &body)),
            Input::StartScrub { call, body } => self.serve(call, |core| core.force_scrubs(now, call, &body)),
            Input::ReportReplicas { call, body } => {
                self.serve(call, |core| core.report_replicas(call, &body))
            }
            Input::Look { call, body } => self.serve(call, |core| core.list_holdings(call, &body)),
            Input::Examine { call, body } => self.serve(call, |core| core.examine(call, &body)),
            Input::HashReplicas { call, body } => {
                self.serve(call, |core| core.hash_replicas(now, call, body))
            }
            Input::ReplicaBlocks { call, body } => {
                self.serve(call, |core| core.compare_step(now, call, body))
            }
            Input::LearnerReportReply { report, status } => self.learner_report_replied(now, &report, status),
            Input::DiskSpace { disk, total_bytes, free_bytes, reclaimable_bytes } => {
                self.disks.record_space(disk, total_bytes, free_bytes, reclaimable_bytes)
            }
            Input::DiskSlow { disk, is_slow } => self.disks.set_slow(disk, is_slow),
            Input::DiskDraining { disk, is_draining } => self.set_draining(now, disk, is_draining),
            Input::DiskHangs { disk } => self.disks.mark_hung(disk),
            Input::DiskReadOnly { disk } => self.disk_is_read_only(now, disk),
            Input::Suspects(chunks) => chunks.into_iter().for_each(|chunk| self.recheck(now, chunk)),
            Input::Tick => self.tick(now),
            Input::Stop => self.stop(now),
        }
    }

    /// Returns when [`Input::Tick`] is due, or `None` if no timer is set.
    #[must_use]
    pub fn next_wake(&self) -> Option<Micros> {
        self.timers.next()
    }

    fn tick(&mut self, now: Micros) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Committed => self.send_commit_notices(),
                Timer::Resend { chunk, seq } => self.resend(now, chunk, seq),
                Timer::RetrySync { job } => self.retry_sync(job),
                Timer::FenceDeadline { job } => self.fence_deadline(job),
                Timer::Remind { chunk } => self.remind(now, chunk),
                Timer::HighWater => self.persist_high_water(),
                Timer::Scrub { disk } => self.scrub(now, disk),
                Timer::Hash { job, disk } => self.hash_next(now, job, disk),
                Timer::HashStall { job } => self.drop_stalled_disks(now, job),
                Timer::Repair { chunk } => self.repair_due(now, chunk),
                Timer::Recheck { disk } => self.next_recheck(now, disk),
                Timer::Moves => self.plan_moves(now),
                // Every step ends with a review of the moves.
                Timer::MoveDeadline => {}
                Timer::Stranded => self.report_stranded(now),
            }
        }
    }

    /// Repeats the reports about a chunk that the master has not acted on.
    fn remind(&mut self, now: Micros, chunk: ChunkId) {
        self.reminder_due(chunk);
        self.remind_learner(now, chunk);
        self.report_stalled_write(now, chunk);
    }

    /// Stops serving. Operations in flight are answered as they end.
    fn stop(&mut self, now: Micros) {
        self.node.stop();
        self.save_scrubs(now);
        self.persist_high_water();
        self.send_commit_notices();
        for chunk in self.replicas.in_use() {
            self.step_down(chunk, Status::NotServing);
        }
    }
}
