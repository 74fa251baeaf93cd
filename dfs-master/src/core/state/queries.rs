//! Queries about a chunk or a server that combine several tables of the state.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::State;
use super::chunks::{ChunkMeta, ChunkSlot};

impl State {
    pub(crate) fn is_member(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.chunks.get(chunk).is_some_and(|meta| meta.layout.is_held_by(server))
    }

    /// Returns whether an open chunk may contain data of its file. Of the chunks written between two size commits, the
    /// log marks only the last as written.
    pub(crate) fn may_hold_bytes(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let is_expected =
            || self.dir_grants.unconfirmed(meta.ino).is_some_and(|pending| pending.chunk == chunk);
        meta.synced || meta.written || self.is_committed(chunk, meta) || is_expected()
    }

    /// Returns a slot under which an operator finds the chunk, if need be in a snapshot.
    pub(crate) fn visible_slot(&self, chunk: ChunkId, meta: &ChunkMeta) -> ChunkSlot {
        self.visible_slots(chunk, meta).next().unwrap_or(ChunkSlot { ino: meta.ino, index: meta.index })
    }

    pub(crate) fn has_replicas_to_compare(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        !meta.is_coded()
            && meta.layout.replicas().len() > 1
            && (meta.index.is_spare() || self.may_hold_bytes(chunk, meta))
    }

    /// Returns whether an earlier release may have left the chunk with different replicas. None of them may then be dropped, and a
    /// new one would distort the vote.
    pub(crate) fn is_uncompared(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.comparison.is_uncompared(chunk) && self.has_replicas_to_compare(chunk, meta)
    }

    /// Counts the unresolved conflicts of which the server keeps a version. Each may be the only one with the current data.
    pub(crate) fn unresolved_versions_on(&self, server: ServerNum) -> u64 {
        let conflicts = self.unresolved_conflicts();
        conflicts.filter(|(_, conflict)| conflict.keepers().any(|keeper| keeper == server)).count() as u64
    }

    /// Counts the server's replicas of discarded chunks, which are kept for an operator to inspect.
    pub(crate) fn discarded_replicas_on(&self, server: ServerNum) -> u64 {
        self.accepted_losses.values().filter(|servers| servers.contains(&server)).count() as u64
    }

    pub(crate) fn is_in_maintenance(&self, server: ServerNum) -> bool {
        self.servers.maintenance(server).is_some()
    }

    pub(crate) fn no_server_in_maintenance(&self) -> bool {
        self.servers.maintained().next().is_none()
    }
}
