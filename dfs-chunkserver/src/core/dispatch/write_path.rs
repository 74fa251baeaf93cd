//! Connects a primary's writes with the other users of its block locks.
//!
//! Writes, truncations, backfills and repairs wait in one queue per chunk, so the end of any of them can resume the
//! others. Each calls [`Core::advance`] when it releases a lock.

use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::data::primary::WriteOutcome;
use crate::core::data::write::ReadyWrite;
use crate::core::io::{DiskDone, DiskFault, PeerReply, PeerToken};
use crate::core::replica::primary_state::{PrimaryState, Waiting};
use crate::core::work::{AppliedOp, WriteId};

impl Core {
    /// Handles the local disk's result for a primary's write.
    pub(super) fn write_on_disk(&mut self, now: Micros, id: WriteId, op: AppliedOp, done: &DiskDone) {
        let WriteId { chunk, seq, .. } = id;
        self.replicas.finish_disk_op(chunk);
        let fault = self.record_local_result(now, id, op, done);
        self.drained(chunk);
        if matches!(fault, Some(DiskFault::Corrupt { .. })) {
            // A write waits now, so also retry blocks that were unrecoverable. Those are otherwise retried rarely.
            self.start_repair(now, chunk, true);
        }
        self.begin_local_sync(id);
        self.complete_write(now, chunk, seq);
    }

    /// Handles the result of the primary's own sync after a durable write.
    pub(super) fn write_synced(&mut self, now: Micros, id: WriteId, done: &DiskDone) {
        let fault = self.record_local_sync(id, done);
        // The write was applied, so it is acknowledged if possible. The client's SYNC then meets the failed replica.
        self.complete_write(now, id.chunk, id.seq);
        if let Some(fault) = fault {
            self.fail_replica(id.chunk, fault);
        }
    }

    /// Handles a member's reply to a forwarded write, or its timeout.
    pub(super) fn write_replied(&mut self, now: Micros, id: WriteId, token: PeerToken, reply: &PeerReply) {
        let WriteId { chunk, seq, .. } = id;
        let Some(ack) = self.record_ack(now, id, token, reply) else { return };
        if ack.is_failing && self.learner_failed(now, chunk, ack.member) {
            return;
        }
        if let Some(what) = ack.suspicion {
            self.suspect(now, chunk, ack.member, what);
        }
        if matches!(reply, PeerReply::Refused(Status::Corrupt)) {
            self.start_repair(now, chunk, false);
        }
        self.complete_write(now, chunk, seq);
    }

    /// Completes a write if possible, and then resumes the requests that waited for its blocks.
    pub(crate) fn complete_write(&mut self, now: Micros, chunk: ChunkId, seq: Seq) {
        match self.try_complete_write(now, chunk, seq) {
            WriteOutcome::Pending => {}
            WriteOutcome::Unlocked => self.advance(now, chunk),
            WriteOutcome::LearnersDiverged(learners) => {
                for learner in learners {
                    self.learner_failed(now, chunk, learner);
                }
            }
        }
    }

    /// Resumes the writes, truncations, backfills, reads and repairs whose blocks are now unlocked.
    pub(crate) fn advance(&mut self, now: Micros, chunk: ChunkId) {
        while let Some(next) = self.replicas.primary(chunk).and_then(PrimaryState::next_runnable) {
            match next {
                Waiting::Write { calls, meta, payload, blocks } => {
                    self.begin_write(now, ReadyWrite { meta: *meta, payload, blocks, calls, durable: false });
                }
                Waiting::Zero(truncation) => self.begin_zero(chunk, truncation),
                Waiting::Backfill { blocks, id } => self.backfill_locked(id, blocks),
            }
        }
        self.wake_reads(chunk);
        self.start_repair(now, chunk, false);
    }

    /// Resumes a chunk's writes and backfills after its members or learners have changed under the same version.
    pub(crate) fn members_changed(&mut self, now: Micros, chunk: ChunkId) {
        if let Some(in_flight) = self.prune_acks(chunk) {
            for seq in in_flight {
                self.complete_write(now, chunk, seq);
            }
            if self.replicas.get(&chunk).is_some_and(|replica| replica.members.len() > 1) {
                self.schedule_commit_notice(now, chunk);
            }
        }
        self.advance(now, chunk);
        self.advance_backfills(now, chunk);
    }
}
