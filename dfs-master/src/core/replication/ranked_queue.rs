//! A queue of chunks ordered by urgency, for repairs and for coding jobs.
//!
//! The most urgent chunks may all wait for the same few servers. A tick therefore examines the head of the queue, and then a
//! *turn*: a part behind the head, which begins where the last turn stopped.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::ChunkId;

/// A rank and a chunk. Lower ranks come first.
pub(crate) type Key = (usize, ChunkId);

#[derive(Clone, Debug, Default)]
pub(crate) struct RankedQueue {
    keys: BTreeSet<Key>,
    ranks: BTreeMap<ChunkId, usize>,
    /// Where the last turn stopped.
    turn: Key,
}

impl RankedQueue {
    /// Queues a chunk, or changes its rank. With more than `capacity` chunks, drops the least urgent one.
    pub(crate) fn insert(&mut self, chunk: ChunkId, rank: usize, capacity: usize) {
        self.remove(chunk);
        self.ranks.insert(chunk, rank);
        self.keys.insert((rank, chunk));
        if let Some(&(_, last)) = self.keys.last().filter(|_| self.keys.len() > capacity) {
            self.remove(last);
        }
    }

    pub(crate) fn remove(&mut self, chunk: ChunkId) {
        if let Some(rank) = self.ranks.remove(&chunk) {
            self.keys.remove(&(rank, chunk));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn first_rank(&self) -> Option<usize> {
        self.keys.first().map(|(rank, _)| *rank)
    }

    /// Returns at most `most` keys, from `first` to the end of `last_rank`.
    pub(crate) fn keys(&self, first: Key, last_rank: usize, most: usize) -> Vec<Key> {
        self.keys.range(first..=(last_rank, ChunkId(u64::MAX))).take(most).copied().collect()
    }

    /// Returns the first key of a turn that lies between `next`, where the head ends, and the end of `last_rank`.
    pub(crate) fn begin_turn(&self, next: Key, last_rank: usize) -> Key {
        next.max(if next.0 == last_rank { (last_rank, self.turn.1) } else { self.turn })
    }

    /// Records the first key that a turn has not examined, or `None` if it has reached the end.
    pub(crate) fn end_turn(&mut self, next: Option<Key>) {
        self.turn = next.unwrap_or_default();
    }
}
