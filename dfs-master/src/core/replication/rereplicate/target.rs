//! Chooses the server for a chunk's missing replica.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::TRIES_IN_A_ROW;
use crate::core::Core;
use crate::core::placement::{self, Candidate, Rng};
use crate::core::state::chunks::ChunkMeta;

impl Core {
    /// Returns the target of a backfill, or `None` if the chunk should wait. `can_wait`: it has all its replicas.
    pub(super) fn repair_target(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        can_wait: bool,
        is_busy: impl Fn(ServerNum) -> bool,
        rng: &mut Rng,
    ) -> Option<ServerNum> {
        let is_awaitable = |it: &Candidate| !meta.layout.is_held_by(it.server) && is_busy(it.server);
        let failed = self.replication.backfills.failed.get(&chunk).copied();
        // Wait for the server that has the blocks of an interrupted attempt.
        let interrupted = failed.filter(|(_, times)| *times < TRIES_IN_A_ROW);
        if interrupted.and_then(|(server, _)| self.cluster.candidate(server)).is_some_and(is_awaitable) {
            return None;
        }
        let discarded = self.discarded_holders(chunk);
        let is_fit = |it: &Candidate| {
            !is_busy(it.server)
                && !discarded.contains(&it.server)
                && self.conflicts_allow_replica(chunk, it.server)
        };
        // A server that keeps failing, for example because the disk of its stale replica hangs, comes last.
        let avoided = failed.filter(|_| interrupted.is_none()).map(|(server, _)| server);
        let target = self
            .best_target(chunk, meta, |it| is_fit(it) && Some(it.server) != avoided, rng)
            .or_else(|| avoided.and_then(|_| self.best_target(chunk, meta, is_fit, rng)))?;
        // A busy server of the chunk's class is better than an idle one outside it.
        let Some(class) = self.state.class_of(meta).filter(|_| can_wait) else { return Some(target) };
        let in_class = || self.cluster.candidates().iter().filter(|it| it.class.as_deref() == Some(class));
        let is_free =
            |it: &Candidate| it.has_space() && !meta.layout.is_held_by(it.server) && !is_busy(it.server);
        (in_class().any(is_free) || !in_class().any(is_awaitable)).then_some(target)
    }

    /// Prefers a server with a stale replica, which needs only the changed blocks.
    fn best_target(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        is_fit: impl Fn(&Candidate) -> bool,
        rng: &mut Rng,
    ) -> Option<ServerNum> {
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        let stale: Vec<ServerNum> = self.replication.gc.stale_holders(chunk).collect();
        let class = self.state.class_of(meta);
        let shortlist = self.cluster.shortlist(&is_fit, &holders, class, 1, rng);
        let fit = shortlist.iter().copied();
        let with_stale =
            stale.iter().filter_map(|server| self.cluster.candidate(*server)).filter(|it| is_fit(it));
        placement::prefer(fit.clone().chain(with_stale), &holders, &stale, class)
            .or_else(|| placement::choose_after(fit, &holders, &[], class, 1, 1, rng).ok()?.pop())
    }
}
