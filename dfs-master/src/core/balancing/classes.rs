//! Finds the replicas and fragments that are outside their chunk's storage class. The rebalancer moves them.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::rebalance::{Move, MoveReason};
use crate::core::state::chunks::ChunkMeta;
use crate::core::{Core, placement};

impl Core {
    /// Returns `None` if the chunk is in its class or cannot move now. Otherwise returns a move, or the class if none of
    /// its servers can take a piece.
    pub(crate) fn class_move(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        bytes: u64,
    ) -> Option<Result<Move, &str>> {
        let class = if meta.is_coded() { self.state.cold_class_of(meta) } else { self.state.class_of(meta) }?;
        let is_outside =
            |server: ServerNum| self.state.servers.get(server).is_some_and(|it| it.class() != Some(class));
        let mut outside = meta.layout.pieces(bytes).filter(|(server, _)| is_outside(*server)).peekable();
        outside.peek().filter(|_| self.may_move(chunk, meta))?;
        let mut rng = self.rng_for(chunk);
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        let is_fit = |it: &placement::Candidate| it.class.as_deref() == Some(class) && it.has_spare_space();
        let cluster = self.cluster.shortlist(is_fit, &holders, Some(class), 1, &mut rng);
        let mut target = |from| match meta.layout.stripe() {
            None => {
                let versions: Vec<ChunkId> = self.state.ns.neighbours(chunk, meta).by_distance().collect();
                let homes = self.replicas().servers_of_versions(meta, &versions);
                let near: Vec<_> =
                    holders.iter().chain(&homes).filter_map(|it| self.cluster.candidate(*it)).collect();
                [&near, &cluster]
                    .into_iter()
                    .find_map(|among| placement::into_class(among, &holders, from, class, &mut rng))
            }
            Some(stripe) => {
                let fit = cluster.iter().filter(|it| is_fit(it));
                let fit: Vec<ServerNum> =
                    fit.map(|it| it.server).filter(|to| self.may_move_fragment(stripe, from, *to)).collect();
                fit.get(rng.below(fit.len())).copied()
            }
        };
        // A secondary leaves without a recovery, so the primary moves last.
        let mut outside = outside.collect::<Vec<_>>().into_iter().rev();
        let step = outside.find_map(|(from, bytes)| {
            Some(Move { chunk, from, to: target(from)?, bytes, why: MoveReason::Class })
        });
        Some(step.ok_or(class)).filter(|step| step.is_err() || !self.follows_version(chunk, meta, false))
    }
}
