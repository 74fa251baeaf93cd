//! Keeps the versions of a chunk on the same servers, where they share their common blocks.
//!
//! A backfill starts from the nearest version that its target has, so only the differences are sent and stored.

use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::replication::{ReplicaView, keys_of_chunk};
use crate::core::state::chunks::ChunkMeta;

/// A version waits this long for another's backfill. One that takes longer may never finish.
const TURN_MS: u64 = 30_000;

impl ReplicaView<'_> {
    /// Returns whether one of the versions is being copied, after which it is the best seed.
    pub(super) fn is_copying_any(&self, versions: &[ChunkId]) -> bool {
        let running = |version: &ChunkId| self.replication.backfills.running.range(keys_of_chunk(*version));
        let mut backfills = versions.iter().flat_map(running);
        backfills.any(|(_, it)| !it.is_for_load && self.now.mono.ms_since(it.since) < TURN_MS)
    }

    /// Returns the servers that lack the chunk, but have or are receiving the nearest version for which there are any.
    pub(crate) fn servers_of_versions(&self, meta: &ChunkMeta, versions: &[ChunkId]) -> Vec<ServerNum> {
        let is_target =
            |it: &ServerNum| !meta.layout.is_held_by(*it) && self.cluster.candidate(*it).is_some();
        let servers = |version: &ChunkId| -> Option<Vec<ServerNum>> {
            let other = self.state.chunks.get(*version)?;
            let all = other.layout.replicas().iter().chain(self.replication.backfills.targets(*version));
            Some(all.filter(is_target).collect())
        };
        versions.iter().filter_map(servers).find(|servers| !servers.is_empty()).unwrap_or_default()
    }

    /// Returns the nearest version that the target serves. If it serves none, any other tells it that more versions will follow.
    pub(super) fn seed_for(&self, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) -> Option<ChunkId> {
        let is_served = |version: &ChunkId| {
            self.state.chunks.get(*version).is_some_and(|other| {
                let at = other.layout.replicas().iter().position(|server| server == target);
                at.is_some_and(|at| self.serves(*version, &other, at, target))
            })
        };
        let neighbours = self.state.ns.neighbours(chunk, meta);
        let seed = neighbours.by_distance().find(is_served).or_else(|| neighbours.by_distance().next());
        // The seed may be the cause, for example if its clone takes too long.
        seed.filter(|_| !self.replication.backfills.keeps_failing(chunk))
    }
}
