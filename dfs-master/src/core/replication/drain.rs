//! Decides when a drained server can be removed.
//!
//! Invariant: a server is reported as removable only when durably no configuration in the log includes it, and no unresolved conflict
//! needs its version.

use dfs_proto::ids::ServerNum;

use super::ReplicaView;

impl ReplicaView<'_> {
    /// Returns whether the server is draining and durably in no configuration.
    pub(crate) fn is_removable(&self, server: ServerNum) -> bool {
        if !self.state.servers.is_draining(server) || self.state.chunks.replicas_on(server) != 0 {
            return false;
        }
        // Backfills from before the drain: this leader's, and a previous leader's that the scan has found.
        let copying = self.replication.backfills.count_by_target().contains_key(&server)
            || self.replication.backfills.builds_on(server) > 0
            || self.cluster.census().impact(server).is_none_or(|impact| impact.coming > 0);
        !copying && self.state.unresolved_versions_on(server) == 0
    }

    /// Returns whether the server is down and was emptied on purpose, so that nothing waits for it.
    pub(crate) fn is_gone(&self, server: ServerNum) -> bool {
        let is_empty = || self.is_removable(server) && self.state.discarded_replicas_on(server) == 0;
        !self.is_up(server) && (self.cluster.is_unlisted(self.state, server, self.now.mono) || is_empty())
    }
}
