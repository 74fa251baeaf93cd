//! The table of corrupt blocks that await repair.
//!
//! It is bounded and in memory. The next read or scrub finds a block again that did not fit or that a restart dropped.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::chunk::Range;
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq};
use dfs_proto::units::{BLOCK_SIZE, IO_MAX};

use crate::core::replica::blocks::Blocks;

/// Most blocks in the table: 16 MiB of corrupt data. A disk with more should be replaced instead of repaired.
const BLOCKS_MAX: usize = 4096;
/// A block that is corrupt again after this many repairs is on a part of the disk that does not keep its data.
const REPAIRS_MAX: u8 = 8;

#[derive(Debug, Default)]
pub(crate) struct Damage {
    chunks: BTreeMap<ChunkId, ChunkDamage>,
    /// Blocks in the table.
    blocks: usize,
    counts: DamageCounts,
    /// Recently repaired blocks, with the number of repairs. A read that overlapped a repair may report one again.
    repaired: BTreeMap<(ChunkId, u32), u8>,
}

/// Block counts since this process started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DamageCounts {
    /// Blocks found corrupt.
    pub(crate) found: u64,
    /// Blocks repaired from another member.
    pub(crate) repaired: u64,
}

#[derive(Debug, Default)]
struct ChunkDamage {
    corrupt: BTreeMap<u32, CorruptBlock>,
    /// Repair attempts since the last progress.
    tries: u32,
    /// A repair timer is set.
    waits: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct CorruptBlock {
    /// The last write that may have changed the block before it was found corrupt, or that the corruption has failed
    /// since.
    since: (ChunkVersion, Seq),
    /// No member has an intact copy.
    unrecoverable: bool,
    /// The primary has told this secondary that no intact copy exists. Only the primary reports such blocks.
    is_lost_at_primary: bool,
    /// A member did not reply, so the next attempt waits for the timer.
    is_postponed: bool,
    /// It was repaired recently, so it counts as found only if it needs another repair.
    is_repeat: bool,
}

impl Damage {
    pub(crate) fn counts(&self) -> DamageCounts {
        self.counts
    }

    /// Records corrupt blocks, and returns those that are new.
    pub(crate) fn add(&mut self, chunk: ChunkId, blocks: &[u32], since: (ChunkVersion, Seq)) -> Vec<u32> {
        let mut fresh = Vec::new();
        for &block in blocks {
            let entry = self.chunks.entry(chunk).or_default();
            if let Some(state) = entry.corrupt.get_mut(&block) {
                state.since = state.since.max(since);
            } else if self.blocks < BLOCKS_MAX {
                let is_repeat = self.repaired.contains_key(&(chunk, block));
                entry.corrupt.insert(block, CorruptBlock { since, is_repeat, ..CorruptBlock::default() });
                self.counts.found += u64::from(!is_repeat);
                entry.tries = 0;
                self.blocks += 1;
                fresh.push(block);
            }
        }
        self.drop_healed(chunk);
        fresh
    }

    /// Records the start of a write to these blocks.
    pub(crate) fn written(&mut self, chunk: ChunkId, blocks: &Blocks, at: (ChunkVersion, Seq)) {
        let Some(entry) = self.chunks.get_mut(&chunk) else { return };
        for (_, state) in entry.corrupt.iter_mut().filter(|(block, _)| blocks.contains(**block)) {
            state.since = state.since.max(at);
        }
    }

    /// Returns whether a write after `seq`, in the same version, may have changed a corrupt block of the range.
    pub(crate) fn is_older(&self, chunk: ChunkId, range: Range, version: ChunkVersion, seq: Seq) -> bool {
        let Some(entry) = self.chunks.get(&chunk) else { return false };
        let mut corrupt = entry.corrupt.range(blocks_of(range));
        corrupt.any(|(_, state)| state.since.0 == version && state.since.1 > seq)
    }

    /// Records that `count` blocks of the range were repaired. Only those in `left` are still corrupt.
    pub(crate) fn record_repaired(&mut self, chunk: ChunkId, range: Range, count: u32, left: &BTreeSet<u32>) {
        self.counts.repaired += u64::from(count);
        let Some(entry) = self.chunks.get_mut(&chunk) else { return };
        if self.repaired.len() >= BLOCKS_MAX {
            self.repaired.clear();
        }
        let (mut gone, mut repeats) = (0_usize, 0_u64);
        for (block, state) in entry.corrupt.extract_if(blocks_of(range), |block, _| !left.contains(block)) {
            let repairs = self.repaired.entry((chunk, block)).or_default();
            *repairs = repairs.saturating_add(u8::from(count > 0));
            gone += 1;
            repeats += u64::from(state.is_repeat);
        }
        self.counts.found += u64::from(count).saturating_sub(gone as u64 - repeats).min(repeats);
        if gone > 0 {
            entry.tries = 0;
            self.blocks -= gone;
        }
        self.drop_healed(chunk);
    }

    /// Returns whether one of the blocks has been repaired so often that another repair is pointless.
    pub(crate) fn is_worn_out(&self, chunk: ChunkId, blocks: &[u32]) -> bool {
        let repairs = |block: &u32| self.repaired.get(&(chunk, *block));
        blocks.iter().filter_map(repairs).any(|repairs| *repairs >= REPAIRS_MAX)
    }

    fn drop_healed(&mut self, chunk: ChunkId) {
        if self.chunks.get(&chunk).is_some_and(|entry| entry.corrupt.is_empty()) {
            self.chunks.remove(&chunk);
        }
    }

    /// Marks the remaining corrupt blocks of the range as unrecoverable. Returns how many were not marked before.
    pub(crate) fn mark_unrecoverable(&mut self, chunk: ChunkId, range: Range) -> usize {
        let Some(entry) = self.chunks.get_mut(&chunk) else { return 0 };
        let mut new_blocks = 0;
        for (_, state) in entry.corrupt.range_mut(blocks_of(range)) {
            self.counts.found += u64::from(std::mem::take(&mut state.is_repeat));
            new_blocks += usize::from(!std::mem::replace(&mut state.unrecoverable, true));
        }
        new_blocks
    }

    /// Records that the primary has found no intact copy of these blocks.
    pub(crate) fn lost_at_primary(&mut self, chunk: ChunkId, range: Range) {
        let corrupt = self.chunks.get_mut(&chunk).map(|entry| entry.corrupt.range_mut(blocks_of(range)));
        corrupt.into_iter().flatten().for_each(|(_, state)| state.is_lost_at_primary = true);
    }

    /// Returns whether the replica has corrupt blocks in the range that another member may still repair.
    pub(crate) fn is_repairable(&self, chunk: ChunkId, range: Option<Range>) -> bool {
        let blocks = range.map_or(0..u32::MAX, blocks_of);
        let mut corrupt =
            self.chunks.get(&chunk).into_iter().flat_map(|entry| entry.corrupt.range(blocks.clone()));
        corrupt.any(|(_, state)| !state.unrecoverable && !state.is_lost_at_primary)
    }

    /// Postpones the repair of blocks that an unresponsive member may have.
    pub(crate) fn postpone(&mut self, chunk: ChunkId, range: Range) {
        let corrupt = self.chunks.get_mut(&chunk).map(|entry| entry.corrupt.range_mut(blocks_of(range)));
        corrupt.into_iter().flatten().for_each(|(_, state)| state.is_postponed = true);
    }

    /// Removes a chunk's entries, when they no longer describe a replica in use.
    pub(crate) fn remove(&mut self, chunk: ChunkId) {
        self.repaired.extract_if((chunk, 0)..=(chunk, u32::MAX), |_, _| true).for_each(drop);
        if let Some(entry) = self.chunks.remove(&chunk) {
            self.blocks -= entry.corrupt.len();
        }
    }

    pub(crate) fn is_damaged(&self, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// Returns the number of corrupt blocks of a chunk.
    pub(crate) fn count(&self, chunk: ChunkId) -> u32 {
        let entry = self.chunks.get(&chunk).map_or(0, |entry| entry.corrupt.len());
        u32::try_from(entry).unwrap_or(u32::MAX)
    }

    /// Returns the number of corrupt blocks, and how many of them are unrecoverable.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let corrupt = self.chunks.values().flat_map(|entry| entry.corrupt.values());
        (self.blocks as u64, corrupt.filter(|state| state.unrecoverable).count() as u64)
    }

    /// Returns the first `most` unrecoverable blocks.
    pub(crate) fn unrecoverable(&self, most: usize) -> Vec<(ChunkId, u32)> {
        self.first_where(most, |state| state.unrecoverable)
    }

    /// Returns the first `most` corrupt blocks, to be saved for the next process.
    pub(crate) fn first(&self, most: usize) -> Vec<(ChunkId, u32)> {
        self.first_where(most, |_| true)
    }

    fn first_where(&self, most: usize, is_wanted: fn(&CorruptBlock) -> bool) -> Vec<(ChunkId, u32)> {
        let all = self.chunks.iter().flat_map(|(&chunk, entry)| {
            entry.corrupt.iter().filter(|(_, state)| is_wanted(state)).map(move |(&block, _)| (chunk, block))
        });
        all.take(most).collect()
    }

    /// Returns the corrupt blocks as contiguous ranges that each fit in one message. Includes unrecoverable and
    /// postponed blocks only if `is_retry` is set.
    pub(crate) fn runs(&self, chunk: ChunkId, is_retry: bool) -> Vec<Range> {
        let mut runs: Vec<Range> = Vec::new();
        let Some(entry) = self.chunks.get(&chunk) else { return runs };
        for (&block, _) in
            entry.corrupt.iter().filter(|(_, state)| is_retry || !(state.unrecoverable || state.is_postponed))
        {
            let offset = block.saturating_mul(BLOCK_SIZE);
            match runs.last_mut() {
                Some(last) if last.end() == offset && last.len < IO_MAX => last.len += BLOCK_SIZE,
                _ => runs.push(Range { offset, len: BLOCK_SIZE }),
            }
        }
        runs
    }

    /// Returns a corrupt block among `blocks`, and whether it is unrecoverable. Prefers an unrecoverable one.
    pub(crate) fn find_among(&self, chunk: ChunkId, blocks: &Blocks) -> Option<(u32, bool)> {
        let corrupt = self.chunks.get(&chunk)?.corrupt.iter().filter(|(block, _)| blocks.contains(**block));
        let mut found: Vec<(u32, bool)> =
            corrupt.map(|(&block, state)| (block, state.unrecoverable)).collect();
        found.sort_unstable_by_key(|(_, unrecoverable)| !unrecoverable);
        found.first().copied()
    }

    /// Returns whether the chunk has corrupt blocks and no repair timer. If so, the caller must set one.
    pub(crate) fn wants_timer(&mut self, chunk: ChunkId) -> bool {
        self.chunks.get_mut(&chunk).is_some_and(|entry| !std::mem::replace(&mut entry.waits, true))
    }

    /// Records that the chunk's repair timer has fired.
    pub(crate) fn timer_due(&mut self, chunk: ChunkId) {
        if let Some(entry) = self.chunks.get_mut(&chunk) {
            entry.waits = false;
        }
    }

    /// Counts a repair attempt, and returns the number of earlier ones.
    pub(crate) fn count_attempt(&mut self, chunk: ChunkId) -> u32 {
        let Some(entry) = self.chunks.get_mut(&chunk) else { return 0 };
        entry.tries = entry.tries.saturating_add(1);
        entry.tries - 1
    }
}

fn blocks_of(range: Range) -> std::ops::Range<u32> {
    range.offset / BLOCK_SIZE..range.end().div_ceil(BLOCK_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: ChunkId = ChunkId(1);
    const V: ChunkVersion = ChunkVersion(2);

    fn blocks(from: u32, count: u32) -> Range {
        Range { offset: from * BLOCK_SIZE, len: count * BLOCK_SIZE }
    }

    #[test]
    fn runs_are_contiguous_and_fit_in_one_message() {
        let mut damage = Damage::default();
        let many: Vec<u32> = (10..10 + IO_MAX / BLOCK_SIZE + 1).chain([3]).collect();
        assert_eq!(damage.add(CHUNK, &many, (V, Seq(1))).len(), many.len());
        let full = IO_MAX / BLOCK_SIZE;
        assert_eq!(damage.runs(CHUNK, false), [blocks(3, 1), blocks(10, full), blocks(10 + full, 1)]);
        assert!(damage.add(CHUNK, &[3], (V, Seq(1))).is_empty(), "known");
        damage.record_repaired(CHUNK, blocks(10, full), full, &BTreeSet::from([11]));
        assert_eq!(damage.runs(CHUNK, false), [blocks(3, 1), blocks(11, 1), blocks(10 + full, 1)]);
        assert_eq!(damage.mark_unrecoverable(CHUNK, blocks(0, 12)), 2);
        assert_eq!(damage.mark_unrecoverable(CHUNK, blocks(0, 12)), 0);
        assert_eq!(damage.runs(CHUNK, false), [blocks(10 + full, 1)]);
        damage.postpone(CHUNK, blocks(10 + full, 1));
        assert_eq!((damage.runs(CHUNK, false).len(), damage.runs(CHUNK, true).len()), (0, 3));
        assert_eq!((damage.totals(), damage.unrecoverable(1)), ((3, 2), vec![(CHUNK, 3)]));
        damage.remove(CHUNK);
        assert_eq!((damage.totals(), damage.is_damaged(CHUNK)), ((0, 0), false));
    }

    #[test]
    fn repair_data_older_than_a_write_of_the_block_is_detected() {
        let mut damage = Damage::default();
        damage.add(CHUNK, &[4], (V, Seq(7)));
        assert!(
            damage.is_older(CHUNK, blocks(0, 9), V, Seq(6))
                && !damage.is_older(CHUNK, blocks(0, 9), V, Seq(7))
        );
        damage.written(CHUNK, &Blocks::of(&[blocks(4, 1)]), (V, Seq(9)));
        assert!(
            damage.is_older(CHUNK, blocks(4, 1), V, Seq(8))
                && !damage.is_older(CHUNK, blocks(5, 4), V, Seq(1))
        );
        assert!(
            !damage.is_older(CHUNK, blocks(4, 1), ChunkVersion(3), Seq(1)),
            "another version restarts the sequence numbers"
        );
    }

    #[test]
    fn block_is_worn_out_after_too_many_repairs() {
        let mut damage = Damage::default();
        for _ in 0..REPAIRS_MAX {
            for replaced in [0, 1] {
                assert!(!damage.is_worn_out(CHUNK, &[4]));
                damage.add(CHUNK, &[4], (V, Seq(1)));
                damage.record_repaired(CHUNK, blocks(4, 1), replaced, &BTreeSet::new());
            }
        }
        assert!(damage.is_worn_out(CHUNK, &[3, 4]) && !damage.is_worn_out(CHUNK, &[3]));
        damage.remove(CHUNK);
        assert!(!damage.is_worn_out(CHUNK, &[4]), "a new replica has new blocks");
    }

    #[test]
    fn table_is_bounded() {
        let mut damage = Damage::default();
        for chunk in 0..BLOCKS_MAX as u64 {
            assert_eq!(damage.add(ChunkId(chunk), &[0], (V, Seq(0))), [0]);
        }
        assert!(damage.add(ChunkId(u64::MAX), &[0], (V, Seq(0))).is_empty());
        assert!(!damage.is_damaged(ChunkId(u64::MAX)));
    }
}
