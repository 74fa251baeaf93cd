//! The removals that the balancing folder has decided on. Recovery and graceful removal consult them to
//! choose which members leave.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::{Context, Replication};
use crate::core::placement;
use crate::core::state::chunks::ChunkMeta;

/// Replicas that should leave their chunks.
#[derive(Debug, Default)]
pub(crate) struct Intents {
    /// The replica that the load no longer needs, and the time of that decision.
    lowering: BTreeMap<ChunkId, (ServerNum, Micros)>,
    /// Chunks that drop all replicas above their goal, because they were written or their goal was lowered.
    shed: BTreeSet<ChunkId>,
    /// The old and the new server of each move whose backfill has begun.
    moves: BTreeMap<ChunkId, (ServerNum, ServerNum)>,
}

impl Intents {
    /// Returns the server whose replica the load policy has decided to remove.
    pub(crate) fn lowering(&self, chunk: ChunkId) -> Option<ServerNum> {
        self.lowering.get(&chunk).map(|(server, _)| *server)
    }

    pub(crate) fn lowering_count(&self) -> usize {
        self.lowering.len()
    }

    pub(crate) fn is_shed(&self, chunk: ChunkId) -> bool {
        self.shed.contains(&chunk)
    }

    /// Returns whether any chunk is being shed.
    pub(crate) fn is_shedding(&self) -> bool {
        !self.shed.is_empty()
    }

    pub(super) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.lowering.remove(&chunk);
        self.shed.remove(&chunk);
        self.moves.remove(&chunk);
    }

    /// Returns the old server of a move whose new server has become a member.
    pub(crate) fn moved_off(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        let (from, to) = *self.moves.get(&chunk)?;
        (meta.layout.replicas().contains(to) && meta.layout.replicas().contains(from)).then_some(from)
    }
}

impl Context<'_> {
    pub(crate) fn least_useful(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        members: &[ServerNum],
    ) -> Option<ServerNum> {
        let chosen = placement::least_useful(self.cluster.candidates(), members)?;
        Some(self.spare_versions(chunk, meta, members, chosen))
    }

    /// Returns the surplus member to remove instead of `chosen`, if that shares blocks with the chunk's nearest version. Its
    /// removal would free almost nothing, and leave a full copy on another member.
    pub(crate) fn spare_versions(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        members: &[ServerNum],
        chosen: ServerNum,
    ) -> ServerNum {
        let nearest = self.state.ns.neighbours(chunk, meta).by_distance().next();
        let version = nearest.and_then(|it| self.state.chunks.get(it));
        let shares = |server: ServerNum| {
            version.as_ref().is_some_and(|it| it.layout.replicas().contains(server))
                && self.cluster.has_reflinks(server)
        };
        // Those that share were placed together, so they span the failure domains by themselves.
        let suffice = members.iter().filter(|it| shares(**it)).count() >= self.state.goal_of(meta);
        members.iter().skip(1).copied().find(|it| suffice && shares(chosen) && !shares(*it)).unwrap_or(chosen)
    }
}

impl Replication {
    /// Records the decision to remove a replica, and requests the removal.
    pub(crate) fn begin_lower(&mut self, chunk: ChunkId, server: ServerNum, now: Micros) {
        self.intents.lowering.insert(chunk, (server, now));
        self.removals.want(chunk, server);
    }

    pub(crate) fn end_lower(&mut self, chunk: ChunkId) {
        self.intents.lowering.remove(&chunk);
    }

    /// Drops the decisions to remove a replica that are at least `age_ms` old.
    pub(crate) fn expire_lowers(&mut self, now: Micros, age_ms: u64) {
        self.intents.lowering.retain(|_, (_, since)| now.ms_since(*since) < age_ms);
    }

    /// Returns false if the chunk is being shed already.
    pub(crate) fn begin_shed(&mut self, chunk: ChunkId) -> bool {
        self.intents.shed.insert(chunk)
    }

    /// Returns false if the chunk was not being shed.
    pub(crate) fn end_shed(&mut self, chunk: ChunkId) -> bool {
        self.intents.shed.remove(&chunk)
    }

    /// Ends the shedding of all chunks but `chunks`.
    pub(crate) fn limit_shed_to(&mut self, chunks: &BTreeSet<ChunkId>) {
        self.intents.shed.retain(|chunk| chunks.contains(chunk));
    }

    pub(crate) fn begin_move(&mut self, chunk: ChunkId, from: ServerNum, to: ServerNum) {
        self.intents.moves.insert(chunk, (from, to));
    }

    pub(crate) fn end_move(&mut self, chunk: ChunkId) {
        self.intents.moves.remove(&chunk);
    }
}
