//! Accounts for replicas on servers in maintenance. They are expected back and are not re-replicated.
//!
//! Invariant: a chunk does not wait for such a server if fewer replicas than a write needs remain elsewhere.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::recovery::Process;
use super::{Context, ReplicaView, Replication};
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;

/// A chunk that is being written excludes a server in maintenance only if this many members remain. A single one could
/// be the last good replica a moment later.
const STAY_AT_LEAST: usize = 2;

impl Replication {
    /// Stops counting the excluded replicas of servers whose maintenance has ended.
    pub(crate) fn stop_awaiting_returns(&mut self, state: &State) {
        self.awaited_returns.retain(|_, excluded| {
            excluded.retain(|server| state.servers.maintenance(*server).is_some());
            !excluded.is_empty()
        });
    }

    /// Records the servers in maintenance that a new configuration with `members` excludes.
    pub(super) fn await_returns(&mut self, state: &State, chunk: ChunkId, members: &[ServerNum]) {
        if state.no_server_in_maintenance() {
            return;
        }
        let Some(meta) = state.chunks.get(chunk) else { return };
        let goes = |server: &ServerNum| !members.contains(server) && state.is_in_maintenance(*server);
        let gone: Vec<ServerNum> = meta.layout.holders().filter(goes).collect();
        if !gone.is_empty() {
            self.awaited_returns.entry(chunk).or_default().extend(gone);
        }
    }
}

impl Context<'_> {
    /// Sorts members in maintenance last, so that they do not become the primary. Removes them instead if the chunk is
    /// being written and enough others remain.
    pub(super) fn put_maintained_last(&self, chunk: ChunkId, members: &mut Vec<Process>) {
        if self.state.no_server_in_maintenance() {
            return;
        }
        let written = self.state.chunks.get(chunk).filter(|meta| self.has_writer(meta));
        let stays = members.iter().filter(|member| !self.state.is_in_maintenance(member.server)).count();
        if written.is_some_and(|meta| self.is_enough(&meta, stays)) {
            members.retain(|member| !self.state.is_in_maintenance(member.server));
        } else {
            members.sort_by_key(|member| self.state.is_in_maintenance(member.server));
        }
    }

    fn is_enough(&self, meta: &ChunkMeta, stays: usize) -> bool {
        stays >= self.state.min_write(meta).max(STAY_AT_LEAST)
    }
}

impl ReplicaView<'_> {
    /// Counts the replicas towards a chunk's goal: those that stay, and those expected back from maintenance. Servers
    /// in maintenance do not count if fewer replicas than a write needs are elsewhere.
    pub(crate) fn effective_replicas(&self, chunk: ChunkId, meta: &ChunkMeta) -> usize {
        let staying = meta.layout.holders().filter(|server| !self.should_leave(chunk, *server));
        if self.state.no_server_in_maintenance() {
            return staying.count();
        }
        let (in_maintenance, in_service): (Vec<ServerNum>, Vec<ServerNum>) =
            staying.partition(|server| self.state.is_in_maintenance(*server));
        if in_service.len() < self.state.min_write(meta) {
            return in_service.len();
        }
        let excluded = self.replication.awaited_returns.get(&chunk);
        let returning =
            excluded.map_or(0, |excluded| excluded.iter().filter(|s| !meta.layout.is_held_by(**s)).count());
        in_service.len() + in_maintenance.len() + returning
    }

    /// Returns whether a chunk that is being written should exclude a member in maintenance, or change its primary.
    /// That server can then stop without delaying a writer. Requires that all members serve.
    pub(crate) fn should_hand_over(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        if self.state.no_server_in_maintenance() || !self.has_writer(meta) {
            return false;
        }
        let stay =
            |server: &ServerNum| !self.state.is_in_maintenance(*server) && !self.should_leave(chunk, *server);
        let goes = |server: &ServerNum| self.state.is_in_maintenance(*server);
        let stays = meta.layout.holders().filter(stay).count();
        let led = meta.layout.replicas().primary().is_some_and(|server| goes(&server));
        meta.layout.holders().any(|server| goes(&server))
            && (self.is_enough(meta, stays) || (led && stays > 0))
    }
}
