//! The core's consensus interface: takes proposals, and yields entries to persist and committed entries. It wraps
//! raft-rs and hides its types, pitfalls and panics. It does no I/O and has no timers: the caller decides when to
//! campaign, send heartbeats and step down.
//!
//! A single master runs the same code as a group of one voter. The driver's loop:
//! 1. [`RaftNode::ready`] returns a numbered batch to write.
//! 2. Once the batch is written (interval mode, one voter) or synced, pass its number to [`RaftNode::on_persisted`].
//! 3. [`RaftNode::committed`] returns the entries to apply, and [`RaftNode::take_messages`] the messages to send.
//!
//! Batches are persisted in order, but one may start before the previous one has finished. An entry is committed once
//! any majority has persisted it, so a leader may apply it before its own batch is persisted.
//!
//! Invariants (I25):
//! - No message that grants a vote or acknowledges an entry is sent before that vote or entry is persisted.
//! - Each entry is delivered once, in order, and never changes afterwards.
//!
//! Peer messages are validated before they reach raft-rs, which panics on invalid input.

mod convert;
mod envelope;
mod member;
mod message;
mod node;
mod start;
mod store;
#[cfg(test)]
mod tests;

pub use envelope::{Envelope, MemberStatus};
pub use member::{BadConf, MemberChange};
pub use message::{BadMessage, CheckpointOffer, MessageKind, RaftMessage};
pub use node::RaftNode;
pub use start::RaftStart;

use dfs_proto::ids::LogIndex;

use crate::wal::entry::{HardState, LogEntry, NodeId};

/// A batch to persist, in this order: hard state, checkpoint, entries. The entries may replace a tail of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadyOut {
    /// For [`RaftNode::on_persisted`].
    pub number: u64,
    pub hard_state: Option<HardState>,
    /// A checkpoint that replaces the state. The driver has it on disk, and must load it before it reports the batch as
    /// persisted.
    pub install: Option<CheckpointOffer>,
    pub entries: Vec<LogEntry>,
}

/// Why a proposal was rejected. Nothing was appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    #[error("not the leader; the leader is {0:?}")]
    NotLeader(Option<NodeId>),
    /// Too many bytes are uncommitted, or a leadership transfer is in progress.
    #[error("the leader is busy")]
    Busy,
}

/// Why a node cannot start from the recovered log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RaftStartError {
    #[error("invalid group membership: {0}")]
    Conf(#[from] BadConf),
    #[error("entry {found} follows {last}")]
    Gap { found: LogIndex, last: LogIndex },
    #[error("entry {index} is of term {term}, out of order")]
    Term { index: LogIndex, term: u64 },
    #[error("entry {0} is not a membership change")]
    Change(LogIndex),
    #[error("raft error: {0}")]
    Raft(String),
}
