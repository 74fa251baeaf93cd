//! Accounts for replicas on servers in maintenance. They are expected back and are not re-replicated.
//!
//! Invariant: a chunk does not wait for such a server if fewer replicas than a write needs remain elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;

/// A chunk that is written goes on without a server that is about to go where so many stay: one could be the last good
/// one the moment after.
const STAY_AT_LEAST: usize = 2;

/// Replicas that are expected back from maintenance.
#[derive(Clone, Debug, Default)]
pub(crate) struct Away {
    /// Chunks that go on without a member in maintenance: its replica is to count again, and no other is made for it. A
    /// leader that takes over does not know, and has them made.
    without: BTreeMap<ChunkId, BTreeSet<ServerNum>>,
}

impl Away {
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.without.remove(&chunk);
    }
}

impl Core {
    /// Replicas of a chunk that count towards its goal: those that stay, and those that servers in maintenance will have
    /// again. Where too few are elsewhere, a server in maintenance counts for nothing.
    pub(crate) fn counting(&self, chunk: ChunkId, meta: &ChunkMeta) -> usize {
        let staying = meta.layout.holders().filter(|server| !self.should_leave(chunk, *server));
        if self.nobody_is_maintained() {
            return staying.count();
        }
        let (away, here): (Vec<ServerNum>, Vec<ServerNum>) =
            staying.partition(|server| self.is_maintained(*server));
        if here.len() < self.state.min_write(meta) {
            return here.len();
        }
        let without = self.replication.maintenance.without.get(&chunk);
        let back =
            without.map_or(0, |without| without.iter().filter(|s| !meta.layout.is_held_by(**s)).count());
        here.len() + away.len() + back
    }

    /// A chunk is about to go on with these members.
    pub(super) fn goes_on_with(&mut self, chunk: ChunkId, members: &[ServerNum]) {
        if self.nobody_is_maintained() {
            return;
        }
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        let goes = |server: &ServerNum| !members.contains(server) && self.is_maintained(*server);
        let gone: Vec<ServerNum> = meta.layout.holders().filter(goes).collect();
        if !gone.is_empty() {
            self.replication.maintenance.without.entry(chunk).or_default().extend(gone);
        }
    }

    /// Whether a chunk that is written should go on without a member that is about to go, or with another primary: then
    /// that server's stop costs no writer anything. All members serve.
    pub(crate) fn should_hand_over(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        if self.nobody_is_maintained() || !self.has_writer(meta) {
            return false;
        }
        let stay = |server: &ServerNum| !self.is_maintained(*server) && !self.should_leave(chunk, *server);
        let goes = |server: &ServerNum| self.is_maintained(*server);
        let stays = meta.layout.holders().filter(stay).count();
        let led = meta.layout.replicas().primary().is_some_and(|server| goes(&server));
        meta.layout.holders().any(|server| goes(&server))
            && (self.is_enough(meta, stays) || (led && stays > 0))
    }

    /// Of members that are chosen: those in maintenance lead nothing, and are no members of what is written, where that
    /// costs the chunk nothing that it needs.
    pub(super) fn put_maintained_last<T>(
        &self,
        chunk: ChunkId,
        members: &mut Vec<T>,
        server: impl Fn(&T) -> ServerNum,
    ) {
        if self.nobody_is_maintained() {
            return;
        }
        let written = self.state.chunks.get(chunk).filter(|meta| self.has_writer(meta));
        let stays = members.iter().filter(|member| !self.is_maintained(server(member))).count();
        if written.is_some_and(|meta| self.is_enough(&meta, stays)) {
            members.retain(|member| !self.is_maintained(server(member)));
        } else {
            members.sort_by_key(|member| self.is_maintained(server(member)));
        }
    }

    fn is_enough(&self, meta: &ChunkMeta, stays: usize) -> bool {
        stays >= self.state.min_write(meta).max(STAY_AT_LEAST)
    }

    /// Stops counting the excluded replicas of servers whose maintenance has ended.
    pub(crate) fn stop_awaiting_returns(&mut self) {
        let servers = &self.state.servers;
        self.replication.maintenance.without.retain(|_, without| {
            without.retain(|server| servers.maintenance(*server).is_some());
            !without.is_empty()
        });
    }
}
