//! The recovered state that a Raft node starts from, its validation, and the options of raft-rs.

use dfs_proto::ids::LogIndex;
use dfs_proto::planted;
use raft::Config;

use super::RaftStartError;
use super::convert;
use super::member::{MemberChange, check_conf, decode_changes};
use super::message::is_sound;
use super::store::Store;
use crate::wal::entry::{ConfState, EntryId, EntryKind, HardState, LogEntry, NodeId};

/// The recovered log that a node starts from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftStart {
    /// The last entry that the applied state includes: the checkpoint's, or that of a replay done since.
    pub base: EntryId,
    /// The members after `base`. There are none while a new member waits for its first checkpoint.
    pub conf: ConfState,
    /// Every entry after `base`.
    pub entries: Vec<LogEntry>,
    pub hard_state: HardState,
}

impl RaftStart {
    /// Returns the start of a new group with one voter.
    #[cfg(test)]
    pub(super) fn empty(id: NodeId) -> RaftStart {
        RaftStart {
            base: EntryId::default(),
            conf: ConfState::of(&[id]),
            entries: Vec::new(),
            hard_state: HardState::default(),
        }
    }

    /// Validates the recovered log and builds the initial store.
    pub(super) fn into_store(self, id: NodeId) -> Result<Store, RaftStartError> {
        let is_joining =
            self.conf == ConfState::default() && self.base.index.0 == 0 && self.entries.is_empty();
        if !is_joining {
            check_conf(&self.conf)?;
        }
        let mut last = self.base;
        for entry in &self.entries {
            if entry.index.0 != last.index.0 + 1 {
                return Err(RaftStartError::Gap { found: entry.index, last: last.index });
            }
            if entry.term < last.term || entry.term > self.hard_state.term {
                return Err(RaftStartError::Term { index: entry.index, term: entry.term.0 });
            }
            if entry.kind == EntryKind::ConfChange && !is_sound(entry) {
                return Err(RaftStartError::Change(entry.index));
            }
            last = entry.id();
        }
        let commit = self.known_committed(id).clamp(self.base.index, last.index);
        let hard_state = convert::hard_state_in(HardState { commit, ..self.hard_state });
        let mut store =
            Store::new(hard_state, convert::conf_in(&self.conf), (self.base.index.0, self.base.term.0));
        store.append(self.entries.into_iter().map(convert::entry_in));
        Ok(store)
    }

    /// Returns an index up to which the log is committed. The hard state's is only a lower bound.
    fn known_committed(&self, id: NodeId) -> LogIndex {
        let changes = || self.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
        // A membership change is proposed only after the previous one is committed. Without this, a node could campaign
        // with voters that are two changes old.
        let known =
            changes().nth_back(1).map_or(LogIndex(0), |entry| entry.index).max(self.hard_state.commit);
        if !self.conf.is_sole_voter(id) {
            return known;
        }
        // A sole voter commits alone, up to and including the entry that adds other voters.
        let adds_voter = |entry: &&LogEntry| {
            let is_voter = |change: &MemberChange| matches!(change, MemberChange::AddVoter(_));
            decode_changes(&entry.data).is_some_and(|changes| changes.iter().any(is_voter))
        };
        let growth = changes().find(adds_voter).filter(|_| !planted!(SoleVoterFromOldConf));
        growth.map_or(LogIndex(u64::MAX), |entry| entry.index).max(known)
    }
}

/// The maximum bytes of entries in one message. A link transfers that much in a few milliseconds.
const MESSAGE_BYTES: u64 = 1 << 20;
/// The maximum appends in flight to one follower. Later entries accumulate and are sent together.
const INFLIGHT_MESSAGES: usize = 8;
/// The maximum uncommitted bytes. Beyond that, a leader rejects proposals as busy.
const UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Elections, the quorum check and the end of a hand-over use the clock (see `core::group`), so raft-rs's own timeout
/// must never pass.
const ELECTION_TICKS: usize = 1 << 30;

/// Returns raft-rs's options.
pub(super) fn options(id: NodeId, applied: u64) -> Config {
    Config {
        id: id.0,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: 1,
        // A range with a single value removes raft-rs's own randomness.
        min_election_tick: ELECTION_TICKS,
        max_election_tick: ELECTION_TICKS + 1,
        applied,
        max_size_per_msg: MESSAGE_BYTES,
        max_inflight_msgs: INFLIGHT_MESSAGES,
        max_uncommitted_size: UNCOMMITTED_BYTES,
        pre_vote: true,
        // Followers learn the commit index with the next append or heartbeat.
        skip_bcast_commit: true,
        ..Config::default()
    }
}
