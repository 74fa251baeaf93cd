//! Sets of blocks, and the history of recent writes that detects an overtaken read (R3).

use std::collections::VecDeque;

use dfs_proto::chunk::Range;
use dfs_proto::units::BLOCK_SIZE;

/// Recent writes remembered for R3. A read that is overtaken by more writes is repeated.
const BEGUN_MAX: usize = 64;

/// A set of a chunk's blocks. Locks and pending ranges use whole blocks, because a read returns whole blocks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Blocks(Vec<(u32, u32)>);

impl Blocks {
    /// Returns the blocks that `ranges` touch. The ranges must be ascending and disjoint.
    pub(crate) fn of(ranges: &[Range]) -> Blocks {
        let mut runs: Vec<(u32, u32)> = Vec::with_capacity(ranges.len());
        for range in ranges.iter().filter(|range| range.len > 0) {
            let (from, to) = (range.offset / BLOCK_SIZE, range.end().div_ceil(BLOCK_SIZE));
            match runs.last_mut() {
                Some(last) if last.1 >= from => last.1 = last.1.max(to),
                _ => runs.push((from, to)),
            }
        }
        Blocks(runs)
    }

    /// Returns the set of all blocks.
    pub(crate) fn all() -> Blocks {
        Blocks(vec![(0, u32::MAX)])
    }

    /// Returns the block numbers in ascending order.
    pub(crate) fn each(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().flat_map(|&(from, to)| from..to)
    }

    pub(crate) fn contains(&self, block: u32) -> bool {
        self.0.iter().any(|run| run.0 <= block && block < run.1)
    }

    pub(crate) fn overlaps(&self, other: &Blocks) -> bool {
        self.0.iter().any(|a| other.0.iter().any(|b| a.0 < b.1 && b.0 < a.1))
    }
}

/// Recently started writes, to check that none overlapped a read (R3).
#[derive(Debug, Default)]
pub(crate) struct Begun {
    count: u64,
    last: VecDeque<Blocks>,
}

impl Begun {
    /// Returns a list in which `count` writes have begun, whose blocks are no longer known.
    pub(super) fn after(count: u64) -> Begun {
        Begun { count, last: VecDeque::new() }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn record(&mut self, blocks: &Blocks) {
        self.count += 1;
        if self.last.len() == BEGUN_MAX {
            self.last.pop_front();
        }
        self.last.push_back(blocks.clone());
    }

    /// Returns whether a write after the first `count` may have overlapped `blocks`.
    pub(crate) fn since(&self, count: u64, blocks: &Blocks) -> bool {
        let new = self.count.saturating_sub(count);
        match usize::try_from(new) {
            Ok(new) if new <= self.last.len() => {
                self.last.iter().rev().take(new).any(|begun| begun.overlaps(blocks))
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(offset: u32, len: u32) -> Range {
        Range { offset, len }
    }

    #[test]
    fn blocks_round_outwards() {
        let a = Blocks::of(&[range(0, 1), range(4095, 2), range(40960, 4096)]);
        assert_eq!(a, Blocks(vec![(0, 2), (10, 11)]));
        assert!(a.overlaps(&Blocks::of(&[range(8191, 1)])));
        assert!(!a.overlaps(&Blocks::of(&[range(8192, 4096)])));
        assert!(Blocks::all().overlaps(&a));
    }

    #[test]
    fn overlapping_write_is_detected_and_assumed_after_eviction() {
        let mut begun = Begun::default();
        let (a, b) = (Blocks::of(&[range(0, 1)]), Blocks::of(&[range(8192, 1)]));
        begun.record(&a);
        let count = begun.count();
        assert!(!begun.since(count, &a));
        begun.record(&b);
        assert!(!begun.since(count, &a));
        assert!(begun.since(count, &b));
        for _ in 0..BEGUN_MAX {
            begun.record(&b);
        }
        assert!(begun.since(count, &a), "the history has overflowed");
    }
}
