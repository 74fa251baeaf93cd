//! Decides when a drained server can be removed.
//!
//! Invariant: a server is reported as removable only when durably no configuration in the log includes it, and no unresolved conflict
//! needs its version.

use dfs_proto::ids::ServerNum;

use crate::core::Core;

impl Core {
    /// Returns whether the server is draining and durably in no configuration.
    pub(crate) fn is_removable(&self, server: ServerNum) -> bool {
        if !self.state.servers.is_draining(server) || self.state.chunks.replicas_on(server) != 0 {
            return false;
        }
        // Backfills from before the drain: this leader's, and a previous leader's that the scan has found.
        let copying = self.replication.backfills.count_by_target().contains_key(&server)
            || self.replication.backfills.builds_on(server) > 0
            || self.cluster.census().impact(server).is_none_or(|impact| impact.coming > 0);
        !copying && self.unresolved_versions_on(server) == 0
    }

    /// Counts the unresolved conflicts of which the server keeps a version. Each may be the only one with the current data.
    pub(crate) fn unresolved_versions_on(&self, server: ServerNum) -> u64 {
        let conflicts = self.state.unresolved_conflicts();
        conflicts.filter(|(_, conflict)| conflict.keepers().any(|keeper| keeper == server)).count() as u64
    }

    /// Returns whether the server is down and was emptied on purpose, so that nothing waits for it.
    pub(crate) fn is_gone(&self, server: ServerNum) -> bool {
        let is_empty = || self.is_removable(server) && self.discarded_replicas_on(server) == 0;
        !self.cluster.servers().is_up(server, self.now.mono) && (self.is_unlisted(server) || is_empty())
    }

    /// Counts the server's replicas of discarded chunks, which are kept for an operator to inspect.
    pub(crate) fn discarded_replicas_on(&self, server: ServerNum) -> u64 {
        self.state.accepted_losses.values().filter(|servers| servers.contains(&server)).count() as u64
    }
}
