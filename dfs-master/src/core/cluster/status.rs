//! Queries about the availability and free space of chunk servers.

use std::collections::BTreeSet;

use dfs_proto::admin::ReplicaReport;
use dfs_proto::ids::ServerNum;
use dfs_proto::units::Micros;

use super::Cluster;
use super::liveness::{Incarnation, LiveServer, Liveness};
use crate::core::Core;
use crate::core::state::State;

/// A refused server counts as waiting for this long. It retries about once a second.
const WAITING_MS: u64 = 5_000;

/// Conversions and comparisons yield on a server with this many application requests. A trickle must not stretch them over months.
const DEFERRING_REQUESTS_PER_S: u64 = 25;

impl Cluster {
    /// Returns whether all of the server's replicas should move: it is being drained, or none of its disks accepts
    /// writes.
    pub(crate) fn is_being_emptied(&self, state: &State, server: ServerNum) -> bool {
        let read_only = self.servers.get(server).is_some_and(LiveServer::is_read_only);
        read_only || state.servers.is_draining(server)
    }

    /// Returns whether the server has writable disks, and all of them are full.
    pub(crate) fn is_full(&self, server: ServerNum) -> bool {
        let candidate = self.candidate(server);
        candidate.is_some_and(|candidate| candidate.total_bytes > 0 && candidate.usable_bytes() == 0)
    }

    /// Returns whether the server has registered with this leader at any time.
    pub(crate) fn has_registered(&self, server: ServerNum) -> bool {
        self.servers.get(server).is_some_and(|live| live.incarnation != Incarnation(0))
    }

    /// Returns whether the server reports a disk that does not respond.
    pub(crate) fn is_stalled(&self, server: ServerNum) -> bool {
        let disks = self.servers.get(server).into_iter().flat_map(|live| &live.disks);
        disks.filter(|disk| disk.failed.is_none()).any(|disk| disk.stalled)
    }

    /// Returns whether applications keep the server busy enough for background work to yield.
    pub(crate) fn is_used_by_applications(&self, server: ServerNum) -> bool {
        self.servers
            .get(server)
            .is_some_and(|live| live.load.client_requests_per_s >= DEFERRING_REQUESTS_PER_S)
    }

    /// Returns whether a server that is gone is no longer expected back after `ms`.
    pub(crate) fn is_absent_for(&self, state: &State, server: ServerNum, ms: u64, now: Micros) -> bool {
        state.servers.is_draining(server) || self.servers.is_absent_for(server, ms, now)
    }
}

impl Core {
    /// Returns whether only the hold keeps the server from being up. Servers get time for a first attempt.
    pub(crate) fn is_waiting(&self, server: ServerNum) -> bool {
        let first = self.engine.hold().is_active().then_some(self.engine.elected());
        let attempt = self.engine.hold().last_attempt(server).or(first);
        attempt.is_some_and(|at| self.now.mono.ms_since(at) < WAITING_MS)
            && !self.cluster.servers.is_up(server, self.now.mono)
    }

    /// Returns why a storage class is refused: no server has it. This also bounds the names that the log stores.
    pub(crate) fn refuse_class(&self, class: &str) -> Option<String> {
        let known: BTreeSet<&str> = self.listed_servers().filter_map(|server| server.class()).collect();
        (!known.contains(class)).then(|| {
            let names = known.into_iter().collect::<Vec<_>>().join(", ");
            let known = if names.is_empty() { String::new() } else { format!(", or use one of: {names}") };
            format!("no server has the class {class:.64}; start its servers with `--label class={class:.64}`{known}")
        })
    }

    pub(crate) fn replica_report(&self, server: ServerNum) -> ReplicaReport {
        let info = self.state.servers.get(server).map(|server| &server.info);
        ReplicaReport {
            server,
            name: info.map(|info| info.name.clone()).unwrap_or_default(),
            tcp: info.map(|info| info.tcp.clone()).unwrap_or_default(),
            up: self.cluster.servers.is_up(server, self.now.mono),
            damaged: false,
        }
    }

    /// Counts the other servers that accept replicas.
    pub(crate) fn other_targets(&self, server: ServerNum) -> usize {
        let takes = |other: &crate::core::state::servers::Server| {
            other.num != server
                && !self.cluster.is_being_emptied(&self.state, other.num)
                && !self.state.is_in_maintenance(other.num)
                && self.cluster.servers.is_up(other.num, self.now.mono)
        };
        self.state.servers.iter().filter(|other| takes(other)).count()
    }

    /// Returns the total and free bytes of the servers that are up. A shared filesystem counts once.
    pub(crate) fn space(&self) -> (u64, u64) {
        self.memoized(|memos| &memos.space, || self.sum_space())
    }

    fn sum_space(&self) -> (u64, u64) {
        let (mut total, mut free, mut seen) = (0, 0, BTreeSet::new());
        for server in self.state.servers.iter() {
            let live = self
                .cluster
                .servers
                .get(server.num)
                .filter(|live| live.liveness(self.now.mono) == Liveness::Up);
            for disk in live.iter().flat_map(|live| live.usable_disks()) {
                // Directories with project quotas have one device but report their own sizes.
                if disk
                    .device
                    .is_none_or(|device| seen.insert((server.info.os_boot, device, disk.total_bytes)))
                {
                    total += disk.total_bytes;
                    free += disk.free_bytes;
                }
            }
        }
        (total, free)
    }
}
