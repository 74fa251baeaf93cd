//! The full pass's part in storage classes and erasure coding: examines coded chunks, and counts the data by layout.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::{FullPass, Need, count_no_target};
use crate::core::Core;
use crate::core::coding::Task;
use crate::core::placement;
use crate::core::replication::fragments::{Health, PieceState};
use crate::core::state::chunks::{ChunkMeta, Fragment, Stripe};

impl Core {
    pub(super) fn examine_coded(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        stripe: &Stripe,
        scan: &mut FullPass,
    ) -> Option<Need> {
        let (health, bytes) = (self.replicas().health(chunk, meta, stripe), self.state.chunk_bytes(meta));
        let stored = self.count_chunk(chunk, meta, bytes, &mut scan.counts);
        self.count_layout(meta, stored, health.redundancy(), scan);
        self.note_fragment_impacts(meta, stripe, &health, bytes, scan);
        scan.counts.below_goal += u64::from(health.is_degraded());
        scan.layouts.degraded += u64::from(health.is_degraded());
        let will_serve = |(number, fragment): &(u8, Fragment)| match health.fragments[usize::from(*number)] {
            PieceState::Waiting => self.is_up(fragment.server),
            state => state.member().is_some(),
        };
        let is_unreported = || {
            health.fragments.contains(&PieceState::Waiting)
                && stripe.numbered().filter(will_serve).count() >= stripe.shape.code.data.into()
        };
        scan.counts.unavailable += u64::from(!health.is_readable() && !is_unreported());
        if !meta.layout.replicas().is_empty() {
            scan.above.insert(chunk);
        }
        self.examine_tasks(chunk, meta, scan).or_else(|| self.examine_placement(chunk, meta, bytes, scan))
    }

    /// Returns a need if the coding folder has work for the chunk.
    pub(super) fn examine_tasks(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        scan: &mut FullPass,
    ) -> Option<Need> {
        let tasks = self.tasks(chunk, meta);
        scan.layouts.converting += u64::from(tasks.iter().any(Task::is_conversion));
        // A chunk that cannot be encoded must still move, which may be what makes room for its fragments.
        let mut can_start = |task: &Task| match task {
            Task::Encode(code) => {
                !*scan.layouts.awaited.entry(*code).or_insert_with(|| self.encoding_obstacle(*code).is_some())
            }
            _ => true,
        };
        (tasks.iter().filter(|task| can_start(task)).count() > 0).then_some(Need::Coding)
    }

    /// Returns a move of a piece into the chunk's class, or else offers the chunk to the rebalancer.
    pub(super) fn examine_placement(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        bytes: u64,
        scan: &mut FullPass,
    ) -> Option<Need> {
        match self.class_move(chunk, meta, bytes) {
            None => {}
            Some(Ok(step)) => {
                scan.layouts.misplaced += 1;
                return Some(Need::Move(Box::new(step)));
            }
            Some(Err(class)) => *scan.layouts.spilled.entry(class.to_owned()).or_default() += 1,
        }
        self.offer_to_move(chunk, meta, &mut scan.offers);
        None
    }

    /// Adds a chunk that survives `redundancy` further failures to the totals of its layout.
    pub(super) fn count_layout(
        &self,
        meta: &ChunkMeta,
        stored: u64,
        redundancy: Option<usize>,
        scan: &mut FullPass,
    ) {
        self.count_repairable(meta, stored, scan);
        let counts = &mut scan.layouts;
        let disk_bytes: u64 = meta.layout.pieces(stored).map(|(_, bytes)| bytes).sum();
        let usage = counts.usage.entry(meta.layout.stripe().map(|stripe| stripe.shape.code)).or_default();
        usage.chunks += 1;
        usage.file_bytes += stored;
        usage.disk_bytes += disk_bytes;
        if meta.is_coded() {
            counts.saved_bytes +=
                (stored * self.state.replicated_goal(meta) as u64).saturating_sub(disk_bytes);
        }
        if let Some(failures) = redundancy.filter(|_| meta.written) {
            counts.lowest_redundancy =
                Some(counts.lowest_redundancy.map_or(failures, |lowest| lowest.min(failures)));
        }
    }

    /// Adds a chunk's pieces to the data that the loss of their servers would have to copy.
    fn count_repairable(&self, meta: &ChunkMeta, stored: u64, scan: &mut FullPass) {
        let holders = || meta.layout.pieces(stored).map(|(server, _)| server);
        // A repair needs a source and a further server. A chunk with surplus replicas needs no repair.
        if !(2..self.cluster.candidates().len()).contains(&holders().count())
            || (!meta.is_coded() && meta.layout.is_above(self.state.goal_of(meta)))
        {
            return;
        }
        let class = match meta.is_coded() {
            true => self.state.settings_at(meta.ino).cold_class(),
            false => self.state.class_of(meta),
        };
        let counted = &mut scan.layouts.repairable;
        for (server, bytes) in meta.layout.pieces(stored) {
            let at = usize::from(server.0);
            counted.resize_with(counted.len().max(at + 1), Default::default);
            let is_in_class =
                class.is_some() && self.state.servers.get(server).is_some_and(|it| it.class() == class);
            for data in &mut counted[at][..=usize::from(is_in_class)] {
                data.add(bytes, holders());
            }
        }
    }

    fn note_fragment_impacts(
        &self,
        meta: &ChunkMeta,
        stripe: &Stripe,
        health: &Health,
        bytes: u64,
        scan: &mut FullPass,
    ) {
        let fragments =
            stripe.numbered().filter(|(number, _)| health.fragments[usize::from(*number)].is_serving());
        let fragments: Vec<ServerNum> = fragments.map(|(_, fragment)| fragment.server).collect();
        let replicas =
            meta.layout.replicas().iter().zip(&health.replicas).filter(|(_, state)| state.is_serving());
        let replicas: Vec<ServerNum> = replicas.map(|(server, _)| server).collect();
        for (server, bytes) in meta.layout.pieces(bytes) {
            let others = |of: &[ServerNum]| self.count_others(of, server);
            let impact = scan.impact_mut(server);
            impact.bytes += bytes;
            impact.sole +=
                u64::from(others(&replicas) == 0 && others(&fragments) < stripe.shape.code.data.into());
            if !self.state.servers.is_draining(server) || stripe.number_on(server).is_none() {
                continue;
            }
            let is_fit = |to| self.is_on_free_host(stripe, server, to);
            match placement::check_target(self.cluster.visit_candidates(), is_fit) {
                _ if !health.is_readable() => impact.unready += 1,
                target => count_no_target(impact, target),
            }
        }
    }

    /// Returns whether `to` is on another host than the fragments that are not on `from`.
    fn is_on_free_host(&self, stripe: &Stripe, from: ServerNum, to: ServerNum) -> bool {
        let host = |server| self.state.servers.get(server).map(|server| server.site().host);
        stripe.numbered().all(|(_, fragment)| fragment.server == from || host(fragment.server) != host(to))
    }
}
