//! Tracks the servers that accept new replicas, and selects among them. Resets servers that have been down
//! for too long.

use dfs_proto::ids::ServerNum;
use dfs_proto::status::Status;

use super::Cluster;
use super::liveness::{Incarnation, Inventory, Liveness};
use crate::core::Core;
use crate::core::placement::{self, Candidate, NoTarget};

/// A new leader waits at most this long for servers' inventories before it tells a writer that there is no space.
const INVENTORY_WAIT_MS: u64 = 30_000;

impl Cluster {
    /// Chooses servers for `want` more replicas, and at least `least`, besides `holders`.
    pub(crate) fn choose(
        &mut self,
        holders: &[ServerNum],
        want: usize,
        least: usize,
    ) -> Result<Vec<ServerNum>, Status> {
        self.choose_after(holders, &[], None, want, least)
    }

    /// Like [`Self::choose_after`] without predecessors, among the servers that pass `is_fit`.
    pub(crate) fn choose_among(
        &self,
        is_fit: impl Fn(&Candidate) -> bool,
        holders: &[ServerNum],
        class: Option<&str>,
        (want, least): (usize, usize),
        mut rng: placement::Rng,
    ) -> Option<Vec<ServerNum>> {
        let fit: Vec<Candidate> = self.candidates.iter().filter(|it| is_fit(it)).cloned().collect();
        placement::choose_after(&fit, holders, &[], class, want, least, &mut rng).ok()
    }

    /// Chooses servers for a chunk whose predecessors in the file are on `before`, nearest first. It prefers those of `class`.
    pub(crate) fn choose_after(
        &mut self,
        holders: &[ServerNum],
        before: &[ServerNum],
        class: Option<&str>,
        want: usize,
        least: usize,
    ) -> Result<Vec<ServerNum>, Status> {
        placement::choose_after(&self.candidates, holders, before, class, want, least, &mut self.rng).map_err(
            |why| match why {
                NoTarget::Servers => Status::NoServers,
                NoTarget::Space => Status::NoSpace,
                NoTarget::Disks => Status::DiskFailed,
            },
        )
    }
}

impl Core {
    /// Turns `NoSpace` into `Recovering` while [`Self::is_space_unknown`].
    pub(crate) fn defer_no_space(&self, status: Status) -> Status {
        if status == Status::NoSpace && self.is_space_unknown() { Status::Recovering } else { status }
    }

    /// Returns whether a new leader still lacks the free space of a server that may be running.
    pub(crate) fn is_space_unknown(&self) -> bool {
        let (now, Cluster { servers, candidates, .. }) = (self.now.mono, &self.cluster);
        let is_expected = |server: &crate::core::state::servers::Server| {
            !server.draining
                && !self.is_in_maintenance(server.num)
                && servers.get(server.num).is_some_and(|live| live.liveness(now) != Liveness::Gone)
        };
        now.ms_since(servers.elected()) < INVENTORY_WAIT_MS
            && self.state.servers.iter().filter(|server| is_expected(server)).count() > candidates.len()
    }

    /// Recomputes the servers that accept new replicas.
    pub(crate) fn refresh_candidates(&mut self) {
        let now = self.now.mono;
        let candidate = |server: &crate::core::state::servers::Server| {
            let live = self.cluster.servers.get(server.num)?;
            // A single master's log may have been rolled back. An inventory can show that, and then no id may be issued.
            let is_eligible = (live.inventory == Inventory::Complete || live.continued) && !server.draining;
            let is_eligible = is_eligible && !self.is_in_maintenance(server.num);
            if live.liveness(now) != Liveness::Up || !live.is_reachable() || !is_eligible {
                return None;
            }
            let (total_bytes, free_bytes) = live.space();
            Some(Candidate {
                server: server.num,
                rack: server.label("rack").map(str::to_owned),
                host: server.host(),
                class: server.class().map(str::to_owned),
                total_bytes,
                free_bytes,
                utilisation_permille: live.load.utilisation_permille,
                stalled: live.disks.iter().filter(|disk| disk.failed.is_none()).all(|disk| disk.stalled),
            })
        };
        self.cluster.candidates = self.state.servers.iter().filter_map(candidate).collect();
    }

    /// Resets the servers that have been down for longer than the repair delay, so that their event queues stop
    /// growing. They must register again.
    pub(crate) fn reset_lost_servers(&mut self) {
        let (now, delay_ms) = (self.now.mono, self.config.repair_delay_ms);
        for (_, live) in self.cluster.servers.iter_mut() {
            let gone = live.liveness(now) == Liveness::Gone && live.conn.is_none();
            if gone && live.boot.is_some() && now.ms_since(live.heard) >= delay_ms {
                live.boot = None;
                live.incarnation = Incarnation(live.incarnation.0.wrapping_add(1).max(1));
                live.events.clear();
            }
        }
    }
}
