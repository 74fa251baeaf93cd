//! Copies one part of a chunk to a learner.
//!
//! 1. With the part locked, the primary sends its checksums. The learner replies with the hashes of its blocks
//!    that match them. It lacks all blocks but those whose hashes equal the primary's.
//! 2. If it lacks many, it pulls them from all members in parallel while writes continue.
//! 3. The primary sends the rest, one locked piece at a time: small gaps, failed fetches, and blocks written meanwhile.

use bytes::Bytes;
use dfs_proto::checksum::LOST;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, Range};
use dfs_proto::units::{BLOCK_SIZE, Micros};

use crate::core::Core;
use crate::core::io::{BlockRun, DiskDone, DiskFault, PeerReply};
use crate::core::replica::backfill::NextPart;
use crate::core::replica::backfill::part::{Part, PartStep};
use crate::core::replica::base_forward;
use crate::core::replica::blocks::Blocks;
use crate::core::work::{BackfillId, DiskWork, PeerWork};

impl Core {
    /// Starts as many parts as may be in progress. After the last part, starts the learner's sync.
    pub(super) fn next_parts(&mut self, now: Micros, id: BackfillId) {
        let chunk_size = self.node.chunk_size();
        loop {
            let is_available =
                self.replicas.get(&id.chunk).is_some_and(|replica| replica.is_next_part_available(id));
            let Some(backfill) = self.backfill_of(id) else { return };
            let range = match backfill.next_part(now, chunk_size, is_available) {
                NextPart::Wait => return,
                NextPart::End => return self.drop_backfill(now, id),
                NextPart::Sync => return self.sync_learner(id, false),
                NextPart::Lock(range) => range,
            };
            self.lock_for_backfill(BackfillId { part: Some(range.offset), ..id }, Blocks::of(&[range]));
        }
    }

    fn part_of(&mut self, id: BackfillId) -> Option<&mut Part> {
        self.backfill_of(id)?.part_at(id.part?)
    }

    /// Continues a part that has acquired its block lock.
    pub(super) fn part_locked(&mut self, id: BackfillId, blocks: Blocks) {
        let chunk = id.chunk;
        let Some(disk) = self.disk_of(chunk) else { return };
        let Some(op) = self.part_of(id).and_then(|part| part.take_lock(chunk, blocks)) else { return };
        self.work.disk(disk, DiskWork::BackfillRead(id), op);
    }

    /// Handles the local disk's result: the checksum table or the hashes of a part, or the data of a piece.
    pub(crate) fn backfill_read(&mut self, now: Micros, id: BackfillId, done: DiskDone) {
        let Some(part) = self.part_of(id) else { return };
        match (done, part.step()) {
            (DiskDone::Table(entries), PartStep::ReadingTable) => {
                let range = part.range();
                let lost = (range.offset / BLOCK_SIZE..).zip(&entries).find(|(_, entry)| **entry == LOST);
                if let Some((block, _)) = lost {
                    self.fault_found(now, id.chunk, DiskFault::Corrupt { block });
                    return self.fail_backfill(now, id);
                }
                part.start_comparing(&entries);
                self.send_part(id, ForwardKind::Compare, vec![range], entries, Bytes::new());
            }
            (DiskDone::Hashes(own), PartStep::Hashing) => {
                part.record_hashes(&own);
                self.pull(now, id);
            }
            (DiskDone::Blocks(runs), PartStep::Reading(piece)) => self.send_piece(now, id, piece, &runs),
            (DiskDone::Failed(fault), _) => {
                self.fault_found(now, id.chunk, fault);
                self.fail_backfill(now, id);
            }
            _ => self.fail_backfill(now, id),
        }
    }

    /// Sends the learner the primary's checksums of `ranges`, and for a `Fill` their data.
    fn send_part(
        &mut self,
        id: BackfillId,
        kind: ForwardKind,
        ranges: Vec<Range>,
        crcs: Vec<u32>,
        data: Bytes,
    ) {
        let Some(replica) = self.replicas.get(&id.chunk) else { return };
        let Some(backfill) = replica.backfill(id) else { return };
        let create = if kind == ForwardKind::Pull { replica.sources(id) } else { Vec::new() };
        let meta = ForwardMeta { kind, ranges, crcs, create, ..base_forward(&replica, None) };
        self.work.forward(backfill.learner(), PeerWork::Backfill(id), meta, data);
    }

    /// Handles the learner's reply for a part, or its timeout.
    pub(super) fn part_replied(&mut self, now: Micros, id: BackfillId, reply: &PeerReply) {
        let Some(part) = self.part_of(id) else { return };
        match (reply, part.step()) {
            (PeerReply::Compared(bits), PartStep::Comparing) => {
                part.record_compared(bits);
                self.advance(now, id.chunk);
                self.hash_part(now, id);
            }
            (PeerReply::Compared(bits), PartStep::Pulling) => {
                part.record_pulled(bits);
                self.next_piece(now, id);
            }
            (PeerReply::Ok, PartStep::Sending(piece)) => {
                if part.record_ack() {
                    self.piece_done(now, id, piece);
                }
            }
            _ => self.fail_backfill(now, id),
        }
    }

    /// Hashes the part, if the learner may have some of it. A lane is copied in full, because its learner must know which blocks
    /// it can serve.
    fn hash_part(&mut self, now: Micros, id: BackfillId) {
        let Some(disk) = self.disk_of(id.chunk) else { return };
        let backfill = self.backfill_of(id).filter(|backfill| !backfill.is_lane());
        match backfill.and_then(|backfill| backfill.part_at(id.part?)?.start_hashing(id.chunk)) {
            Some(op) => self.work.disk(disk, DiskWork::BackfillRead(id), op),
            None => self.pull(now, id),
        }
    }

    /// Tells the learner to pull its missing blocks, if there are enough of them.
    fn pull(&mut self, now: Micros, id: BackfillId) {
        let Some(part) = self.part_of(id) else { return };
        match part.start_pull() {
            Some((ranges, entries)) => self.send_part(id, ForwardKind::Pull, ranges, entries, Bytes::new()),
            None => self.next_piece(now, id),
        }
    }

    /// Locks the next piece that the primary must send. After the last one, finishes the part.
    fn next_piece(&mut self, now: Micros, id: BackfillId) {
        let Some(part) = self.part_of(id) else { return };
        if let Some(piece) = part.next_piece() {
            return self.lock_for_backfill(id, Blocks::of(&[piece]));
        }
        let at = part.range().offset;
        if let Some(backfill) = self.backfill_of(id) {
            backfill.finish_part(now, at);
        }
        self.advance_backfills(now, id.chunk);
    }

    /// Sends the learner the blocks of a piece that it lacks. Blocks that have become holes need no message, because
    /// the learner applied the same writes.
    fn send_piece(&mut self, now: Micros, id: BackfillId, piece: Range, runs: &[BlockRun]) {
        let Some(part) = self.part_of(id) else { return };
        let runs = part.start_sending(piece, runs);
        if runs.is_empty() {
            return self.piece_done(now, id, piece);
        }
        for BlockRun { range, crcs, data } in runs {
            self.send_part(id, ForwardKind::Fill, vec![range], crcs, data);
        }
    }

    fn piece_done(&mut self, now: Micros, id: BackfillId, piece: Range) {
        let Some(part) = self.part_of(id) else { return };
        part.finish_piece(piece);
        // Resume the waiting requests first. The next piece queues behind them, so a busy chunk's backfill is not
        // starved.
        self.advance(now, id.chunk);
        self.next_piece(now, id);
    }
}
