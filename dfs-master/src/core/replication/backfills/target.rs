//! Chooses the server for a chunk's missing replica.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::limits::seeded_limit;
use super::rereplicate::Repair;
use crate::core::placement::{self, Candidate, Rng, Wish};
use crate::core::replication::ReplicaView;
use crate::core::state::chunks::ChunkMeta;

impl ReplicaView<'_> {
    /// Returns the target of a backfill, or `None` if the chunk should wait.
    pub(super) fn repair_target(&self, chunk: ChunkId, repair: &Repair, rng: &mut Rng) -> Option<ServerNum> {
        let &Repair { ref meta, source, is_source_serving, is_drain_only, is_urgent, .. } = repair;
        if !is_source_serving || self.replication.backfills.is_at_repair_limit(self, source, is_drain_only) {
            return None;
        }
        let versions: Vec<ChunkId> = self.state.ns.neighbours(chunk, meta).by_distance().collect();
        let homes = self.servers_of_versions(meta, &versions);
        // Versions that are copied together share their blocks only afterwards, so they need the space for all.
        let lacks_space = |home: &ServerNum| {
            let needed = 2 * seeded_limit(self, *home) as u64 * self.state.replica_bytes(meta);
            self.cluster.candidate(*home).is_some_and(|it| it.reflinks && it.usable_bytes() < needed)
        };
        if (!is_urgent || homes.iter().any(lacks_space)) && self.is_copying_any(&versions) {
            return None;
        }
        // A DELETE of a stale replica that is in flight would hit the new one.
        let is_busy = |server| {
            self.replication.backfills.is_at_repair_limit(self, server, is_drain_only)
                || self.replication.gc.is_deleting(server, chunk)
        };
        let is_awaitable = |it: &Candidate| !meta.layout.is_held_by(it.server) && is_busy(it.server);
        let failed = self.replication.backfills.failed.get(&chunk).map(|(server, _)| *server);
        let keeps_failing = self.replication.backfills.keeps_failing(chunk);
        // Wait for the server that has the blocks of an interrupted attempt.
        let interrupted = failed.filter(|_| !keeps_failing);
        if interrupted.and_then(|server| self.cluster.candidate(server)).is_some_and(is_awaitable) {
            return None;
        }
        let discarded = self.discarded_holders(chunk);
        let is_allowed = |it: &Candidate| {
            !discarded.contains(&it.server) && self.conflicts_allow_replica(chunk, it.server)
        };
        let is_fit = |it: &Candidate| !is_busy(it.server) && is_allowed(it);
        // A server that keeps failing, for example because the disk of its stale replica hangs, comes last.
        let avoided = failed.filter(|_| keeps_failing);
        let reflinks = !versions.is_empty() || self.state.ns.is_scheduled(meta.ino);
        let wish = Wish { class: self.state.class_of(meta), reflinks };
        // Any other server would store a full copy, so the chunk waits for this one.
        let is_home = |it: &Candidate| is_allowed(it) && Some(it.server) != avoided;
        let home = (!homes.is_empty()).then(|| self.best_target(meta, wish, &homes, is_home, rng));
        match home.flatten().filter(|server| homes.contains(server)) {
            Some(home) if !is_urgent => return Some(home).filter(|home| !is_busy(*home)),
            Some(home)
                if (!is_busy(home) || self.cluster.has_reflinks(home))
                    && self.replication.backfills.count_on(home) < seeded_limit(self, home)
                    && !self.replication.gc.is_deleting(home, chunk) =>
            {
                return Some(home);
            }
            Some(_) | None => {}
        }
        let stale: Vec<ServerNum> = self.replication.gc.stale_holders(chunk).collect();
        let target = self
            .best_target(meta, wish, &stale, |it| is_fit(it) && Some(it.server) != avoided, rng)
            .or_else(|| avoided.and_then(|_| self.best_target(meta, wish, &stale, is_fit, rng)))?;
        // A busy server of the chunk's class is better than an idle one outside it.
        let Some(class) = wish.class.filter(|_| is_drain_only) else { return Some(target) };
        let in_class = || self.cluster.candidates().iter().filter(|it| it.class.as_deref() == Some(class));
        let is_free =
            |it: &Candidate| it.has_space() && !meta.layout.is_held_by(it.server) && !is_busy(it.server);
        (in_class().any(is_free) || !in_class().any(is_awaitable)).then_some(target)
    }

    /// Prefers a server of `preferred`. Those have a stale replica or another version, and need only the changed blocks.
    fn best_target(
        &self,
        meta: &ChunkMeta,
        wish: Wish<'_>,
        preferred: &[ServerNum],
        is_fit: impl Fn(&Candidate) -> bool,
        rng: &mut Rng,
    ) -> Option<ServerNum> {
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        let shortlist = self.cluster.shortlist(&is_fit, &holders, wish.class, 1, rng);
        let fit = shortlist.iter().copied();
        let with_data =
            preferred.iter().filter_map(|server| self.cluster.candidate(*server)).filter(|it| is_fit(it));
        placement::prefer(fit.clone().chain(with_data), &holders, preferred, wish)
            .or_else(|| placement::choose_after(fit, &holders, &[], wish, 1, 1, rng).ok()?.pop())
    }
}
