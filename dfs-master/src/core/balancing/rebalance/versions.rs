//! Moves the versions of a chunk together, because they share most of their blocks on a server with reflinks.
//!
//! Only the newest version's move is planned. Each finished copy then plans that of the next older one, and is its seed.

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, ServerNum};

use super::{Move, MoveReason, Moving, Stage};
use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;

fn servers_of(meta: &ChunkMeta) -> BTreeSet<ServerNum> {
    meta.layout.replicas().iter().collect()
}

impl Core {
    /// Returns whether the chunk moves only after its next newer version. One that is being written cannot move, and counts
    /// only with `waits_for_open`.
    pub(in crate::core::balancing) fn follows_version(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        waits_for_open: bool,
    ) -> bool {
        self.state.ns.neighbours(chunk, meta).newer.first().is_some_and(|newer| {
            let is_beside =
                |it: ChunkMeta| (waits_for_open || !it.open) && servers_of(&it) == servers_of(meta);
            !meta.is_coded()
                && (self.balancing.rebalance.moves.contains_key(newer)
                    || self.state.chunks.get(*newer).is_some_and(is_beside))
        })
    }

    /// Plans the move of the next older version, after `step` has added its replica to `meta`.
    pub(super) fn plan_next_version(&mut self, step: &Move, meta: &ChunkMeta) {
        let Some(&chunk) = self.state.ns.neighbours(step.chunk, meta).older.first() else { return };
        let mut before = servers_of(meta);
        before.remove(&step.to);
        before.insert(step.from);
        // With the same other members, the target suits its failure domains too.
        if self.state.chunks.get(chunk).is_some_and(|older| servers_of(&older) == before)
            && (step.why == MoveReason::Class || self.cluster.has_reflinks(step.from))
        {
            let next = Moving { step: Move { chunk, ..step.clone() }, stage: Stage::Planned(self.now.mono) };
            self.balancing.rebalance.moves.entry(chunk).or_insert(next);
        }
    }
}
