//! Checks invariants across the whole cluster after every event: I7, I8, I17, E1 to E3, the equality of members, and those
//! that the nodes' own oracles report.

use dfs_proto::ids::{ChunkId, ChunkVersion, ServerNum};

use super::fabric::Node;
use super::server::Server;
use super::world::World;

impl World {
    /// Checks the invariants after an event at `node`.
    pub(super) fn watch(&mut self, node: Node) {
        let broken = match node {
            _ if self.is_rolled_back => None,
            Node::Master(_) => {
                self.track_backfills();
                self.record_sole_members();
                self.watch_grants();
                let broken = self
                    .watch_group(node)
                    .or_else(|| self.unfenced_server())
                    .or_else(|| self.watch_members())
                    .or_else(|| self.watch_layouts());
                broken.or_else(|| self.lease_wrongly_expired(node)).or_else(|| self.check_state())
            }
            Node::Server(num) => {
                if self.servers[usize::from(num)].lost_replicas() {
                    self.history.server_lost_power(num);
                }
                self.wrongly_deleted(num.into()).or_else(|| self.unequal_member(num.into()))
            }
            Node::Client(_) => None,
        };
        if let Some((invariant, what)) = self.fabric.broken.take().or(broken) {
            self.violate(invariant, what);
        }
    }

    /// Records the servers that are the only member of a config, if the log has advanced. No other server has their
    /// record of completed writes.
    fn record_sole_members(&mut self) {
        let Some(state) = self.masters.state().filter(|state| state.applied != self.watched) else { return };
        for (_, meta) in state
            .chunks
            .iter_from(ChunkId(0))
            .filter(|(_, meta)| meta.layout.replicas().len() == 1 && !meta.is_coded())
        {
            let only =
                self.servers.iter().find(|server| server.server_num() == meta.layout.replicas().primary());
            if let Some(Node::Server(num)) = only.map(Server::node) {
                self.history.server_is_alone(num);
            }
        }
    }

    /// Finds a server that may serve a chunk at a version older than the log's active one, or without being a member.
    /// Such a server was excluded or superseded before it was fenced.
    fn unfenced_server(&mut self) -> Option<(&'static str, String)> {
        let state = self.masters.state()?;
        if state.applied == self.watched {
            return None;
        }
        self.watched = state.applied;
        // A coded chunk is immutable, so its former members may serve it.
        for (chunk, meta) in
            state.chunks.iter_from(ChunkId(0)).filter(|(_, meta)| meta.is_active() && !meta.is_coded())
        {
            for server in &self.servers {
                let serves = server.serves(&self.fabric, chunk);
                let member = server.server_num().is_some_and(|num| meta.layout.replicas().contains(num));
                let wrong =
                    |version: &ChunkVersion| *version < meta.version || (*version == meta.version && !member);
                if let Some(version) = serves.filter(wrong) {
                    let node = server.node();
                    return Some((
                        "I7",
                        format!("{node:?} may serve {chunk} at {version:?}, the log has {meta:?}"),
                    ));
                }
            }
        }
        None
    }

    /// Finds a server that has a valid lease which the master considers expired.
    fn lease_wrongly_expired(&self, master: Node) -> Option<(&'static str, String)> {
        let core = self.masters.get(master)?.core()?;
        core.serves_at(self.fabric.clock_of(master))?;
        let wrong = |server: &&Server| {
            server.server_num().is_some_and(|num| core.is_lease_over(num)) && server.has_lease(&self.fabric)
        };
        let server = self.servers.iter().find(wrong)?;
        Some(("I8", format!("{:?} has a lease that the master takes for over", server.node())))
    }

    /// Finds a deleted replica that was still a member of its chunk, or whose chunk is unknown and has no tombstone.
    fn wrongly_deleted(&mut self, at: usize) -> Option<(&'static str, String)> {
        let (server, trashed) = self.servers[at].take_trashed()?;
        let state = self.masters.state()?;
        let wrong = |chunk: &ChunkId| match state.chunks.get(*chunk) {
            Some(meta) => meta.layout.replicas().contains(server),
            None if state.is_allocated(*chunk) => true,
            // A clock that jumps ahead can expire the tombstone while its deletion is in flight.
            None => state.tombstones.get(*chunk).is_none() && !self.shape.wrong_clocks,
        };
        let chunk = trashed.into_iter().find(wrong)?;
        Some(("I17", deleted(server, chunk)))
    }
}

fn deleted(server: ServerNum, chunk: ChunkId) -> String {
    format!("{server} deleted its replica of {chunk}, which is a member's or of a chunk without a tombstone")
}
