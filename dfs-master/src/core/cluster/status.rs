//! Queries about the availability and free space of chunk servers.

use std::collections::BTreeSet;

use dfs_proto::admin::ReplicaReport;
use dfs_proto::ids::ServerNum;

use super::liveness::{LiveServer, Liveness};
use crate::core::Core;

/// A refused server counts as waiting for this long. It retries about once a second.
const WAITING_MS: u64 = 5_000;

impl Core {
    /// Returns whether only the hold keeps the server from being up. Servers get time for a first attempt.
    pub(crate) fn is_waiting(&self, server: ServerNum) -> bool {
        let first = self.engine.hold().is_active().then_some(self.engine.elected());
        let attempt = self.engine.hold().last_attempt(server).or(first);
        attempt.is_some_and(|at| self.now.mono.ms_since(at) < WAITING_MS)
            && !self.cluster.servers.is_up(server, self.now.mono)
    }

    /// Returns whether all of the server's replicas should move: it is being drained, or none of its disks accepts
    /// writes.
    pub(crate) fn is_being_emptied(&self, server: ServerNum) -> bool {
        let read_only = self.cluster.servers.get(server).is_some_and(LiveServer::is_read_only);
        read_only || self.state.servers.is_draining(server)
    }

    pub(crate) fn is_in_maintenance(&self, server: ServerNum) -> bool {
        self.state.servers.maintenance(server).is_some()
    }

    pub(crate) fn no_server_in_maintenance(&self) -> bool {
        self.state.servers.maintained().next().is_none()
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
                && !self.is_being_emptied(other.num)
                && !self.is_in_maintenance(other.num)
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
            for disk in live.iter().flat_map(|live| &live.disks).filter(|disk| disk.failed.is_none()) {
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

    /// Returns whether the server has writable disks, and all of them are full.
    pub(crate) fn is_full(&self, server: ServerNum) -> bool {
        let candidate = self.cluster.candidate(server);
        candidate.is_some_and(|candidate| candidate.total_bytes > 0 && candidate.usable_bytes() == 0)
    }
}
