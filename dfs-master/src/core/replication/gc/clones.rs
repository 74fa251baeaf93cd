//! Space for copy-on-write: waits for the deletions that make a clone fit, and deletes discarded clones without delay.

use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};

use super::{Gc, Need, Purge, TOMBSTONES_PER_ROUND};
use crate::core::replication::Context;
use crate::core::state::State;

impl Gc {
    /// Returns the newest unfinished tombstones of discarded clones. Old ones wait for servers that are down.
    pub(super) fn next_discarded(&mut self) -> Vec<(LogIndex, ChunkId)> {
        self.discarded.retain(|key| self.unfinished.contains(key));
        self.discarded.iter().rev().take(TOMBSTONES_PER_ROUND).copied().collect()
    }

    /// Exempts a clone that was never part of a file from the deletion delay and from its servers' trash.
    pub(crate) fn discard_clone(&mut self, state: &State, chunk: ChunkId) {
        let made = state.tombstones.get(chunk).map(|tombstone| (tombstone.index, chunk));
        self.discarded.extend(made);
    }

    /// Adds the replica of a clone that is being discarded to a server's pending deletions.
    pub(crate) fn expect_deletion(&mut self, server: ServerNum, chunk: ChunkId, bytes: u64) {
        self.reclaim.add(server, chunk, u32::try_from(bytes).ok());
    }

    /// Expedites deletions on a member that has no space for a clone. Returns whether the writer should wait.
    pub(crate) fn awaits_space_for_clone(
        &mut self,
        cx: &Context<'_>,
        server: ServerNum,
        bytes: u64,
        purge: Purge,
    ) -> bool {
        if cx.fits(server, bytes) {
            // One of its disks is full, or the reported free space is outdated.
            self.try_to_free(cx, server, bytes.max(1), purge, &self.orphan_bytes(cx))
                && self.may_wait_uncertain(server, cx.now.mono)
        } else {
            self.awaits_space(cx, Need::Bytes(bytes), purge, |other| other == server)
        }
    }

    /// Expedites deletions on the other servers that lack `bytes`. Returns whether the writer should wait.
    pub(crate) fn awaits_space_elsewhere(
        &mut self,
        cx: &Context<'_>,
        holders: &[ServerNum],
        bytes: u64,
    ) -> bool {
        self.awaits_space(cx, Need::Bytes(bytes), Purge::IfNeeded, |server| !holders.contains(&server))
    }
}

impl Context<'_> {
    /// Returns whether the server's last heartbeat shows space for `bytes`.
    pub(crate) fn fits(&self, server: ServerNum, bytes: u64) -> bool {
        self.cluster.servers().get(server).is_some_and(|live| Need::Bytes(bytes).deficit(live.space()) == 0)
    }
}
