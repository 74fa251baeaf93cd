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
    chunks: BTreeMap<ChunkId, Hurt>,
    /// Blocks in the table.
    blocks: usize,
    counts: DamageCounts,
    /// Recently repaired blocks, with the number of repairs. A read that overlapped a repair may report one again.
    repaired: BTreeMap<(ChunkId, u32), u8>,
}

/// Block counts since this process started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DamageCounts {
    /// Blocks found corrupt.
    pub found: u64,
    /// Blocks repaired from another member.
    pub mended: u64,
}

#[derive(Debug, Default)]
struct Hurt {
    spots: BTreeMap<u32, Spot>,
    /// Repair attempts since the last progress.
    tries: u32,
    /// A repair timer is set.
    waits: bool,
}

#[derive(Clone, Copy, Debug)]
struct Spot {
    /// The last write that may have changed the block before it was found corrupt, or that the corruption has failed
    /// since.
    since: (ChunkVersion, Seq),
    /// No member has an intact copy.
    hopeless: bool,
    /// The primary has told this secondary that no intact copy exists. Only the primary reports such blocks.
    is_lost_at_primary: bool,
    /// A member did not reply, so the next attempt waits for the timer.
    later: bool,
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
            let hurt = self.chunks.entry(chunk).or_default();
            if let Some(spot) = hurt.spots.get_mut(&block) {
                spot.since = spot.since.max(since);
            } else if self.blocks < BLOCKS_MAX {
                let is_repeat = self.repaired.contains_key(&(chunk, block));
                hurt.spots.insert(
                    block,
                    Spot { since, hopeless: false, is_lost_at_primary: false, later: false, is_repeat },
                );
                self.counts.found += u64::from(!is_repeat);
                hurt.tries = 0;
                self.blocks += 1;
                fresh.push(block);
            }
        }
        self.drop_healed(chunk);
        fresh
    }

    /// Records the start of a write to these blocks.
    pub(crate) fn written(&mut self, chunk: ChunkId, blocks: &Blocks, at: (ChunkVersion, Seq)) {
        let Some(hurt) = self.chunks.get_mut(&chunk) else { return };
        for spot in hurt.spots.iter_mut().filter(|(block, _)| blocks.contains(**block)).map(|(_, spot)| spot)
        {
            spot.since = spot.since.max(at);
        }
    }

    /// Returns whether a write after `seq`, in the same version, may have changed a corrupt block of the range.
    pub(crate) fn is_older(&self, chunk: ChunkId, range: Range, version: ChunkVersion, seq: Seq) -> bool {
        let Some(hurt) = self.chunks.get(&chunk) else { return false };
        hurt.spots.range(blocks_of(range)).any(|(_, spot)| spot.since.0 == version && spot.since.1 > seq)
    }

    /// Records that `count` blocks of the range were repaired. Only those in `left` are still corrupt.
    pub(crate) fn mended(&mut self, chunk: ChunkId, range: Range, count: u32, left: &BTreeSet<u32>) {
        self.counts.mended += u64::from(count);
        let Some(hurt) = self.chunks.get_mut(&chunk) else { return };
        if self.repaired.len() >= BLOCKS_MAX {
            self.repaired.clear();
        }
        let (mut gone, mut repeats) = (0_usize, 0_u64);
        for (block, spot) in hurt.spots.extract_if(blocks_of(range), |block, _| !left.contains(block)) {
            let repairs = self.repaired.entry((chunk, block)).or_default();
            *repairs = repairs.saturating_add(u8::from(count > 0));
            gone += 1;
            repeats += u64::from(spot.is_repeat);
        }
        self.counts.found += u64::from(count).saturating_sub(gone as u64 - repeats).min(repeats);
        if gone > 0 {
            hurt.tries = 0;
            self.blocks -= gone;
        }
        self.drop_healed(chunk);
    }

    /// Returns whether one of the blocks has been repaired so often that another repair is pointless.
    pub(crate) fn is_worn_out(&self, chunk: ChunkId, blocks: &[u32]) -> bool {
        blocks
            .iter()
            .any(|block| self.repaired.get(&(chunk, *block)).is_some_and(|repairs| *repairs >= REPAIRS_MAX))
    }

    fn drop_healed(&mut self, chunk: ChunkId) {
        if self.chunks.get(&chunk).is_some_and(|hurt| hurt.spots.is_empty()) {
            self.chunks.remove(&chunk);
        }
    }

    /// Marks the remaining corrupt blocks of the range as unrecoverable. Returns how many were not marked before.
    pub(crate) fn give_up(&mut self, chunk: ChunkId, range: Range) -> usize {
        let Some(hurt) = self.chunks.get_mut(&chunk) else { return 0 };
        let mut news = 0;
        for (_, spot) in hurt.spots.range_mut(blocks_of(range)) {
            self.counts.found += u64::from(std::mem::take(&mut spot.is_repeat));
            news += usize::from(!std::mem::replace(&mut spot.hopeless, true));
        }
        news
    }

    /// Records that the primary has found no intact copy of these blocks.
    pub(crate) fn lost_at_primary(&mut self, chunk: ChunkId, range: Range) {
        let spots = self.chunks.get_mut(&chunk).map(|hurt| hurt.spots.range_mut(blocks_of(range)));
        spots.into_iter().flatten().for_each(|(_, spot)| spot.is_lost_at_primary = true);
    }

    /// Returns whether the replica has corrupt blocks in the range that another member may still repair.
    pub(crate) fn is_repairable(&self, chunk: ChunkId, range: Option<Range>) -> bool {
        let blocks = range.map_or(0..u32::MAX, blocks_of);
        let mut spots = self.chunks.get(&chunk).into_iter().flat_map(|hurt| hurt.spots.range(blocks.clone()));
        spots.any(|(_, spot)| !spot.hopeless && !spot.is_lost_at_primary)
    }

    /// Postpones the repair of blocks that an unresponsive member may have.
    pub(crate) fn put_off(&mut self, chunk: ChunkId, range: Range) {
        let spots = self.chunks.get_mut(&chunk).map(|hurt| hurt.spots.range_mut(blocks_of(range)));
        spots.into_iter().flatten().for_each(|(_, spot)| spot.later = true);
    }

    /// Removes a chunk's entries, when they no longer describe a replica in use.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.repaired.extract_if((chunk, 0)..=(chunk, u32::MAX), |_, _| true).for_each(drop);
        if let Some(hurt) = self.chunks.remove(&chunk) {
            self.blocks -= hurt.spots.len();
        }
    }

    pub(crate) fn is_hurt(&self, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// Returns the number of corrupt blocks of a chunk.
    pub(crate) fn count(&self, chunk: ChunkId) -> u32 {
        let hurt = self.chunks.get(&chunk).map_or(0, |hurt| hurt.spots.len());
        u32::try_from(hurt).unwrap_or(u32::MAX)
    }

    /// Returns the number of corrupt blocks, and how many of them are unrecoverable.
    pub(crate) fn standing(&self) -> (u64, u64) {
        let spots = self.chunks.values().flat_map(|hurt| hurt.spots.values());
        (self.blocks as u64, spots.filter(|spot| spot.hopeless).count() as u64)
    }

    /// Returns the first `most` unrecoverable blocks.
    pub(crate) fn hopeless(&self, most: usize) -> Vec<(ChunkId, u32)> {
        let mut blocks = Vec::new();
        for (&chunk, hurt) in &self.chunks {
            blocks.extend(
                hurt.spots.iter().filter(|(_, spot)| spot.hopeless).map(|(&block, _)| (chunk, block)),
            );
            if blocks.len() >= most {
                break;
            }
        }
        blocks.truncate(most);
        blocks
    }

    /// Returns the first `most` corrupt blocks, to be saved for the next process.
    pub(crate) fn first(&self, most: usize) -> Vec<(ChunkId, u32)> {
        let all =
            self.chunks.iter().flat_map(|(&chunk, hurt)| hurt.spots.keys().map(move |&block| (chunk, block)));
        all.take(most).collect()
    }

    /// Returns the corrupt blocks as contiguous ranges that each fit in one message. Includes unrecoverable and
    /// postponed blocks only if `again` is set.
    pub(crate) fn runs(&self, chunk: ChunkId, again: bool) -> Vec<Range> {
        let mut runs: Vec<Range> = Vec::new();
        let Some(hurt) = self.chunks.get(&chunk) else { return runs };
        for (&block, _) in hurt.spots.iter().filter(|(_, spot)| again || !(spot.hopeless || spot.later)) {
            let offset = block.saturating_mul(BLOCK_SIZE);
            match runs.last_mut() {
                Some(last) if last.end() == offset && last.len < IO_MAX => last.len += BLOCK_SIZE,
                _ => runs.push(Range { offset, len: BLOCK_SIZE }),
            }
        }
        runs
    }

    /// Returns a corrupt block among `blocks`, and whether it is unrecoverable. Prefers an unrecoverable one.
    pub(crate) fn among(&self, chunk: ChunkId, blocks: &Blocks) -> Option<(u32, bool)> {
        let spots = self.chunks.get(&chunk)?.spots.iter().filter(|(block, _)| blocks.contains(**block));
        let mut found: Vec<(u32, bool)> = spots.map(|(&block, spot)| (block, spot.hopeless)).collect();
        found.sort_unstable_by_key(|(_, hopeless)| !hopeless);
        found.first().copied()
    }

    /// Returns whether the chunk has corrupt blocks and no repair timer. If so, the caller must set one.
    pub(crate) fn wants_timer(&mut self, chunk: ChunkId) -> bool {
        self.chunks.get_mut(&chunk).is_some_and(|hurt| !std::mem::replace(&mut hurt.waits, true))
    }

    /// Records that the chunk's repair timer has fired.
    pub(crate) fn timer_due(&mut self, chunk: ChunkId) {
        if let Some(hurt) = self.chunks.get_mut(&chunk) {
            hurt.waits = false;
        }
    }

    /// Counts a repair attempt, and returns the number of earlier ones.
    pub(crate) fn tried(&mut self, chunk: ChunkId) -> u32 {
        let Some(hurt) = self.chunks.get_mut(&chunk) else { return 0 };
        hurt.tries = hurt.tries.saturating_add(1);
        hurt.tries - 1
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
    fn runs_follow_blocks_and_are_no_longer_than_a_message() {
        let mut damage = Damage::default();
        let many: Vec<u32> = (10..10 + IO_MAX / BLOCK_SIZE + 1).chain([3]).collect();
        assert_eq!(damage.add(CHUNK, &many, (V, Seq(1))).len(), many.len());
        let full = IO_MAX / BLOCK_SIZE;
        assert_eq!(damage.runs(CHUNK, false), [blocks(3, 1), blocks(10, full), blocks(10 + full, 1)]);
        assert!(damage.add(CHUNK, &[3], (V, Seq(1))).is_empty(), "known");
        damage.mended(CHUNK, blocks(10, full), full, &BTreeSet::from([11]));
        assert_eq!(damage.runs(CHUNK, false), [blocks(3, 1), blocks(11, 1), blocks(10 + full, 1)]);
        assert_eq!(damage.give_up(CHUNK, blocks(0, 12)), 2);
        assert_eq!(damage.give_up(CHUNK, blocks(0, 12)), 0);
        assert_eq!(damage.runs(CHUNK, false), [blocks(10 + full, 1)]);
        damage.put_off(CHUNK, blocks(10 + full, 1));
        assert_eq!((damage.runs(CHUNK, false).len(), damage.runs(CHUNK, true).len()), (0, 3));
        assert_eq!((damage.standing(), damage.hopeless(1)), ((3, 2), vec![(CHUNK, 3)]));
        damage.forget(CHUNK);
        assert_eq!((damage.standing(), damage.is_hurt(CHUNK)), ((0, 0), false));
    }

    #[test]
    fn a_mending_must_not_be_older_than_a_write_of_the_block() {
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
            "another version counts anew"
        );
    }

    #[test]
    fn a_block_is_worn_out_after_too_many_repairs_that_replaced_it() {
        let mut damage = Damage::default();
        for _ in 0..REPAIRS_MAX {
            for replaced in [0, 1] {
                assert!(!damage.is_worn_out(CHUNK, &[4]));
                damage.add(CHUNK, &[4], (V, Seq(1)));
                damage.mended(CHUNK, blocks(4, 1), replaced, &BTreeSet::new());
            }
        }
        assert!(damage.is_worn_out(CHUNK, &[3, 4]) && !damage.is_worn_out(CHUNK, &[3]));
        damage.forget(CHUNK);
        assert!(!damage.is_worn_out(CHUNK, &[4]), "a new replica has new blocks");
    }

    #[test]
    fn the_table_is_bounded() {
        let mut damage = Damage::default();
        for chunk in 0..BLOCKS_MAX as u64 {
            assert_eq!(damage.add(ChunkId(chunk), &[0], (V, Seq(0))), [0]);
        }
        assert!(damage.add(ChunkId(u64::MAX), &[0], (V, Seq(0))).is_empty());
        assert!(!damage.is_hurt(ChunkId(u64::MAX)));
    }
}
