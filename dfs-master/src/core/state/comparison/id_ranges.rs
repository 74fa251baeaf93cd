//! A set of chunk IDs, stored as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

use dfs_proto::ids::ChunkId;

/// Disjoint ranges: the end of each, by its start.
#[derive(Clone, Debug, Default)]
pub(super) struct IdRanges(BTreeMap<ChunkId, ChunkId>);

impl IdRanges {
    pub(super) fn contains(&self, id: ChunkId) -> bool {
        self.starting_at(id).next().is_some_and(|range| range.start == id)
    }

    /// Returns the ranges, without the IDs below `first`.
    pub(super) fn starting_at(&self, first: ChunkId) -> impl Iterator<Item = Range<ChunkId>> + '_ {
        let around = self.0.range(..first).next_back().filter(|(_, end)| **end > first);
        around.into_iter().chain(self.0.range(first..)).map(move |(start, end)| first.max(*start)..*end)
    }

    pub(super) fn insert(&mut self, range: Range<ChunkId>) {
        self.remove(&range);
        self.0.extend((!range.is_empty()).then_some((range.start, range.end)));
    }

    pub(super) fn remove(&mut self, range: &Range<ChunkId>) {
        while !range.is_empty()
            && let Some((&start, &end)) =
                self.0.range(..range.end).next_back().filter(|(_, end)| **end > range.start)
        {
            self.0.remove(&start);
            self.0.extend(
                [(start, range.start), (range.end, end)].into_iter().filter(|(start, end)| start < end),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sequence_of_changes_matches_a_bitmap() {
        let all = || (0..6u64).flat_map(|start| (0..6u64).map(move |end| start..end));
        let pairs = all().flat_map(|first| all().map(move |second| (first.clone(), second)));
        for ((first, second), removed) in
            pairs.flat_map(|pair| all().map(move |removed| (pair.clone(), removed)))
        {
            let ids = |range: &Range<u64>| ChunkId(range.start)..ChunkId(range.end);
            let mut set = IdRanges::default();
            set.insert(ids(&first));
            set.insert(ids(&second));
            set.remove(&ids(&removed));
            for id in 0..6 {
                let expected = (first.contains(&id) || second.contains(&id)) && !removed.contains(&id);
                assert_eq!(set.contains(ChunkId(id)), expected, "{first:?} {second:?} {removed:?}");
            }
        }
    }
}
