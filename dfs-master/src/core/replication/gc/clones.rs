//! Space for copy-on-write: waits for the deletions that make a clone fit, and deletes discarded clones without delay.

use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};

use super::{Gc, Need, Purge, TOMBSTONES_PER_ROUND};
use crate::core::Core;
use crate::core::state::chunks::ChunkSlot;

impl Gc {
    /// Returns the newest unfinished tombstones of discarded clones. Old ones wait for servers that are down.
    pub(super) fn next_discarded(&mut self) -> Vec<(LogIndex, ChunkId)> {
        self.discarded.retain(|key| self.unfinished.contains(key));
        self.discarded.iter().rev().take(TOMBSTONES_PER_ROUND).copied().collect()
    }
}

impl Core {
    /// Exempts a clone that was never part of a file from the deletion delay and from its servers' trash.
    pub(crate) fn discard_clone(&mut self, chunk: ChunkId) {
        let made = self.state.tombstones.get(chunk).map(|tombstone| (tombstone.index, chunk));
        self.replication.gc.discarded.extend(made);
    }

    /// Adds the replica of a clone that is being discarded to a server's pending deletions.
    pub(crate) fn expect_deletion(&mut self, server: ServerNum, chunk: ChunkId, bytes: u64) {
        self.replication.gc.reclaim.add(server, chunk, u32::try_from(bytes).ok());
    }

    /// Estimates the disk usage of one replica of the chunk in a slot.
    pub(crate) fn replica_size(&self, slot: ChunkSlot) -> u64 {
        self.replica_sizes(slot.ino, slot.index).next().map_or(0, |(_, bytes)| bytes.into())
    }

    /// Returns whether the server's last heartbeat shows space for `bytes`.
    pub(crate) fn fits(&self, server: ServerNum, bytes: u64) -> bool {
        self.cluster.servers().get(server).is_some_and(|live| Need::Bytes(bytes).deficit(live.space()) == 0)
    }

    /// Expedites deletions on a member that has no space for a clone. Returns whether the writer should wait.
    pub(crate) fn awaits_space_for_clone(&mut self, server: ServerNum, bytes: u64, purge: Purge) -> bool {
        if self.fits(server, bytes) {
            // One of its disks is full, or the reported free space is outdated.
            self.try_to_free(server, bytes.max(1), purge, &self.orphan_bytes())
                && self.may_wait_uncertain(server)
        } else {
            self.awaits_space(Need::Bytes(bytes), purge, |other| other == server)
        }
    }

    /// Expedites deletions on the other servers that lack `bytes`. Returns whether the writer should wait.
    pub(crate) fn awaits_space_elsewhere(&mut self, holders: &[ServerNum], bytes: u64) -> bool {
        self.awaits_space(Need::Bytes(bytes), Purge::IfNeeded, |server| !holders.contains(&server))
    }
}
