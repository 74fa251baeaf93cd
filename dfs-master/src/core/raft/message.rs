//! The type of the Raft messages between masters, and the only validator between a peer and raft-rs.
//!
//! A raft-rs message has 16 fields. Three of them (a checkpoint request and two priorities) belong to unused features;
//! they stay zero and are not transmitted.

use dfs_proto::ids::{LogIndex, Term};
use serde::{Deserialize, Serialize};

use super::member::{BadConf, check_conf, decode_changes};
use crate::wal::entry::{ConfState, EntryId, EntryKind, LogEntry, NodeId};

/// The message kinds that masters exchange. Proposals and reads are not forwarded, because clients contact the leader
/// directly.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum MessageKind {
    Append,
    AppendResponse,
    RequestVote,
    RequestVoteResponse,
    Checkpoint,
    Heartbeat,
    HeartbeatResponse,
    TimeoutNow,
    RequestPreVote,
    RequestPreVoteResponse,
}

/// A checkpoint that the leader offers. Its file is transferred separately, and must arrive before this message is
/// stepped.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckpointOffer {
    pub id: EntryId,
    pub conf: ConfState,
}

/// A message between two masters. Which fields mean something depends on the kind; the rest are zero.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RaftMessage {
    pub kind: MessageKind,
    pub to: NodeId,
    pub from: NodeId,
    pub term: Term,
    #[serde(default)]
    pub log_term: Term,
    #[serde(default)]
    pub index: LogIndex,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entries: Vec<LogEntry>,
    #[serde(default)]
    pub commit: LogIndex,
    #[serde(default)]
    pub commit_term: Term,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointOffer>,
    #[serde(default)]
    pub reject: bool,
    #[serde(default)]
    pub reject_hint: LogIndex,
    /// Marks a vote request that results from a leadership transfer. It is empty otherwise.
    #[serde(default, with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    pub context: Vec<u8>,
}

/// The only context in use: raft-rs's marker for a leadership transfer.
pub(super) const HANDED_OVER: &[u8] = b"CampaignTransfer";
/// Terms and indices above this are invalid, because the sum of two could overflow.
const NUMBER_MAX: u64 = 1 << 62;

/// Why a message was not stepped. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadMessage {
    #[error("it is for {0:?}")]
    NotForUs(NodeId),
    #[error("invalid sender {0:?}")]
    Sender(NodeId),
    #[error("a term or index is out of range")]
    Number,
    #[error("it has an unexpected field")]
    StrayField,
    #[error("its entries are not in order")]
    Entries,
    #[error("its snapshot: {0}")]
    Checkpoint(#[from] BadConf),
    /// The leader must take a checkpoint after the change that added this node.
    #[error("its snapshot does not include this node")]
    NotInCheckpoint,
    /// The leader claims that this node acknowledged entries that it does not have, so its log was rolled back. The
    /// node must not vote. Empty its directory and let the leader resend the state.
    #[error("it requires entry {claimed}, but the local log is truncated at {ours}")]
    LogRolledBack { claimed: LogIndex, ours: LogIndex },
    /// A follower claims to have entries that this leader never wrote.
    #[error("the peer says it has entry {claimed}, and our log ends at {ours}")]
    AheadOfLeader { claimed: LogIndex, ours: LogIndex },
    #[error("raft rejected it")]
    Refused,
}

/// The local node's state, as far as validation needs it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalState {
    pub(super) id: NodeId,
    pub(super) term: Term,
    pub(super) last: LogIndex,
    pub(super) leads: bool,
    pub(super) is_joining: bool,
}

impl RaftMessage {
    /// Returns whether this vote request follows the leader's own order to take over.
    #[must_use]
    pub fn is_hand_over(&self) -> bool {
        self.context == HANDED_OVER
    }

    /// Returns whether both messages acknowledge entries to the same leader, and this one covers the earlier one.
    pub(super) fn supersedes(&self, earlier: &RaftMessage) -> bool {
        let acknowledges =
            |message: &RaftMessage| message.kind == MessageKind::AppendResponse && !message.reject;
        acknowledges(self)
            && acknowledges(earlier)
            && (self.to, self.term) == (earlier.to, earlier.term)
            && self.index >= earlier.index
    }

    /// Rejects any message that would make raft-rs panic or overflow.
    pub(super) fn check(&self, ours: LocalState) -> Result<(), BadMessage> {
        if self.to != ours.id {
            return Err(BadMessage::NotForUs(self.to));
        }
        if self.from == ours.id || self.from == NodeId(0) {
            return Err(BadMessage::Sender(self.from));
        }
        let terms = [self.term, self.log_term, self.commit_term].map(|term| term.0);
        let indices = [self.index, self.commit, self.reject_hint].map(|index| index.0);
        let mut numbers = terms.into_iter().chain(indices).chain([self.from.0]);
        // Raft-rs would treat a message with term 0 as a local one.
        if self.term.0 == 0 || numbers.any(|number| number > NUMBER_MAX) {
            return Err(BadMessage::Number);
        }
        self.check_stray()?;
        self.check_kind(ours)
    }

    fn check_stray(&self) -> Result<(), BadMessage> {
        let entries = self.kind != MessageKind::Append && !self.entries.is_empty();
        let checkpoint = (self.kind == MessageKind::Checkpoint) != self.checkpoint.is_some();
        let vote = self.kind == MessageKind::RequestVote && self.context == HANDED_OVER;
        if entries || checkpoint || !(vote || self.context.is_empty()) {
            return Err(BadMessage::StrayField);
        }
        Ok(())
    }

    fn check_kind(&self, ours: LocalState) -> Result<(), BadMessage> {
        let current = self.term >= ours.term;
        match self.kind {
            // The first entries do not identify the first voter, so a new member must begin with a checkpoint.
            MessageKind::Append if ours.is_joining && self.index.0 == 0 => Err(BadMessage::Refused),
            MessageKind::Append => self.check_entries(),
            MessageKind::Heartbeat if current && self.commit > ours.last => {
                Err(BadMessage::LogRolledBack { claimed: self.commit, ours: ours.last })
            }
            MessageKind::AppendResponse
                if ours.leads && self.term == ours.term && !self.reject && self.index > ours.last =>
            {
                Err(BadMessage::AheadOfLeader { claimed: self.index, ours: ours.last })
            }
            MessageKind::Checkpoint => self.check_checkpoint(ours),
            MessageKind::Heartbeat
            | MessageKind::AppendResponse
            | MessageKind::RequestVote
            | MessageKind::RequestVoteResponse
            | MessageKind::HeartbeatResponse
            | MessageKind::TimeoutNow
            | MessageKind::RequestPreVote
            | MessageKind::RequestPreVoteResponse => Ok(()),
        }
    }

    fn check_entries(&self) -> Result<(), BadMessage> {
        // Raft-rs reports term 0 for every index beyond its log, so such a message would match and append after a gap.
        if (self.index.0 == 0) != (self.log_term.0 == 0) || self.log_term > self.term {
            return Err(BadMessage::Entries);
        }
        let (mut index, mut term) = (self.index, self.log_term);
        for entry in &self.entries {
            index = LogIndex(index.0 + 1);
            let terms = entry.term >= term && entry.term.0 > 0 && entry.term <= self.term;
            if entry.index != index || !terms || !is_sound(entry) {
                return Err(BadMessage::Entries);
            }
            term = entry.term;
        }
        Ok(())
    }

    fn check_checkpoint(&self, ours: LocalState) -> Result<(), BadMessage> {
        let Some(CheckpointOffer { id, conf }) = &self.checkpoint else { return Err(BadMessage::StrayField) };
        let named = id.index.0 > 0 && id.index.0 <= NUMBER_MAX && id.term.0 > 0 && id.term <= self.term;
        if !named {
            return Err(BadMessage::Number);
        }
        check_conf(conf)?;
        if !conf.contains(ours.id) {
            return Err(BadMessage::NotInCheckpoint);
        }
        Ok(())
    }
}

/// Returns whether the entry's data is valid for its kind.
pub(super) fn is_sound(entry: &LogEntry) -> bool {
    match entry.kind {
        EntryKind::Command => !entry.data.is_empty(),
        EntryKind::Election => entry.data.is_empty(),
        EntryKind::ConfChange => decode_changes(&entry.data).is_some(),
    }
}

/// Returns a message of this kind with all optional fields zero.
#[cfg(test)]
pub(super) fn blank(kind: MessageKind, to: NodeId, from: NodeId, term: Term) -> RaftMessage {
    RaftMessage {
        kind,
        to,
        from,
        term,
        log_term: Term(0),
        index: LogIndex(0),
        entries: Vec::new(),
        commit: LogIndex(0),
        commit_term: Term(0),
        checkpoint: None,
        reject: false,
        reject_hint: LogIndex(0),
        context: Vec::new(),
    }
}
