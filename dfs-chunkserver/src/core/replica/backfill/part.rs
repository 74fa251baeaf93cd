//! The state machine of one part of a backfill: its block lock, and the blocks that the learner lacks.

use dfs_proto::checksum::HOLE;
use dfs_proto::chunk::{CompareReply, RANGES_MAX, Range};
use dfs_proto::contents::BlockHash;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX};

use crate::core::io::{BlockRun, DiskOp};
use crate::core::replica::blocks::Blocks;

/// The learner pulls if it lacks at least this fraction of a part, and more than one block.
const PULL_SHARE: u32 = 8;

#[derive(Debug)]
pub(crate) struct Part {
    range: Range,
    step: PartStep,
    locked: Option<Blocks>,
    /// The primary's table when it was compared.
    entries: Vec<u32>,
    /// For each block, whether the learner lacks it.
    missing: Vec<bool>,
    /// The learner's hashes, while the primary computes its own.
    hashes: Vec<BlockHash>,
    /// Outstanding messages.
    waits: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PartStep {
    /// Waits for its blocks.
    Locking,
    /// The primary reads its checksum table.
    ReadingTable,
    /// The learner compares.
    Comparing,
    /// The primary hashes its blocks.
    Hashing,
    /// The learner fetches from members.
    Pulling,
    /// Waits for a piece's blocks.
    LockingPiece(Range),
    Reading(Range),
    Sending(Range),
}

impl Part {
    pub(super) fn new(range: Range) -> Part {
        let (entries, missing, hashes) = Default::default();
        Part { range, step: PartStep::Locking, locked: None, entries, missing, hashes, waits: 0 }
    }

    pub(crate) fn range(&self) -> Range {
        self.range
    }

    pub(crate) fn step(&self) -> PartStep {
        self.step
    }

    /// Takes a block lock. Returns the disk read that needed it, or `None` if the part was not waiting for a lock.
    pub(crate) fn take_lock(&mut self, chunk: ChunkId, blocks: Blocks) -> Option<DiskOp> {
        let op = match self.step {
            PartStep::Locking => {
                self.step = PartStep::ReadingTable;
                DiskOp::Table { chunk, range: self.range }
            }
            PartStep::LockingPiece(piece) => {
                self.step = PartStep::Reading(piece);
                DiskOp::ReadBlocks { chunk, range: piece }
            }
            _ => return None,
        };
        self.locked = Some(blocks);
        Some(op)
    }

    /// Records the primary's checksums, which the learner compares next.
    pub(crate) fn start_comparing(&mut self, entries: &[u32]) {
        self.entries = entries.to_vec();
        self.step = PartStep::Comparing;
    }

    /// Records which blocks the learner lacks, and releases the lock.
    pub(crate) fn record_compared(&mut self, reply: &[u8]) {
        (self.missing, self.hashes) = match CompareReply::from_bytes(reply, self.entries.len()) {
            Some(CompareReply { missing, hashes }) => (missing, hashes),
            None => (self.entries.iter().map(|entry| *entry != HOLE).collect(), Vec::new()),
        };
        self.locked = None;
    }

    /// Returns the read that hashes the primary's blocks, if the learner has sent hashes.
    ///
    /// It needs no lock. The learner applies every write that the read can see, so blocks with equal hashes end up equal.
    pub(crate) fn start_hashing(&mut self, chunk: ChunkId) -> Option<DiskOp> {
        if self.hashes.is_empty() {
            return None;
        }
        self.step = PartStep::Hashing;
        Some(DiskOp::Hash { chunk, range: self.range, past_cache: false })
    }

    /// Records that the learner has the blocks whose hashes equal the primary's.
    pub(crate) fn record_hashes(&mut self, own: &[BlockHash]) {
        for ((missing, theirs), own) in self.missing.iter_mut().zip(std::mem::take(&mut self.hashes)).zip(own)
        {
            *missing &= !(own.is_data() && theirs == *own);
        }
    }

    /// Starts a pull if enough is missing. Returns the ranges to pull, and their checksums.
    pub(crate) fn start_pull(&mut self) -> Option<(Vec<Range>, Vec<u32>)> {
        let ranges = self.missing_ranges();
        let lacks: u32 = ranges.iter().map(|range| range.len).sum();
        if lacks <= BLOCK_SIZE || lacks < self.range.len / PULL_SHARE {
            return None;
        }
        self.step = PartStep::Pulling;
        let blocks = self.blocks_in(&ranges);
        let entries = blocks.iter().filter_map(|block| self.entries.get(*block).copied()).collect();
        Some((ranges, entries))
    }

    /// Records which blocks the learner still lacks after its pull.
    pub(crate) fn record_pulled(&mut self, bits: &[u8]) {
        let blocks = self.blocks_in(&self.missing_ranges());
        self.take_bits(&blocks, bits);
    }

    /// Starts the next piece that the primary must send, and returns the range to lock. Returns `None` if nothing is
    /// missing.
    pub(crate) fn next_piece(&mut self) -> Option<Range> {
        let mut offsets = (self.range.offset..self.range.end()).step_by(BLOCK_SIZE as usize);
        let offset = offsets.find(|offset| self.is_missing(*offset))?;
        let piece = Range { offset, len: IO_MAX.min(self.range.end().saturating_sub(offset)) };
        self.step = PartStep::LockingPiece(piece);
        Some(piece)
    }

    /// Returns the blocks of `runs` that the learner lacks, and expects one reply for each returned run.
    pub(crate) fn start_sending(&mut self, piece: Range, runs: &[BlockRun]) -> Vec<BlockRun> {
        let lacks = |offset: u32| self.is_missing(offset);
        let runs: Vec<BlockRun> = runs.iter().flat_map(|run| parts_of(run, lacks)).collect();
        self.step = PartStep::Sending(piece);
        self.waits = u32::try_from(runs.len()).unwrap_or(u32::MAX);
        runs
    }

    /// Counts an acknowledged run. Returns whether it was the last of its piece.
    pub(crate) fn record_ack(&mut self) -> bool {
        self.waits = self.waits.saturating_sub(1);
        self.waits == 0
    }

    /// Marks a piece as copied, and releases the lock.
    pub(crate) fn finish_piece(&mut self, piece: Range) {
        self.locked = None;
        for block in self.blocks_in(&[piece]) {
            self.missing[block] = false;
        }
    }

    pub(super) fn locks(&self, blocks: &Blocks) -> bool {
        self.locked.as_ref().is_some_and(|locked| locked.overlaps(blocks))
    }

    fn block_at(&self, offset: u32) -> usize {
        (offset.saturating_sub(self.range.offset) / BLOCK_SIZE) as usize
    }

    fn is_missing(&self, offset: u32) -> bool {
        self.missing.get(self.block_at(offset)).copied().unwrap_or(true)
    }

    /// Applies the learner's bitmap, which has one bit per entry of `blocks`. Blocks beyond its end count as missing.
    fn take_bits(&mut self, blocks: &[usize], bits: &[u8]) {
        for (at, block) in blocks.iter().enumerate() {
            if let Some(missing) = self.missing.get_mut(*block) {
                *missing = bits.get(at / 8).is_none_or(|byte| byte >> (at % 8) & 1 == 1);
            }
        }
    }

    /// Returns the missing ranges, as many as fit in one message.
    fn missing_ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = Vec::new();
        for offset in (self.range.offset..self.range.end()).step_by(BLOCK_SIZE as usize) {
            if !self.is_missing(offset) {
                continue;
            }
            let full = ranges.len() == RANGES_MAX;
            match ranges.last_mut() {
                Some(last) if last.end() == offset => last.len += BLOCK_SIZE,
                _ if full => break,
                _ => ranges.push(Range { offset, len: BLOCK_SIZE }),
            }
        }
        ranges
    }

    /// Returns the blocks of `ranges` as indices into the part.
    fn blocks_in(&self, ranges: &[Range]) -> Vec<usize> {
        let offsets =
            ranges.iter().flat_map(|range| (range.offset..range.end()).step_by(BLOCK_SIZE as usize));
        offsets.map(|offset| self.block_at(offset)).collect()
    }
}

/// Returns the sub-runs whose blocks the learner lacks.
fn parts_of(run: &BlockRun, differs: impl Fn(u32) -> bool) -> Vec<BlockRun> {
    let offsets: Vec<u32> = (run.range.offset..run.range.end()).step_by(BLOCK_SIZE as usize).collect();
    let mut parts = Vec::new();
    let mut at = 0;
    for part in offsets.chunk_by(|left, right| differs(*left) == differs(*right)) {
        let (from, to) = (at, at + part.len());
        at = to;
        let (Some(&offset), Some(crcs)) = (part.first(), run.crcs.get(from..to)) else { continue };
        if differs(offset) {
            let block = BLOCK_SIZE as usize;
            let len = u32::try_from(part.len()).unwrap_or(u32::MAX).saturating_mul(BLOCK_SIZE);
            let data = run.data.slice(from * block..to * block);
            parts.push(BlockRun { range: Range { offset, len }, crcs: crcs.to_vec(), data });
        }
    }
    parts
}
