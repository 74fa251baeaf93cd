//! The log's value types: entries, the hard state, the member set and positions. They do no I/O, so the core may use
//! them too.

use bytes::Bytes;
pub use dfs_proto::ids::NodeId;
use dfs_proto::ids::{LogIndex, Term};
use serde::{Deserialize, Serialize};

/// Identifies an entry permanently: no two entries have the same index and term.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default, Serialize, Deserialize)]
pub struct EntryId {
    pub index: LogIndex,
    pub term: Term,
}

impl EntryId {
    /// Returns whether a log could have reached this entry. Arithmetic on a larger index from a disk might overflow.
    pub(super) fn is_plausible(self) -> bool {
        self.index.0 < 1 << 62
    }
}

/// Determines how an entry is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum EntryKind {
    /// A command of the state machine; `data` is its encoding.
    Command,
    /// The empty entry with which a leader begins its term. Nothing to apply.
    Election,
    /// A membership change. [`crate::core::raft`] has already applied it when it returns the entry.
    ConfChange,
}

/// One entry of the replicated log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogEntry {
    pub index: LogIndex,
    pub term: Term,
    pub kind: EntryKind,
    #[serde(with = "as_bytes")]
    pub data: Bytes,
}

impl LogEntry {
    /// Returns the entry's index and term.
    #[must_use]
    pub fn id(&self) -> EntryId {
        EntryId { index: self.index, term: self.term }
    }
}

/// The Raft state that a node must persist in addition to its entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    pub term: Term,
    /// The candidate that this node voted for in `term`.
    pub vote: Option<NodeId>,
    /// The commit index when this was written. It is only a hint, and recovery caps it at the last entry.
    pub commit: LogIndex,
}

/// The group's members. The `next` and `outgoing` sets are empty except in a joint configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConfState {
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub voters_outgoing: Vec<NodeId>,
    pub learners_next: Vec<NodeId>,
    pub auto_leave: bool,
}

impl ConfState {
    /// Returns a configuration with these voters and no learners.
    #[must_use]
    pub fn of(voters: &[NodeId]) -> ConfState {
        ConfState { voters: voters.to_vec(), ..ConfState::default() }
    }

    /// Returns whether `id` votes, in either half of a joint configuration.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Returns whether `id` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// Returns whether `id` is the group's only voter.
    #[must_use]
    pub fn is_sole_voter(&self, id: NodeId) -> bool {
        self.voters == [id] && self.voters_outgoing.is_empty()
    }
}

/// The number of a record in this node's log files. Numbers start at 1 and have no gaps. Only some records are entries.
/// An entry that replaces another has the same index but a higher record number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct RecordNum(pub u64);

impl RecordNum {
    /// Returns the number of the next record.
    #[must_use]
    pub fn next(self) -> RecordNum {
        RecordNum(self.0 + 1)
    }
}

/// A position in the log, as both a record and an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    pub record: RecordNum,
    pub entry: EntryId,
}

/// Serializes bytes as a byte string instead of a list of numbers.
mod as_bytes {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        Ok(Bytes::from(serde_bytes::ByteBuf::deserialize(from)?.into_vec()))
    }
}
