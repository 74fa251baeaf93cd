//! Decides when a drained server can be removed.
//!
//! Invariant: a server is reported as removable only when durably no configuration in the log includes it.

use dfs_proto::ids::ServerNum;

use crate::core::Core;

impl Core {
    /// Whether durably no configuration names the server, which is drained.
    pub(crate) fn is_removable(&self, server: ServerNum) -> bool {
        if !self.state.servers.is_draining(server) || self.state.chunks.replicas_on(server) != 0 {
            return false;
        }
        // Copies that were begun before the order: by this leader, or by one before as a walk found them.
        let copying = self.replication.backfills.copies_to().contains_key(&server)
            || self.cluster.census().stake(server).is_none_or(|stake| stake.coming > 0);
        !copying
    }

    /// Whether the server was emptied on purpose, is down, and nobody misses it: it is not waited for.
    pub(crate) fn is_gone(&self, server: ServerNum) -> bool {
        let is_empty = || self.is_removable(server) && self.given_up_on(server) == 0;
        !self.cluster.servers().is_up(server, self.now.mono) && (self.is_unlisted(server) || is_empty())
    }

    /// Replicas there that are for a person to look at.
    pub(crate) fn given_up_on(&self, server: ServerNum) -> u64 {
        self.state.given_up.values().filter(|servers| servers.contains(&server)).count() as u64
    }
}
