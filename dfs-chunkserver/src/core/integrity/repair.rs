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
use crate::core::io::{DiskDone, DiskFault, DiskOp, Effect, MendDone, PeerAnswer};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::primary_state::{Lead, Local};
use crate::core::replica::repair::{Mend, NextSource};
use crate::core::replica::{Standing, opening};
use crate::core::work::{AppliedOp, DiskWork, FlightId, PeerWork};

/// The first and the longest pause between repair attempts.
const AGAIN_MIN_MS: u64 = 500;
const AGAIN_MAX_MS: u64 = 60_000;
/// Most repair requests that a primary queues per chunk. A member repeats a request that did not fit.
const ASKS_MAX: usize = 64;

impl Core {
    /// Schedules another attempt. Backs off while attempts make no progress and no write waits.
    fn mend_again(&mut self, now: Micros, chunk: ChunkId) {
        let replica = self.replicas.get(&chunk);
        let lead = replica.as_ref().and_then(|replica| replica.lead.as_ref());
        let waits =
            lead.is_some_and(|lead| lead.flights.values().any(|flight| flight.local == Local::Damaged));
        let tries = self.damage.tried(chunk).min(16);
        let longest = if waits { AGAIN_MIN_MS } else { AGAIN_MAX_MS };
        self.mend_in(now, chunk, AGAIN_MIN_MS.saturating_mul(1 << tries).min(longest));
    }

    /// Handles the repair timer: starts the repair of a chunk's corrupt blocks, or requests it from the primary.
    pub(crate) fn mend(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        self.damage.timer_due(chunk);
        let Some(replica) = self.replicas.get(&chunk) else { return self.damage.forget(chunk) };
        match replica.standing {
            Standing::Active | Standing::Unsure => {}
            // The replica is being compared and backfilled in full, or is about to be deleted.
            Standing::Learner | Standing::Removed | Standing::Failed => return self.damage.forget(chunk),
            Standing::Unconfirmed | Standing::Fenced => return self.mend_again(now, chunk),
        }
        let Some(me) = self.node.me().filter(|_| self.damage.is_hurt(chunk)) else { return };
        match replica.members.first() {
            Some(first) if first.server != me.server => {
                let mut ranges = self.damage.runs(chunk, true);
                ranges.truncate(MEND_RANGES_MAX);
                let ask = AskMend { chunk, version: replica.version, member: me, ranges };
                out.push(Effect::AskMend { to: *first, ask });
                self.mend_again(now, chunk);
            }
            _ => {
                self.start_mending(now, chunk, true, out);
                self.mend_again(now, chunk);
            }
        }
    }

    /// Queues a secondary's request for the repair of its corrupt blocks.
    pub(crate) fn asked_to_mend(&mut self, now: Micros, ask: &AskMend, out: &mut Vec<Effect>) {
        let Some(me) = self.node.me().filter(|_| !self.node.is_stopped()) else { return };
        let chunk_size = self.node.chunk_size();
        let Some(replica) = self.replicas.get_mut(&ask.chunk) else { return };
        let fits = replica.version == ask.version
            && replica.takes_part()
            && replica.is_primary(me.server)
            && replica.members.contains(&ask.member);
        if !fits || ask.member == me {
            return;
        }
        let seq = replica.applied.highest();
        let lead = replica.lead.get_or_insert_with(|| Box::new(Lead::starting_at(seq)));
        for range in ask.ranges.iter().filter(|range| is_whole(**range, chunk_size)) {
            if lead.asks.len() < ASKS_MAX && !lead.asks.contains(&(ask.member, *range)) {
                lead.asks.push((ask.member, *range));
            }
        }
        self.start_mending(now, ask.chunk, false, out);
    }

    /// Starts the chunk's next repair whose blocks are unlocked. The primary's blocks come first, because secondaries
    /// are repaired from them.
    pub(crate) fn start_mending(&mut self, now: Micros, chunk: ChunkId, again: bool, out: &mut Vec<Effect>) {
        let runs = self.damage.runs(chunk, again);
        let Some(me) = self.node.me() else { return };
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let asked = replica.lead.as_ref().is_some_and(|lead| !lead.asks.is_empty());
        if (runs.is_empty() && !asked) || !replica.is_primary(me.server) || !replica.takes_part() {
            return;
        }
        let others: Vec<Member> = replica.members.iter().copied().filter(|member| *member != me).collect();
        let seq = replica.applied.highest();
        let lead = replica.lead.get_or_insert_with(|| Box::new(Lead::starting_at(seq)));
        if lead.mend.is_some() {
            return;
        }
        let own = runs.iter().find_map(|run| lead.free_part(*run, None));
        let next = match (own, others.first()) {
            (Some(range), Some(&from)) => Some(Mend::of_primary(range, lead.last, from)),
            (Some(range), None) => {
                self.nobody_has(chunk, range);
                return self.after_mending(now, chunk, range, out);
            }
            (None, _) => {
                let found = lead.asks.iter().enumerate().find_map(|(at, (member, range))| {
                    lead.free_part(*range, Some(member.server)).map(|range| (at, range))
                });
                found.map(|(at, range)| Mend::of_secondary(range, lead.last, lead.asks.remove(at).0))
            }
        };
        let Some(mend) = next else { return };
        let (range, own) = (mend.range(), mend.source().is_some());
        lead.mend = Some(mend);
        if own {
            return self.fetch(chunk, out);
        }
        let work = DiskWork::MendRead { chunk, version: replica.version };
        self.work.disk(replica.disk, work, DiskOp::Stock { chunk, range }, out);
    }

    fn mend_of(&mut self, chunk: ChunkId, version: ChunkVersion) -> Option<&mut Mend> {
        let replica = self.replicas.get_mut(&chunk).filter(|replica| replica.version == version)?;
        replica.lead.as_mut()?.mend.as_mut()
    }

    /// Requests the blocks from the current source.
    fn fetch(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(mend) = replica.lead.as_ref().and_then(|lead| lead.mend.as_ref()) else { return };
        let Some(source) = mend.source() else { return };
        let meta =
            ForwardMeta { kind: ForwardKind::Fetch, ranges: vec![mend.range()], ..opening(&replica, None) };
        let work = PeerWork::Fetch { chunk, version: replica.version };
        self.work.forward(source, work, meta, Bytes::new(), out);
    }

    /// Handles the source's reply, or its timeout.
    pub(crate) fn fetched(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        version: ChunkVersion,
        reply: PeerAnswer,
        out: &mut Vec<Effect>,
    ) {
        let Some(mend) = self.mend_of(chunk, version).filter(|mend| mend.source().is_some()) else { return };
        let range = mend.range();
        match reply {
            PeerAnswer::Stock { entries, data } if entries.len() == (range.len / BLOCK_SIZE) as usize => {
                let insist = mend.insists();
                let op = DiskOp::Mend { chunk, offset: range.offset, entries, data, insist };
                let Some(replica) = self.replicas.get_mut(&chunk) else { return };
                replica.disk_ops += 1;
                self.work.disk(replica.disk, DiskWork::MendOwn { chunk, version, range }, op, out);
            }
            _ => {
                mend.record_attempt(None);
                self.next_source(now, chunk, out);
            }
        }
    }

    /// Handles the local disk's result of applying a source's blocks.
    pub(crate) fn own_mended(
        &mut self,
        now: Micros,
        (chunk, version, range): (ChunkId, ChunkVersion, Range),
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        let differs = self.note_mended(chunk, range, done, out);
        if let Some(mend) = self.mend_of(chunk, version) {
            mend.record_attempt(differs);
            self.next_source(now, chunk, out);
        }
    }

    /// Records the disk's result for a repair. Returns whether the repair data differed from the expected checksums, or
    /// `None` if the operation failed.
    pub(super) fn note_mended(
        &mut self,
        chunk: ChunkId,
        range: Range,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        match done {
            DiskDone::Mended(MendDone { mended, bad, differ }) => {
                let left = bad.iter().chain(differ).copied().collect();
                self.damage.mended(chunk, range, *mended, &left);
                if *mended > 0 {
                    self.outdate_recheck(chunk);
                }
                Some(!differ.is_empty())
            }
            DiskDone::Failed(fault @ (DiskFault::Io | DiskFault::Missing)) => {
                self.fail_replica(chunk, *fault, out);
                None
            }
            _ => None,
        }
    }

    /// Fetches the blocks that are still corrupt from the next member. After the last member, ends the repair.
    fn next_source(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(me) = self.node.me() else { return };
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let others: Vec<Member> = replica.members.iter().copied().filter(|member| *member != me).collect();
        let Some(mend) = replica.lead.as_mut().and_then(|lead| lead.mend.as_mut()) else { return };
        let range = mend.range();
        let is_repaired = self.damage.among(chunk, mend.blocks()).is_none();
        match mend.next_source(&others, is_repaired) {
            None => return,
            Some(NextSource::Fetch) => return self.fetch(chunk, out),
            Some(NextSource::Repaired) => {}
            Some(NextSource::Postponed) => self.damage.put_off(chunk, range),
            Some(NextSource::Unrecoverable) => self.nobody_has(chunk, range),
        }
        self.end_mending(now, chunk, out);
    }

    fn nobody_has(&mut self, chunk: ChunkId, range: Range) {
        let news = self.damage.give_up(chunk, range);
        if news > 0 {
            log::error!(
                chunk:%, blocks = news, block = range.offset / BLOCK_SIZE;
                "unrecoverable blocks: no replica has an intact copy; see `dfs damaged`"
            );
        }
    }

    /// Sends a secondary the repair data that the local disk has read.
    pub(crate) fn read_to_mend(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        version: ChunkVersion,
        done: DiskDone,
        out: &mut Vec<Effect>,
    ) {
        let Some(mend) = self.mend_of(chunk, version) else { return };
        let (range, Some((member, seq))) = (mend.range(), mend.secondary()) else { return };
        let DiskDone::Stock { entries, data } = done else { return self.end_mending(now, chunk, out) };
        self.damage_found(now, chunk, &damaged_of(range, &entries), seq, out);
        let Some(replica) = self.replicas.get(&chunk) else { return };
        // Unrecoverable blocks are sent all the same, so that the member stops waiting for them.
        if entries.iter().all(|entry| *entry == LOST) && self.damage.is_repairable(chunk, Some(range)) {
            return self.end_mending(now, chunk, out);
        }
        let kind = ForwardKind::Mend;
        let meta = ForwardMeta { kind, ranges: vec![range], crcs: entries, seq, ..opening(&replica, None) };
        self.work.forward(member, PeerWork::Mend { chunk, version }, meta, data, out);
    }

    /// Ends the repair of a secondary, whatever its reply. If the repair failed, the secondary requests another.
    pub(crate) fn mend_answered(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        version: ChunkVersion,
        out: &mut Vec<Effect>,
    ) {
        if self.mend_of(chunk, version).is_some_and(|mend| mend.secondary().is_some()) {
            self.end_mending(now, chunk, out);
        }
    }

    fn end_mending(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        let lead = self.replicas.get_mut(&chunk).and_then(|replica| replica.lead.as_mut());
        if let Some(mend) = lead.and_then(|lead| lead.mend.take()) {
            self.after_mending(now, chunk, mend.range(), out);
        }
    }

    /// Retries or fails the writes that hit the corrupt blocks, then resumes the waiting requests.
    fn after_mending(&mut self, now: Micros, chunk: ChunkId, range: Range, out: &mut Vec<Effect>) {
        let blocks = Blocks::of(&[range]);
        let lead = self.replicas.get_mut(&chunk).and_then(|replica| replica.lead.as_mut());
        let waiting: Vec<Seq> = lead.map_or_else(Vec::new, |lead| {
            let met = lead
                .flights
                .iter()
                .filter(|(_, flight)| flight.local == Local::Damaged && flight.blocks.overlaps(&blocks));
            met.map(|(seq, _)| *seq).collect()
        });
        for seq in waiting {
            self.write_again(now, chunk, seq, out);
        }
        self.mend_again(now, chunk);
        self.advance(now, chunk, out);
    }

    fn write_again(&mut self, now: Micros, chunk: ChunkId, seq: Seq, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let (disk, version, create) = (replica.disk, replica.version, replica.due_header());
        let lead = replica.lead.as_mut();
        let Some(flight) = lead.and_then(|lead| lead.flights.get_mut(&seq)) else { return };
        match self.damage.among(chunk, &flight.blocks) {
            Some((block, true)) => {
                flight.local = Local::Refused(DiskFault::Corrupt { block });
                return self.settle(now, chunk, seq, out);
            }
            Some((_, false)) => return,
            None => flight.local = Local::Running,
        }
        let op = disk_op(create, flight.meta.clone(), flight.payload.clone());
        let applied = AppliedOp::of(&flight.meta);
        let work = DiskWork::Flight { id: FlightId { chunk, version, seq }, op: applied };
        replica.disk_ops += 1;
        self.work.disk(disk, work, op, out);
    }
}

impl Lead {
    /// Returns the range if it can be repaired now, or else its first block that can. `of` is the secondary to repair,
    /// or `None` for the primary. No backfill may lock the blocks, and all their writes in flight must be waiting for
    /// this repair.
    fn free_part(&self, range: Range, of: Option<ServerNum>) -> Option<Range> {
        let blocks = (range.offset..range.end()).step_by(BLOCK_SIZE as usize);
        let parts = blocks.map(|offset| Range { offset, len: BLOCK_SIZE });
        std::iter::once(range).chain(parts).find(|part| self.may_mend(&Blocks::of(&[*part]), of))
    }

    fn may_mend(&self, blocks: &Blocks, of: Option<ServerNum>) -> bool {
        let copied = self.fills.iter().any(|fill| fill.locks(blocks));
        let mut met = self.flights.values().filter(|flight| flight.blocks.overlaps(blocks));
        !copied
            && met.all(|flight| match of {
                None => flight.local == Local::Damaged,
                Some(server) => flight
                    .acks
                    .iter()
                    .any(|ack| ack.member.server == server && ack.refused() == Some(Status::Corrupt)),
            })
    }
}

/// Returns whether the range consists of whole blocks of a chunk and fits in one message.
pub(super) fn is_whole(range: Range, chunk_size: u32) -> bool {
    let aligned = range.offset.is_multiple_of(BLOCK_SIZE) && range.len.is_multiple_of(BLOCK_SIZE);
    aligned && range.len > 0 && range.len <= IO_MAX && range.end() <= chunk_size
}

/// Returns the blocks that were corrupt at the member that read `entries`.
pub(super) fn damaged_of(range: Range, entries: &[u32]) -> Vec<u32> {
    let blocks = (range.offset / BLOCK_SIZE..).zip(entries);
    blocks.filter(|(_, entry)| **entry == LOST).map(|(block, _)| block).collect()
}
