//! Block repair at the primary (R5).
//!
//! The primary locks the blocks. It then fetches a member's copy for itself, or sends its own to a member that asked.
//! The corrupt bytes are saved as evidence first. No write is lost, because:
//! - the disk replaces only blocks that fail their checksums at that moment;
//! - repair data that is older than a write of the block is refused;
//! - a write that hit corruption is applied again after the repair.
//!
//! A write that hit corruption at a member keeps its lock, and the repair bypasses that lock. This is safe because the
//! write will be applied wherever it is missing, and applying it twice has the same result.

use bytes::Bytes;
use dfs_proto::checksum::LOST;
use dfs_proto::chunk::{AskMend, ForwardKind, ForwardMeta, MEND_RANGES_MAX, Member, Range};
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX, Micros};

use crate::core::Core;
use crate::core::data::write::disk_op;
use crate::core::io::{DiskDone, DiskFault, DiskOp, Effect, PeerReply};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::primary_state::{Ack, Local, PrimaryState};
use crate::core::replica::repair::{BlockRepair, NextSource};
use crate::core::replica::{MemberState, base_forward};
use crate::core::work::{AppliedOp, DiskWork, PeerWork, WriteId};
use crate::store::RepairOutcome;

/// The first and the longest pause between repair attempts.
const RETRY_MIN_MS: u64 = 500;
const RETRY_MAX_MS: u64 = 60_000;
/// Most repair requests that a primary queues per chunk. A member repeats a request that did not fit.
const REQUESTS_MAX: usize = 64;

impl Core {
    /// Schedules another attempt. Backs off while attempts make no progress and no write waits.
    fn retry_repair_later(&mut self, now: Micros, chunk: ChunkId) {
        let replica = self.replicas.get(&chunk);
        let primary = replica.as_ref().and_then(|replica| replica.primary.as_ref());
        let waits = primary
            .is_some_and(|primary| primary.in_flight.values().any(|write| write.local == Local::Damaged));
        let tries = self.damage.count_attempt(chunk).min(16);
        let longest = if waits { RETRY_MIN_MS } else { RETRY_MAX_MS };
        self.schedule_repair(now, chunk, RETRY_MIN_MS.saturating_mul(1 << tries).min(longest));
    }

    /// Handles the repair timer: starts the repair of a chunk's corrupt blocks, or requests it from the primary.
    pub(crate) fn repair_due(&mut self, now: Micros, chunk: ChunkId) {
        self.damage.timer_due(chunk);
        let Some(replica) = self.replicas.get(&chunk) else { return self.damage.remove(chunk) };
        match replica.state {
            MemberState::Active | MemberState::Reconfirming => {}
            // The replica is being compared and backfilled in full, or is about to be deleted.
            MemberState::Learner | MemberState::Removed | MemberState::Failed => {
                return self.damage.remove(chunk);
            }
            MemberState::Unconfirmed | MemberState::Fenced => return self.retry_repair_later(now, chunk),
        }
        let Some(me) = self.node.me().filter(|_| self.damage.is_damaged(chunk)) else { return };
        match replica.members.first() {
            // The master replaces the whole replica. A new leader needs the report again.
            _ if replica.is_coded => {
                let first = self.damage.runs(chunk, true).first().map(|run| run.offset / BLOCK_SIZE);
                self.report_corrupt(chunk, first.as_slice());
            }
            Some(first) if first.server != me.server => {
                let mut ranges = self.damage.runs(chunk, true);
                ranges.truncate(MEND_RANGES_MAX);
                let request = AskMend { chunk, version: replica.version, member: me, ranges };
                self.work.emit(Effect::RequestRepair { to: *first, request });
            }
            _ => self.start_repair(now, chunk, true),
        }
        self.retry_repair_later(now, chunk);
    }

    /// Queues a secondary's request for the repair of its corrupt blocks.
    pub(crate) fn repair_requested(&mut self, now: Micros, request: &AskMend) {
        let Some(me) = self.node.me().filter(|_| !self.node.is_stopped()) else { return };
        let chunk_size = self.node.chunk_size();
        let Some(replica) = self.replicas.get_mut(&request.chunk) else { return };
        let fits = replica.version == request.version
            && replica.takes_part()
            && replica.is_primary(me.server)
            && replica.members.contains(&request.member);
        if !fits || request.member == me {
            return;
        }
        let seq = replica.applied.highest();
        let primary = replica.primary.get_or_insert_with(|| Box::new(PrimaryState::starting_at(seq)));
        for range in request.ranges.iter().filter(|range| is_valid_block_range(**range, chunk_size)) {
            if primary.repair_requests.len() < REQUESTS_MAX
                && !primary.repair_requests.contains(&(request.member, *range))
            {
                primary.repair_requests.push((request.member, *range));
            }
        }
        self.start_repair(now, request.chunk, false);
    }

    /// Starts the chunk's next repair whose blocks are unlocked. The primary's blocks come first, because secondaries
    /// are repaired from them.
    pub(crate) fn start_repair(&mut self, now: Micros, chunk: ChunkId, is_retry: bool) {
        let runs = self.damage.runs(chunk, is_retry);
        let Some(me) = self.node.me() else { return };
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let has_requests =
            replica.primary.as_ref().is_some_and(|primary| !primary.repair_requests.is_empty());
        if (runs.is_empty() && !has_requests) || !replica.is_primary(me.server) || !replica.takes_part() {
            return;
        }
        let others: Vec<Member> = replica.members.iter().copied().filter(|member| *member != me).collect();
        let seq = replica.applied.highest();
        let primary = replica.primary.get_or_insert_with(|| Box::new(PrimaryState::starting_at(seq)));
        if primary.repair.is_some() {
            return;
        }
        let own = runs.iter().find_map(|run| primary.free_part(*run, None));
        let next = match (own, others.first()) {
            (Some(range), Some(&from)) => Some(BlockRepair::of_primary(range, primary.last, from)),
            (Some(range), None) => {
                self.mark_unrecoverable(chunk, range);
                return self.after_repair(now, chunk, range);
            }
            (None, _) => {
                let found = primary.repair_requests.iter().enumerate().find_map(|(at, (member, range))| {
                    primary.free_part(*range, Some(member.server)).map(|range| (at, range))
                });
                found.map(|(at, range)| {
                    BlockRepair::of_secondary(range, primary.last, primary.repair_requests.remove(at).0)
                })
            }
        };
        let Some(repair) = next else { return };
        let (range, own) = (repair.range(), repair.source().is_some());
        primary.repair = Some(repair);
        if own {
            return self.fetch(chunk);
        }
        let work = DiskWork::RepairRead { chunk, version: replica.version };
        self.work.disk(replica.disk, work, DiskOp::ReadRepairData { chunk, range });
    }

    fn repair_of(&mut self, chunk: ChunkId, version: ChunkVersion) -> Option<&mut BlockRepair> {
        let replica = self.replicas.get_mut(&chunk).filter(|replica| replica.version == version)?;
        replica.primary.as_mut()?.repair.as_mut()
    }

    /// Requests the blocks from the current source.
    fn fetch(&mut self, chunk: ChunkId) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let repair = replica.primary.as_ref().and_then(|primary| primary.repair.as_ref());
        let Some((source, range)) = repair.and_then(|repair| Some((repair.source()?, repair.range()))) else {
            return;
        };
        let meta =
            ForwardMeta { kind: ForwardKind::Fetch, ranges: vec![range], ..base_forward(&replica, None) };
        let work = PeerWork::Fetch { chunk, version: replica.version };
        self.work.forward(source, work, meta, Bytes::new());
    }

    /// Handles the source's reply, or its timeout.
    pub(crate) fn fetched(&mut self, now: Micros, chunk: ChunkId, version: ChunkVersion, reply: PeerReply) {
        let Some(repair) = self.repair_of(chunk, version).filter(|repair| repair.source().is_some()) else {
            return;
        };
        let range = repair.range();
        match reply {
            PeerReply::RepairData { entries, data } if entries.len() == (range.len / BLOCK_SIZE) as usize => {
                let insist = repair.insists();
                let op = DiskOp::Repair { chunk, offset: range.offset, entries, data, insist };
                let Some(replica) = self.replicas.get_mut(&chunk) else { return };
                replica.disk_ops += 1;
                self.work.disk(replica.disk, DiskWork::RepairPrimary { chunk, version, range }, op);
            }
            _ => {
                repair.record_attempt(None);
                self.next_source(now, chunk);
            }
        }
    }

    /// Handles the local disk's result of applying a source's blocks.
    pub(crate) fn primary_repaired(
        &mut self,
        now: Micros,
        (chunk, version, range): (ChunkId, ChunkVersion, Range),
        done: &DiskDone,
    ) {
        let differs = self.record_repair_result(chunk, range, done);
        if let Some(repair) = self.repair_of(chunk, version) {
            repair.record_attempt(differs);
            self.next_source(now, chunk);
        }
    }

    /// Records the disk's result for a repair. Returns whether the repair data differed from the expected checksums, or
    /// `None` if the operation failed.
    pub(super) fn record_repair_result(
        &mut self,
        chunk: ChunkId,
        range: Range,
        done: &DiskDone,
    ) -> Option<bool> {
        match done {
            DiskDone::Repaired(RepairOutcome { repaired, bad, differ }) => {
                let left = bad.iter().chain(differ).copied().collect();
                self.damage.record_repaired(chunk, range, *repaired, &left);
                if *repaired > 0 {
                    self.outdate_recheck(chunk);
                }
                Some(!differ.is_empty())
            }
            DiskDone::Failed(fault @ (DiskFault::Io | DiskFault::Missing)) => {
                self.fail_replica(chunk, *fault);
                None
            }
            _ => None,
        }
    }

    /// Fetches the blocks that are still corrupt from the next member. After the last member, ends the repair.
    fn next_source(&mut self, now: Micros, chunk: ChunkId) {
        let Some(me) = self.node.me() else { return };
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let others: Vec<Member> = replica.members.iter().copied().filter(|member| *member != me).collect();
        let Some(repair) = replica.primary.as_mut().and_then(|primary| primary.repair.as_mut()) else {
            return;
        };
        let range = repair.range();
        let is_repaired = self.damage.find_among(chunk, repair.blocks()).is_none();
        match repair.next_source(&others, is_repaired) {
            None => return,
            Some(NextSource::Fetch) => return self.fetch(chunk),
            Some(NextSource::Repaired) => {}
            Some(NextSource::Postponed) => self.damage.postpone(chunk, range),
            Some(NextSource::Unrecoverable) => self.mark_unrecoverable(chunk, range),
        }
        self.end_repair(now, chunk);
    }

    fn mark_unrecoverable(&mut self, chunk: ChunkId, range: Range) {
        let new_blocks = self.damage.mark_unrecoverable(chunk, range);
        if new_blocks > 0 {
            log::error!(
                chunk:%, blocks = new_blocks, block = range.offset / BLOCK_SIZE;
                "unrecoverable blocks: no replica has an intact copy; see `dfs damaged`"
            );
        }
    }

    /// Sends a secondary the repair data that the local disk has read.
    pub(crate) fn repair_data_read(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        version: ChunkVersion,
        done: DiskDone,
    ) {
        let Some(repair) = self.repair_of(chunk, version) else { return };
        let (range, Some((member, seq))) = (repair.range(), repair.secondary()) else { return };
        let DiskDone::RepairData { entries, data } = done else { return self.end_repair(now, chunk) };
        self.damage_found(now, chunk, &damaged_of(range, &entries), seq);
        let Some(replica) = self.replicas.get(&chunk) else { return };
        // Unrecoverable blocks are sent all the same, so that the member stops waiting for them.
        if entries.iter().all(|entry| *entry == LOST) && self.damage.is_repairable(chunk, Some(range)) {
            return self.end_repair(now, chunk);
        }
        let kind = ForwardKind::Mend;
        let meta =
            ForwardMeta { kind, ranges: vec![range], crcs: entries, seq, ..base_forward(&replica, None) };
        self.work.forward(member, PeerWork::Repair { chunk, version }, meta, data);
    }

    /// Ends the repair of a secondary, whatever its reply. If the repair failed, the secondary requests another.
    pub(crate) fn repair_replied(&mut self, now: Micros, chunk: ChunkId, version: ChunkVersion) {
        if self.repair_of(chunk, version).is_some_and(|repair| repair.secondary().is_some()) {
            self.end_repair(now, chunk);
        }
    }

    fn end_repair(&mut self, now: Micros, chunk: ChunkId) {
        if let Some(repair) = self.replicas.primary(chunk).and_then(|primary| primary.repair.take()) {
            self.after_repair(now, chunk, repair.range());
        }
    }

    /// Retries or fails the writes that hit the corrupt blocks, then resumes the waiting requests.
    fn after_repair(&mut self, now: Micros, chunk: ChunkId, range: Range) {
        let blocks = Blocks::of(&[range]);
        let writes = self.replicas.primary(chunk).into_iter().flat_map(|primary| &primary.in_flight);
        let met = writes.filter(|(_, write)| write.local == Local::Damaged && write.blocks.overlaps(&blocks));
        let waiting: Vec<Seq> = met.map(|(seq, _)| *seq).collect();
        for seq in waiting {
            self.retry_write(now, chunk, seq);
        }
        self.retry_repair_later(now, chunk);
        self.advance(now, chunk);
    }

    fn retry_write(&mut self, now: Micros, chunk: ChunkId, seq: Seq) {
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let (disk, version, create) = (replica.disk, replica.version, replica.due_header());
        let primary = replica.primary.as_mut();
        let Some(write) = primary.and_then(|primary| primary.in_flight.get_mut(&seq)) else { return };
        match self.damage.find_among(chunk, &write.blocks) {
            Some((block, true)) => {
                write.local = Local::Refused(DiskFault::Corrupt { block });
                return self.complete_write(now, chunk, seq);
            }
            Some((_, false)) => return,
            None => write.local = Local::Running,
        }
        let op = disk_op(create, write.meta.clone(), write.payload.clone());
        let applied = AppliedOp::of(&write.meta);
        let work = DiskWork::PrimaryWrite { id: WriteId { chunk, version, seq }, op: applied };
        replica.disk_ops += 1;
        self.work.disk(disk, work, op);
    }
}

impl PrimaryState {
    /// Returns the range if it can be repaired now, or else its first block that can. `of` is the secondary to repair,
    /// or `None` for the primary. No backfill may lock the blocks, and all their writes in flight must be waiting for
    /// this repair.
    fn free_part(&self, range: Range, of: Option<ServerNum>) -> Option<Range> {
        let blocks = (range.offset..range.end()).step_by(BLOCK_SIZE as usize);
        let parts = blocks.map(|offset| Range { offset, len: BLOCK_SIZE });
        std::iter::once(range).chain(parts).find(|part| self.may_repair(&Blocks::of(&[*part]), of))
    }

    fn may_repair(&self, blocks: &Blocks, of: Option<ServerNum>) -> bool {
        let copied = self.backfills.iter().any(|backfill| backfill.locks(blocks));
        let mut met = self.in_flight.values().filter(|write| write.blocks.overlaps(blocks));
        let was_refused = |ack: &Ack| Some(ack.member.server) == of && ack.refused() == Some(Status::Corrupt);
        !copied
            && met.all(|write| match of {
                None => write.local == Local::Damaged,
                Some(_) => write.acks.iter().any(was_refused),
            })
    }
}

/// Returns whether the range consists of whole blocks of a chunk and fits in one message.
pub(super) fn is_valid_block_range(range: Range, chunk_size: u32) -> bool {
    let aligned = range.offset.is_multiple_of(BLOCK_SIZE) && range.len.is_multiple_of(BLOCK_SIZE);
    aligned && range.len > 0 && range.len <= IO_MAX && range.end() <= chunk_size
}

/// Returns the blocks that were corrupt at the member that read `entries`.
pub(super) fn damaged_of(range: Range, entries: &[u32]) -> Vec<u32> {
    let blocks = (range.offset / BLOCK_SIZE..).zip(entries);
    blocks.filter(|(_, entry)| **entry == LOST).map(|(block, _)| block).collect()
}
