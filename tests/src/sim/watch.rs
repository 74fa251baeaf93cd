//! Checks invariants across the whole cluster after every event: I7, I8, I17, F5, E1 to E3, the equality of members, and those
//! that the nodes' own oracles report.

use dfs_master::core::state::chunks::ChunkMeta;
use dfs_proto::ids::{ChunkId, ServerNum};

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
                let has_advanced = self.follow_log();
                self.watch_grants();
                self.watch_team();
                let mut broken = self.watch_group(node);
                if has_advanced {
                    broken = broken.or_else(|| self.unfenced_server()).or_else(|| self.watch_members());
                    broken = broken.or_else(|| self.false_crash_loss());
                }
                let broken = broken.or_else(|| self.watch_layouts());
                broken.or_else(|| self.lease_wrongly_expired(node)).or_else(|| self.check_state())
            }
            Node::Server(num) => {
                if self.servers[usize::from(num)].lost_replicas() {
                    self.history.server_lost_power(num);
                }
                self.wrongly_deleted(num.into())
                    .or_else(|| self.unequal_member(num.into()))
                    .or_else(|| self.mirror_deleted_early())
            }
            Node::Client(_) => None,
        };
        if let Some((invariant, what)) = self.fabric.broken.take().or(broken) {
            self.violate(invariant, what);
        }
    }

    /// Returns whether the log has advanced, and if so updates the oracles' view of it.
    fn follow_log(&mut self) -> bool {
        let Some(state) = self.masters.state().filter(|state| state.applied != self.watched) else {
            return false;
        };
        self.watched = state.applied;
        self.chunk_map.update(&state.chunks);
        self.track_mirrors();
        true
    }

    /// Finds a server that may serve a chunk at a version older than the log's active one, or without being a member.
    /// Such a server was excluded or superseded before it was fenced. A machine that has been stalled since it requested
    /// its lease is exempt, because only R4 covers that case.
    fn unfenced_server(&mut self) -> Option<(&'static str, String)> {
        let (map, fabric) = (&self.chunk_map, &self.fabric);
        self.servers.iter_mut().filter(|server| server.has_lease(fabric)).find_map(|server| {
            let (has_run, num) = (server.take_has_run(), server.server_num());
            let check = |(chunk, meta): &(ChunkId, ChunkMeta)| {
                // A coded chunk is immutable, so its former members may serve it.
                let version =
                    server.active_version(*chunk).filter(|_| meta.is_active() && !meta.is_coded())?;
                let is_member = num.is_some_and(|num| meta.layout.replicas().contains(num));
                (version < meta.version || (version == meta.version && !is_member)).then(|| {
                    (
                        "I7",
                        format!("{:?} may serve {chunk} at {version:?}, the log has {meta:?}", server.node()),
                    )
                })
            };
            // A server that has not run since the last check serves what it served then.
            if has_run { map.all.iter().find_map(check) } else { map.changed().find_map(check) }
        })
    }

    /// Finds a chunk that is reported as lost in a crash, although no server has stopped or lost data, and the log is intact.
    fn false_crash_loss(&self) -> Option<(&'static str, String)> {
        let state = self.masters.state().filter(|_| self.history.losses.is_empty())?;
        // A new leader cannot tell whether a server that is not reconciled has restarted.
        let is_known = state.servers.iter().all(|server| server.reconciled);
        let is_reported = |chunk| is_known && state.durability.loss(chunk).is_some();
        let (chunk, meta) =
            self.chunk_map.changed().find(|(chunk, meta)| !meta.synced && is_reported(*chunk))?;
        Some(("F5", format!("{chunk} is reported as lost, although nothing has crashed: {meta:?}")))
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
