//! A running hash of the applied log: the result of each record and the chunk map that it left.
//!
//! The leader logs the hash every [`EVERY`] records. A node that applies that record, also during a restart,
//! compares it with its own. This detects a build that replays an old record differently, or corrupt memory,
//! before any decision depends on it (I25).
//!
//! It does not cover the whole state. Outside the chunk map, it misses changes that no result shows.
//! Checkpoints are verified by their checksums.

use dfs_proto::ids::LogIndex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::apply::Outcome;

/// The number of records between two logged hashes.
pub const EVERY: u64 = 10_000;

/// The hash at the record at which the log passed a multiple of [`EVERY`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mark {
    pub index: LogIndex,
    pub hash: u64,
}

/// The running hash, its latest mark, and the first mismatch with the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunningHash {
    hash: u64,
    mark: Option<Mark>,
    mismatch: Option<LogIndex>,
}

impl RunningHash {
    /// Adds the record at `index` to the hash. `before` is the previous record, and `chunks` is the chunk map's new
    /// hash.
    pub(super) fn add_record(&mut self, before: LogIndex, index: LogIndex, outcome: &Outcome, chunks: u64) {
        // Serialising into memory fails only for types without a length, and a result contains none.
        let mut bytes = Vec::with_capacity(128);
        postcard::to_extend(&(&outcome.result, &outcome.dropped), &mut bytes).expect("an outcome serialises");
        self.hash = xxh3_64_with_seed(&bytes, self.hash.rotate_left(1) ^ index.0 ^ chunks);
        if before.0 / EVERY != index.0 / EVERY {
            self.mark = Some(Mark { index, hash: self.hash });
        }
    }

    /// Returns the mark to log after the record at `index`, if one is due.
    #[must_use]
    pub fn mark_at(&self, index: LogIndex) -> Option<Mark> {
        self.mark.filter(|mark| mark.index == index)
    }

    /// Compares this node's mark with the one that a leader logged.
    pub(super) fn compare(&mut self, logged: Mark) {
        if self.mark_at(logged.index).is_some_and(|mark| mark.hash != logged.hash) {
            self.mismatch.get_or_insert(logged.index);
        }
    }

    /// Returns the first index at which this state was found to differ from the leader's.
    #[must_use]
    pub fn mismatch(&self) -> Option<LogIndex> {
        self.mismatch
    }

    #[cfg(test)]
    pub(crate) fn inject(&mut self, mismatch: LogIndex) {
        self.mismatch = Some(mismatch);
    }

    /// Clears the mismatch, because an operator has accepted the current state.
    pub(super) fn accept(&mut self) {
        self.mismatch = None;
    }
}
