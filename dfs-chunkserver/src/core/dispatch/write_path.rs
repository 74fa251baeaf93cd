//! Connects a primary's writes with the other users of its block locks.
//!
//! Writes, truncations, backfills and repairs wait in one queue per chunk, so the end of any of them can resume the
//! others. Each calls [`Core::advance`] when it releases a lock.

use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::data::primary::WriteOutcome;
use crate::core::data::read::wake_reads;
use crate::core::data::write::ReadyWrite;
use crate::core::io::{DiskDone, DiskFault, Effect, PeerReply, PeerToken};
use crate::core::replica::primary_state::Waiting;
use crate::core::work::{AppliedOp, WriteId};

impl Core {
    /// Handles the local disk's result for a primary's write.
    pub(super) fn write_on_disk(
        &mut self,
        now: Micros,
        id: WriteId,
        op: AppliedOp,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        let WriteId { chunk, seq, .. } = id;
        self.replicas.finish_disk_op(chunk);
        let fault = self.record_local_result(now, id, op, done, out);
        self.drained(chunk, out);
        if matches!(fault, Some(DiskFault::Corrupt { .. })) {
            // A write waits now, so also retry blocks that were unrecoverable. Those are otherwise retried rarely.
            self.start_repair(now, chunk, true, out);
        }
        self.begin_local_sync(id, out);
        self.complete_write(now, chunk, seq, out);
    }

    /// Handles the result of the primary's own sync after a durable write.
    pub(super) fn write_synced(&mut self, now: Micros, id: WriteId, done: &DiskDone, out: &mut Vec<Effect>) {
        let fault = self.record_local_sync(id, done);
        // The write was applied, so it is acknowledged if possible. The client's SYNC then meets the failed replica.
        self.complete_write(now, id.chunk, id.seq, out);
        if let Some(fault) = fault {
            self.fail_replica(id.chunk, fault, out);
        }
    }

    /// Handles a member's reply to a forwarded write, or its timeout.
    pub(super) fn write_replied(
        &mut self,
        now: Micros,
        id: WriteId,
        token: PeerToken,
        reply: &PeerReply,
        out: &mut Vec<Effect>,
    ) {
        let WriteId { chunk, seq, .. } = id;
        let Some(ack) = self.record_ack(now, id, token, reply) else { return };
        if ack.is_failing && self.learner_failed(now, chunk, ack.member, out) {
            return;
        }
        if let Some(what) = ack.suspicion {
            self.suspect(now, chunk, ack.member, what, out);
        }
        if matches!(reply, PeerReply::Refused(Status::Corrupt)) {
            self.start_repair(now, chunk, false, out);
        }
        self.complete_write(now, chunk, seq, out);
    }

    /// Completes a write if possible, and then resumes the requests that waited for its blocks.
    pub(crate) fn complete_write(&mut self, now: Micros, chunk: ChunkId, seq: Seq, out: &mut Vec<Effect>) {
        match self.try_complete_write(now, chunk, seq, out) {
            WriteOutcome::Pending => {}
            WriteOutcome::Unlocked => self.advance(now, chunk, out),
            WriteOutcome::LearnersDiverged(learners) => {
                for learner in learners {
                    self.learner_failed(now, chunk, learner, out);
                }
            }
        }
    }

    /// Resumes the writes, truncations, backfills, reads and repairs whose blocks are now unlocked.
    pub(crate) fn advance(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        loop {
            let Some(replica) = self.replicas.get_mut(&chunk) else { return };
            let Some(next) = replica.primary.as_mut().and_then(|primary| primary.next_runnable()) else {
                break;
            };
            match next {
                Waiting::Write { calls, meta, payload, blocks } => {
                    let write = ReadyWrite { meta: *meta, payload, blocks, calls, durable: false };
                    self.begin_write(now, write, out);
                }
                Waiting::Zero { call, offset, size_epoch, blocks } => {
                    self.begin_zero(chunk, call, offset, size_epoch, blocks, out);
                }
                Waiting::Backfill { blocks, id } => self.backfill_locked(now, id, blocks, out),
            }
        }
        if let Some(replica) = self.replicas.get_mut(&chunk) {
            wake_reads(replica, out);
        }
        self.start_repair(now, chunk, false, out);
    }

    /// Resumes a chunk's writes and backfills after its members or learners have changed under the same version.
    pub(crate) fn members_changed(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        if let Some(in_flight) = self.prune_acks(chunk) {
            for seq in in_flight {
                self.complete_write(now, chunk, seq, out);
            }
            if self.replicas.get(&chunk).is_some_and(|replica| replica.members.len() > 1) {
                self.schedule_commit_notice(now, chunk);
            }
        }
        self.advance(now, chunk, out);
        self.advance_backfills(now, chunk, out);
    }
}
