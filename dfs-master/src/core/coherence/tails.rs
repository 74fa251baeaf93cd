//! Tracks the chunks that may have data beyond the end of their file. `core/fs/truncate/tails.rs` removes that data.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino};

/// The entries that one tick reviews.
const PER_TICK: usize = 64;

/// A chunk, its file, and the end of its data if a finalization has reported that.
pub(crate) type Tail = ((Ino, ChunkId), Option<u32>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Tails {
    extents: BTreeMap<(Ino, ChunkId), Option<u32>>,
    /// The entry with which the next tick begins.
    next: (Ino, ChunkId),
}

impl Tails {
    pub(crate) fn insert(&mut self, (key, extent): Tail) {
        self.extents.insert(key, extent);
    }

    /// Returns whether there was such an entry.
    pub(crate) fn remove(&mut self, key: (Ino, ChunkId)) -> bool {
        self.extents.remove(&key).is_some()
    }

    pub(crate) fn of(&self, ino: Ino) -> Vec<Tail> {
        let entries = self.extents.range((ino, ChunkId(0))..=(ino, ChunkId(u64::MAX)));
        entries.map(|(key, extent)| (*key, *extent)).collect()
    }

    /// Returns the next entries of a circular pass.
    pub(crate) fn next_slice(&mut self) -> Vec<Tail> {
        let mut entries = self.extents.range(self.next..).map(|(key, extent)| (*key, *extent));
        let slice = entries.by_ref().take(PER_TICK).collect();
        self.next = entries.next().map(|(key, _)| key).unwrap_or_default();
        slice
    }
}
