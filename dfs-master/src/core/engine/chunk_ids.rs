//! Allocates chunk ids from ranges that the log has durably reserved, so that no id is used twice (I1).

use dfs_proto::ids::{ChunkId, LogIndex};
use dfs_proto::planted;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::state::State;
use crate::core::state::command::Command;

/// Chunk ids reserved by one record: few records at any rate of creation, and few ids lost to a restart.
const ID_RANGE: u64 = 65_536;

/// Chunk ids that may be given out.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ids {
    /// Below it are the ranges of leaders before.
    floor: u64,
    next: u64,
    /// Durably reserved up to here.
    below: u64,
    /// Reserved up to this counter by the record at this index, which may not be on the disk yet.
    coming: Option<(LogIndex, u64)>,
    /// A reservation is proposed.
    asked: bool,
}

impl Ids {
    /// A new leader gives up what is left of the ranges before: an id of theirs may have been given out
    /// by a record that a power cut took back.
    #[must_use]
    pub(crate) fn after(below: u64) -> Ids {
        let next = if planted!(ReuseIds) { below.saturating_sub(ID_RANGE) } else { below };
        Ids { floor: below, next, below, coming: None, asked: false }
    }

    /// Whether only this leader can have given the id out.
    #[must_use]
    pub(crate) fn is_ours(&self, counter: u64) -> bool {
        counter >= self.floor
    }

    /// The next id whose range is on the disk (I1).
    pub(crate) fn take(&mut self, durable: LogIndex) -> Option<u64> {
        if let Some((_, below)) = self.coming.take_if(|(index, _)| *index <= durable) {
            self.below = below;
        }
        if self.next >= self.below {
            return None;
        }
        self.next += 1;
        Some(self.next - 1)
    }

    /// The counter to reserve up to, when less than half a range is left.
    #[must_use]
    pub(crate) fn wanted(&self) -> Option<u64> {
        let left = self.below - self.next;
        let due = !self.asked && self.coming.is_none() && left < ID_RANGE / 2;
        due.then(|| self.below + ID_RANGE)
    }

    pub(crate) fn ask(&mut self) {
        self.asked = true;
    }

    /// A reservation was applied. Its ids are given out once it is on the disk.
    pub(super) fn reserved(&mut self, index: LogIndex, below: u64) {
        self.asked = false;
        self.coming = Some((index, below));
    }

    /// Returns the ids of a leader that starts from `state`.
    pub(super) fn of(state: &State) -> Ids {
        Ids::after(state.cluster.map_or(0, |cluster| cluster.ids_below))
    }
}

impl Core {
    /// A chunk's id, given out once (I1).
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
            self.engine.ids.ask();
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
        ids.ask();
        assert_eq!(ids.wanted(), None);
        ids.reserved(LogIndex(7), 100 + ID_RANGE);
        assert_eq!(ids.take(LogIndex(6)), None);
        assert_eq!(ids.take(LogIndex(7)), Some(100));
        assert_eq!(ids.take(LogIndex(7)), Some(101));
        assert_eq!(ids.wanted(), None);
    }
}
