//! Lanes: the shares of a finalized chunk that learners fetch first, and serve to a crowd of readers.
//!
//! A chunk's windows of [`IO_MAX`] bytes belong to the lanes in turn, so a reader's read-ahead uses all lanes at once.

use std::num::NonZeroU8;

use serde::{Deserialize, Serialize};

use super::{Capability, Member, Range};
use crate::ids::GrantId;
use crate::units::IO_MAX;

/// Every `count`-th window of a chunk, beginning with window `index`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lane {
    pub index: u8,
    pub count: NonZeroU8,
}

impl Lane {
    /// Returns the offset of the lane's first window.
    #[must_use]
    pub fn start(self) -> u32 {
        u32::from(self.index) * IO_MAX
    }

    /// Returns the distance between the offsets of two of its windows.
    #[must_use]
    pub fn stride(self) -> u32 {
        u32::from(self.count.get()) * IO_MAX
    }

    /// Returns whether the range lies within one of its windows.
    #[must_use]
    pub fn contains(self, range: Range) -> bool {
        let within = (range.offset % self.stride()).checked_sub(self.start());
        within.is_some_and(|within| within.saturating_add(range.len) <= IO_MAX)
    }
}

/// The location of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LanePlace {
    pub lane: Lane,
    pub learner: Member,
    /// It has the learner's MAC.
    pub capability: Capability,
    /// The reader's Read grant. Writes do not reach the learner, so its data is current only while this lasts (R6).
    pub grant: GrantId,
}
