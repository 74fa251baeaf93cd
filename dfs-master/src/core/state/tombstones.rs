//! Tombstones of chunks that a logged decision removed. Each is kept until the replicas are deleted, and then long
//! enough to recognize the replicas of a server that returns late.
//!
//! Invariant (part of I17): a chunk without a tombstone is never deleted on any server.

use dfs_proto::ids::{ChunkId, ChunkVersion, LogIndex, ServerNum};
use serde::{Deserialize, Serialize};

use super::table::CowTable;

/// The record of a chunk's deletion.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tombstone {
    /// The log record that deleted the chunk.
    pub index: LogIndex,
    /// The time of the deletion, in seconds on the master's wall clock.
    pub sec: i64,
    pub version: ChunkVersion,
    /// The chunk's members and learners at that time. Empty once `done` is set.
    pub servers: Box<[ServerNum]>,
    /// All of those servers have confirmed that their replica is deleted.
    pub done: bool,
}

/// All tombstones.
#[derive(Clone, Debug, Default)]
pub struct Tombstones {
    table: CowTable<Tombstone>,
}

impl Tombstones {
    #[must_use]
    pub fn len(&self) -> u64 {
        self.table.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    #[must_use]
    pub fn get(&self, chunk: ChunkId) -> Option<&Tombstone> {
        self.table.get(chunk.0)
    }

    pub fn insert(&mut self, chunk: ChunkId, tombstone: Tombstone) {
        self.table.insert(chunk.0, tombstone);
    }

    /// Records that all listed servers have deleted their replicas.
    pub fn finish(&mut self, chunk: ChunkId) {
        if let Some(tombstone) = self.table.get_mut(chunk.0) {
            (tombstone.done, tombstone.servers) = (true, Box::default());
        }
    }

    pub fn remove(&mut self, chunk: ChunkId) {
        self.table.remove(chunk.0);
    }

    /// Returns the tombstones from `from` on, in chunk id order.
    pub fn iter_from(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, &Tombstone)> {
        self.table.iter_from(from.0).map(|(id, tombstone)| (ChunkId(id), tombstone))
    }
}
