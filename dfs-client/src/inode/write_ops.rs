//! The file's chunk operations: their ids, and the writes that were abandoned and may still take effect.
//!
//! Invariant: an operation id is never used twice on one chunk slot, even after the slot's counter was dropped. A retry
//! therefore keeps its id when copy-on-write replaces the chunk (I23).

use std::collections::BTreeMap;

use dfs_proto::ids::OpId;
use dfs_proto::units::ChunkIndex;

use crate::inode::op_ids::OpIds;

#[derive(Debug, Default)]
pub(crate) struct WriteOps {
    by_slot: BTreeMap<ChunkIndex, OpIds>,
    /// The ids of dropped counters are at or below this.
    floor: u64,
    /// Counts abandoned writes.
    abandoned: u64,
    /// How many of them were reported to the master.
    reported: u64,
}

impl WriteOps {
    /// Returns a new id above the session's floor, or `None` while the slot's window is full.
    pub(super) fn take(&mut self, index: ChunkIndex, session_floor: u64) -> Option<OpId> {
        // The caller read the session's floor before it waited.
        let floor = session_floor.max(self.floor).max(OpId::PER_SLOT.0);
        self.by_slot.entry(index).or_insert_with(|| OpIds::above(floor)).take()
    }

    /// Retires an id. An operation whose outcome is not `known` counts as abandoned.
    pub(super) fn finish(&mut self, index: ChunkIndex, op: OpId, known: bool) {
        if let Some(ops) = self.by_slot.get_mut(&index) {
            ops.retire(op);
        }
        self.abandoned += u64::from(!known);
    }

    /// See [`OpIds::done`].
    pub(crate) fn done(&self, index: ChunkIndex) -> Option<OpId> {
        self.by_slot.get(&index).map(OpIds::done)
    }

    /// Returns whether no operation on the slot is in flight.
    pub(crate) fn is_idle(&self, index: ChunkIndex) -> bool {
        self.by_slot.get(&index).is_none_or(OpIds::all_retired)
    }

    pub(crate) fn has_abandoned(&self) -> bool {
        self.abandoned > 0
    }

    /// Returns whether any write is in flight or was abandoned.
    pub(crate) fn any_in_doubt(&self) -> bool {
        self.has_abandoned() || !self.by_slot.values().all(OpIds::all_retired)
    }

    pub(crate) fn note_abandoned(&mut self) {
        self.abandoned += 1;
    }

    /// Returns the number of abandoned writes, if some have not been reported to the master.
    pub(crate) fn unreported(&self) -> Option<u64> {
        (self.abandoned > self.reported).then_some(self.abandoned)
    }

    pub(crate) fn note_reported(&mut self, count: u64) {
        self.reported = self.reported.max(count);
    }

    /// Drops all counters. Returns an upper bound of the ids that were used.
    pub(crate) fn clear(&mut self) -> u64 {
        let used = self.used();
        self.by_slot.clear();
        used
    }

    /// Returns an upper bound of the ids that were used.
    pub(crate) fn used(&self) -> u64 {
        self.by_slot.values().map(OpIds::used).fold(self.floor, u64::max)
    }

    /// Drops the counters of idle slots, which a truncation or a hole may have emptied.
    pub(crate) fn remove_idle(&mut self) {
        let idle = self.by_slot.extract_if(.., |_, ops| ops.all_retired());
        self.floor = idle.map(|(_, ops)| ops.used()).fold(self.floor, u64::max);
    }

    #[cfg(test)]
    pub(super) fn slots(&self) -> Vec<&ChunkIndex> {
        self.by_slot.keys().collect()
    }
}
