//! Allocates chunk ids from ranges that the log has durably reserved, so that no id is used twice (I1).

use dfs_proto::ids::{ChunkId, LogIndex};
use dfs_proto::planted;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::state::State;
use crate::core::state::command::Command;

/// Chunk ids reserved by one record. This needs few records at any creation rate, and a restart wastes few ids.
const ID_RANGE: u64 = 65_536;

/// The allocator of chunk ids.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ids {
    /// Ids below this belong to the ranges of earlier leaders.
    floor: u64,
    next: u64,
    /// Ids below this are durably reserved.
    below: u64,
    /// An applied reservation that may not be durable yet: its record, and the end of its range.
    applied: Option<(LogIndex, u64)>,
    /// A reservation is proposed.
    is_proposed: bool,
}

impl Ids {
    /// Starts allocating at `below`. A new leader skips the rest of the earlier ranges, because a record that was lost
    /// in a power cut may have used an id from them.
    #[must_use]
    pub(crate) fn after(below: u64) -> Ids {
        let next = if planted!(ReuseIds) { below.saturating_sub(ID_RANGE) } else { below };
        Ids { floor: below, next, below, applied: None, is_proposed: false }
    }

    /// Returns whether only this leader can have allocated the id.
    #[must_use]
    pub(crate) fn is_ours(&self, counter: u64) -> bool {
        counter >= self.floor
    }

    /// Allocates the next id from a durably reserved range (I1).
    pub(crate) fn take(&mut self, durable: LogIndex) -> Option<u64> {
        if let Some((_, below)) = self.applied.take_if(|(index, _)| *index <= durable) {
            self.below = below;
        }
        if self.next >= self.below {
            return None;
        }
        self.next += 1;
        Some(self.next - 1)
    }

    /// Returns the end of the next range to reserve, once less than half a range is left.
    #[must_use]
    pub(crate) fn wanted(&self) -> Option<u64> {
        let left = self.below - self.next;
        let due = !self.is_proposed && self.applied.is_none() && left < ID_RANGE / 2;
        due.then(|| self.below + ID_RANGE)
    }

    pub(crate) fn mark_proposed(&mut self) {
        self.is_proposed = true;
    }

    /// Records an applied reservation. Its ids are allocated once the record is durable.
    pub(super) fn reserved(&mut self, index: LogIndex, below: u64) {
        assert!(
            self.is_proposed && self.applied.is_none(),
            "I1: this leader did not reserve the ids at {index}"
        );
        assert!(below > self.below, "I1: record {index} reserves no new ids");
        self.is_proposed = false;
        self.applied = Some((index, below));
    }

    /// Returns the ids of a leader that starts from `state`.
    pub(super) fn of(state: &State) -> Ids {
        Ids::after(state.cluster.map_or(0, |cluster| cluster.ids_below))
    }
}

impl Core {
    /// Allocates a chunk id that was never used before (I1).
    ///
    /// # Errors
    /// `Overloaded` while none is free.
    pub(crate) fn new_id(&mut self) -> Result<ChunkId, Status> {
        let counter = self.engine.ids.take(self.engine.log.durable).ok_or(Status::Overloaded)?;
        self.reserve_ids();
        Ok(ChunkId::new(self.generation(), counter))
    }

    /// Reserves chunk ids ahead of their use.
    pub(crate) fn reserve_ids(&mut self) {
        if let Some(below) = self.engine.ids.wanted()
            && self.propose_own(Command::ReserveIds { below })
        {
            self.engine.ids.mark_proposed();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_come_from_durable_ranges_only() {
        let mut ids = Ids::after(100);
        assert_eq!(ids.take(LogIndex(50)), None);
        assert_eq!(ids.wanted(), Some(100 + ID_RANGE));
        ids.mark_proposed();
        assert_eq!(ids.wanted(), None);
        ids.reserved(LogIndex(7), 100 + ID_RANGE);
        assert_eq!(ids.take(LogIndex(6)), None);
        assert_eq!(ids.take(LogIndex(7)), Some(100));
        assert_eq!(ids.take(LogIndex(7)), Some(101));
        assert_eq!(ids.wanted(), None);
    }
}
