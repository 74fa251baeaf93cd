//! Queries about the availability and free space of chunk servers.

use std::collections::BTreeSet;

use dfs_proto::admin::ReplicaReport;
use dfs_proto::ids::ServerNum;
use dfs_proto::units::Micros;

use super::Cluster;
use super::liveness::{Incarnation, LiveServer};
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
        self.servers.get(server).is_some_and(|live| live.working_disks().any(|disk| disk.stalled))
    }

    /// Returns whether applications keep the server busy enough for background work to yield.
    pub(crate) fn is_used_by_applications(&self, server: ServerNum) -> bool {
        let live = self.servers.get(server);
        live.is_some_and(|live| live.load.client_requests_per_s >= DEFERRING_REQUESTS_PER_S)
    }

    /// Returns the utilisation in permille that the server last reported.
    pub(crate) fn utilisation(&self, server: ServerNum) -> Option<u16> {
        self.servers.get(server).map(|live| live.load.utilisation_permille)
    }

    /// Returns whether a server that is gone is no longer expected back after `ms`.
    pub(crate) fn is_absent_for(&self, state: &State, server: ServerNum, ms: u64, now: Micros) -> bool {
        state.servers.is_draining(server) || self.servers.is_absent_for(server, ms, now)
    }
}

impl Core {
    pub(crate) fn is_up(&self, server: ServerNum) -> bool {
        self.cluster.servers.is_up(server, self.now.mono)
    }

    /// Returns whether a server that is gone is no longer expected back after the repair delay.
    pub(crate) fn is_past_repair_delay(&self, server: ServerNum) -> bool {
        self.cluster.is_absent_for(&self.state, server, self.config.repair_delay_ms, self.now.mono)
    }

    /// Returns whether only the hold keeps the server from being up. Servers get time for a first attempt.
    pub(crate) fn is_waiting(&self, server: ServerNum) -> bool {
        let first = self.engine.hold().is_active().then_some(self.engine.elected());
        let attempt = self.engine.hold().last_attempt(server).or(first);
        attempt.is_some_and(|at| self.now.mono.ms_since(at) < WAITING_MS) && !self.is_up(server)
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
            up: self.is_up(server),
            damaged: false,
        }
    }

    /// Counts the other servers that accept replicas.
    pub(crate) fn other_targets(&self, server: ServerNum) -> usize {
        let takes = |other: &ServerNum| {
            *other != server
                && !self.cluster.is_being_emptied(&self.state, *other)
                && !self.state.is_in_maintenance(*other)
                && self.is_up(*other)
        };
        self.state.servers.iter().map(|other| other.num).filter(takes).count()
    }

    /// Returns the total and free bytes of the servers that are up. A shared filesystem counts once.
    pub(crate) fn space(&self) -> (u64, u64) {
        self.memoized(|memos| &memos.space, || self.sum_space())
    }

    fn sum_space(&self) -> (u64, u64) {
        let (mut total, mut free, mut seen) = (0, 0, BTreeSet::new());
        for server in self.state.servers.iter() {
            let live = self.cluster.servers.get_up(server.num, self.now.mono);
            for disk in live.iter().flat_map(|live| live.usable_disks()) {
                // Directories with project quotas have one device but report their own sizes.
                let filesystem = disk.device.map(|device| (server.info.os_boot, device, disk.total_bytes));
                if filesystem.is_none_or(|filesystem| seen.insert(filesystem)) {
                    total += disk.total_bytes;
                    free += disk.free_bytes;
                }
            }
        }
        (total, free)
    }
}
