//! Tracks the servers that accept new replicas, and selects among them. Resets servers that have been down
//! for too long.

use dfs_proto::ids::ServerNum;
use dfs_proto::status::Status;

use super::Cluster;
use super::liveness::{Incarnation, Inventory, Standing};
use crate::core::Core;
use crate::core::placement::{self, Candidate, NoPlace};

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
        self.choose_after(holders, &[], want, least)
    }

    /// Chooses servers for a chunk whose predecessors in the file are on `before`, nearest first.
    pub(crate) fn choose_after(
        &mut self,
        holders: &[ServerNum],
        before: &[ServerNum],
        want: usize,
        least: usize,
    ) -> Result<Vec<ServerNum>, Status> {
        placement::choose_after(&self.candidates, holders, before, want, least, &mut self.rng).map_err(
            |why| match why {
                NoPlace::Servers => Status::NoServers,
                NoPlace::Space => Status::NoSpace,
                NoPlace::Disks => Status::DiskFailed,
            },
        )
    }
}

impl Core {
    /// Turns `NoSpace` into `Recovering` while a new leader does not know the space of all servers that may be running.
    pub(crate) fn defer_no_space(&self, status: Status) -> Status {
        let (now, Cluster { servers, candidates, .. }) = (self.now.mono, &self.cluster);
        let is_expected = |server: &crate::core::state::servers::Server| {
            !server.draining
                && !self.is_maintained(server.num)
                && servers.get(server.num).is_some_and(|live| live.standing(now) != Standing::Gone)
        };
        let is_early = status == Status::NoSpace
            && now.ms_since(servers.elected()) < INVENTORY_WAIT_MS
            && self.state.servers.iter().filter(|server| is_expected(server)).count() > candidates.len();
        if is_early { Status::Recovering } else { status }
    }

    /// Who can take new replicas now.
    pub(crate) fn refresh_candidates(&mut self) {
        let now = self.now.mono;
        let candidate = |server: &crate::core::state::servers::Server| {
            let live = self.cluster.servers.get(server.num)?;
            // A single master's log may have been rolled back. An inventory can show that, and then no id may be issued.
            let told = (live.inventory == Inventory::Complete || live.continued) && !server.draining;
            let told = told && !self.is_maintained(server.num);
            if live.standing(now) != Standing::Up || !live.is_reachable() || !told {
                return None;
            }
            let (total_bytes, free_bytes) = live.space();
            Some(Candidate {
                server: server.num,
                rack: server.label("rack").map(str::to_owned),
                host: server.host(),
                total_bytes,
                free_bytes,
                utilisation_permille: live.load.utilisation_permille,
                stalled: live.disks.iter().filter(|disk| disk.failed.is_none()).all(|disk| disk.stalled),
            })
        };
        self.cluster.candidates = self.state.servers.iter().filter_map(candidate).collect();
    }

    /// A server that was gone for long enough to be repaired around begins anew when it comes back: what
    /// waited to be told to it would only grow.
    pub(crate) fn settle_lost_servers(&mut self) {
        let (now, delay_ms) = (self.now.mono, self.config.repair_delay_ms);
        for (_, live) in self.cluster.servers.iter_mut() {
            let gone = live.standing(now) == Standing::Gone && live.conn.is_none();
            if gone && live.boot.is_some() && now.ms_since(live.heard) >= delay_ms {
                live.boot = None;
                live.incarnation = Incarnation(live.incarnation.0.wrapping_add(1).max(1));
                live.events.clear();
            }
        }
    }
}
