//! The Raft node: wraps the asynchronous `Ready` interface of raft-rs in calls that cannot be made out of order.

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use dfs_proto::ids::{LogIndex, Term};
use raft::eraftpb as pb;
use raft::{GetEntriesContext, RawNode, StateRole};

use super::convert;
use super::member::{MemberChange, decode_changes};
use super::message::{BadMessage, CheckpointOffer, LocalState, MessageKind, RaftMessage};
use super::start::{self, RaftStart};
use super::store::Store;
use super::{RaftStartError, ReadyOut, Refused};
use crate::wal::entry::{ConfState, EntryId, EntryKind, HardState, LogEntry, NodeId};

/// A member of the group.
pub struct RaftNode {
    raw: RawNode<Store>,
    id: NodeId,
    /// The members after the last applied change.
    members: ConfState,
    /// Applied membership changes that are still in memory, each with the members before it.
    earlier_members: VecDeque<(LogIndex, ConfState)>,
    /// Batches that the driver has not taken yet.
    out: VecDeque<ReadyOut>,
    /// The numbers of all unpersisted batches, in order, whether or not the driver has taken them.
    waiting: VecDeque<u64>,
    /// The number of the newest `Ready`, even if it needs no persisting.
    newest: u64,
    /// Messages that must wait until the batch with that number is persisted.
    held: VecDeque<(u64, Vec<pb::Message>)>,
    /// Checkpoints being installed, as batch number and checkpoint index.
    installs: VecDeque<(u64, u64)>,
    messages: Vec<RaftMessage>,
    committed: Vec<LogEntry>,
    /// A hard state in which only the commit index changed. That is a hint, so it is written with the next batch.
    deferred_hard_state: Option<HardState>,
    /// Commands were appended since the last broadcast.
    has_unsent: bool,
    /// New entries are neither broadcast nor persisted until [`RaftNode::uncork`].
    is_corked: bool,
    /// The last entry that was delivered before this node had persisted it.
    delivered_early: LogIndex,
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode")
            .field("id", &self.id)
            .field("term", &self.term())
            .field("leader", &self.leader())
            .field("last", &self.last())
            .field("commit", &self.commit())
            .field("waiting", &self.waiting)
            .finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Creates a node from the recovered log.
    ///
    /// # Errors
    /// If the recovered parts are inconsistent.
    pub fn new(id: NodeId, start: RaftStart) -> Result<RaftNode, RaftStartError> {
        let (options, members) = (start::options(id, start.base.index.0), start.conf.clone());
        let store = start.into_store(id)?;
        // Discard raft-rs's log lines, whose time and target format would differ from the rest of the process.
        let discard = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&options, store, &discard)
            .map_err(|error| RaftStartError::Raft(error.to_string()))?;
        Ok(RaftNode {
            raw,
            id,
            members,
            earlier_members: VecDeque::new(),
            out: VecDeque::new(),
            waiting: VecDeque::new(),
            newest: 0,
            held: VecDeque::new(),
            installs: VecDeque::new(),
            messages: Vec::new(),
            committed: Vec::new(),
            deferred_hard_state: None,
            has_unsent: false,
            is_corked: false,
            delivered_early: LogIndex(0),
        })
    }

    /// Starts an election if this node is a voter. The recovered entries must have been taken by
    /// [`RaftNode::committed`] first.
    pub fn campaign(&mut self) {
        if self.is_quiescent() && self.members.is_voter(self.id) {
            // This fails only while a membership change is committed but not applied. The election timeout retries.
            self.raw.campaign().unwrap_or_default();
        } else if self.raw.raft.state == StateRole::Follower {
            self.step_down();
        }
    }

    /// Sends heartbeats if this node leads.
    pub fn heartbeat(&mut self) {
        if self.leads() {
            self.raw.ping();
        }
    }

    /// Becomes a follower without a leader, in the same term.
    pub fn step_down(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Returns whether nothing is being persisted or installed. An election must not start otherwise, because raft-rs
    /// would panic. It requires a sole voter's log to be persisted, and it searches entries that a checkpoint has
    /// replaced.
    fn is_quiescent(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        self.waiting.is_empty() && log.unstable_entries().is_empty() && log.unstable_snapshot().is_none()
    }

    /// Proposes a command. Returns the id that its entry will have if it is committed.
    ///
    /// # Errors
    /// If this node is not the leader, or is busy.
    ///
    /// # Panics
    /// If the command is empty, because it would look like an election entry.
    pub fn propose(&mut self, command: impl Into<Bytes>) -> Result<EntryId, Refused> {
        let data = command.into();
        assert!(!data.is_empty(), "an empty command");
        if !self.leads() {
            return Err(Refused::NotLeader(self.leader()));
        }
        // Raft-rs's own proposal makes the same checks, but sends one message per entry.
        let raft = &mut self.raw.raft;
        let accepts = raft.prs().get(self.id.0).is_some() && raft.lead_transferee.is_none();
        if !accepts || !raft.append_entry(&mut [pb::Entry { data, ..pb::Entry::default() }]) {
            return Err(Refused::Busy);
        }
        self.has_unsent = true;
        Ok(EntryId { index: self.last(), term: self.term() })
    }

    /// Proposes a membership change. An empty list leaves a joint configuration that does not end automatically.
    ///
    /// # Errors
    /// As [`RaftNode::propose`]; `Busy` too while an earlier change is not applied.
    pub fn propose_members(&mut self, changes: &[MemberChange]) -> Result<EntryId, Refused> {
        if self.raw.raft.has_pending_conf() {
            return Err(Refused::Busy);
        }
        let mut entry = pb::Entry { data: convert::changes_in(changes), ..pb::Entry::default() };
        entry.set_entry_type(pb::EntryType::EntryConfChangeV2);
        // A follower would forward the proposal, and the entry's id would be unknown.
        if !self.leads() {
            return Err(Refused::NotLeader(self.leader()));
        }
        let mut message =
            pb::Message { msg_type: pb::MessageType::MsgPropose, from: self.id.0, ..pb::Message::default() };
        message.set_entries(vec![entry].into());
        self.raw.step(message).map_err(|_dropped| Refused::Busy)?;
        Ok(EntryId { index: self.last(), term: self.term() })
    }

    /// Processes a peer's message. A checkpoint's file must be on disk before its message is passed here.
    ///
    /// # Errors
    /// If the message is invalid. Nothing has changed then.
    pub fn step(&mut self, message: RaftMessage) -> Result<(), BadMessage> {
        let is_joining = self.members.voters.is_empty();
        let ours =
            LocalState { id: self.id, term: self.term(), last: self.last(), leads: self.leads(), is_joining };
        message.check(ours)?;
        if message.kind == MessageKind::TimeoutNow && !self.is_quiescent() {
            return Err(BadMessage::Refused);
        }
        self.raw.step(convert::message_in(message)).map_err(|_error| BadMessage::Refused)
    }

    /// Reports whether the transfer of a checkpoint file to `peer` succeeded.
    pub fn checkpoint_sent(&mut self, peer: NodeId, arrived: bool) {
        use raft::SnapshotStatus::{Failure, Finish};
        self.raw.report_snapshot(peer.0, if arrived { Finish } else { Failure });
    }

    /// Hands leadership to `peer`, as before a graceful stop.
    pub fn hand_over(&mut self, peer: NodeId) {
        self.raw.transfer_leader(peer.0);
    }

    /// Lets new entries accumulate, so that they share one write and one message to each follower. A node that is alone
    /// ignores this, because its replies wait for nothing but the write.
    pub fn cork(&mut self) {
        self.is_corked |= !self.is_alone();
    }

    /// Releases the entries that have accumulated since [`RaftNode::cork`].
    pub fn uncork(&mut self) {
        self.is_corked = false;
    }

    /// Returns the next batch to persist, if any. All proposals since the last call are in one batch.
    pub fn ready(&mut self) -> Option<ReadyOut> {
        self.pump();
        self.out.pop_front_if(|_| !self.is_corked)
    }

    /// Reports that the batch with this number, and all earlier ones, are persisted.
    ///
    /// # Panics
    /// If no such batch has been returned yet.
    pub fn on_persisted(&mut self, number: u64) {
        assert!(number <= self.newest, "I25: batch {number} is persisted before it exists");
        self.waiting.drain(..self.waiting.partition_point(|waiting| *waiting <= number));
        // A ready that needs no persisting counts as persisted with the one before it.
        let upto = self.waiting.front().map_or(self.newest, |next| next - 1);
        self.persisted_upto(upto);
        self.pump();
    }

    fn persisted_upto(&mut self, upto: u64) {
        self.raw.on_persist_ready(upto);
        while let Some((_, index)) = self.installs.pop_front_if(|(number, _)| *number <= upto) {
            if index > self.raw.raft.raft_log.applied() {
                self.raw.advance_apply_to(index);
            }
        }
        while let Some((_, messages)) = self.held.pop_front_if(|(number, _)| *number <= upto) {
            for message in messages.iter().filter_map(convert::message_out) {
                self.messages.pop_if(|earlier| message.supersedes(earlier));
                self.messages.push(message);
            }
        }
    }

    /// Returns the entries committed since the last call, in order, for immediate application. Election entries are
    /// empty, and this call has already applied membership changes. A node without peers also drops the entries from
    /// memory.
    pub fn committed(&mut self) -> Vec<LogEntry> {
        self.pump();
        let mut entries = std::mem::take(&mut self.committed);
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
            self.earlier_members.push_back((entry.index, self.members.clone()));
            self.change_members(&entry.data);
        }
        if let Some(last) = entries.last() {
            self.raw.advance_apply_to(last.index.0);
            if self.is_alone() {
                self.raw.mut_store().compact(last.index.0);
            }
        }
        entries.retain(|entry| entry.index > self.delivered_early);
        self.deliver_early(&mut entries);
        assert!(
            self.applied() <= self.commit(),
            "I25: entries beyond the commit index are delivered: {self:?}"
        );
        entries
    }

    /// Adds the commands that a majority of followers has committed while this leader is still syncing them. Raft-rs
    /// delivers only entries that are persisted locally, so a change would wait for the leader's disk.
    fn deliver_early(&mut self, entries: &mut Vec<LogEntry>) {
        let (applied, commit) = (self.applied(), self.commit());
        if !self.leads() || commit <= applied {
            return;
        }
        let context = GetEntriesContext::empty(false);
        let committed = self.raw.raft.raft_log.slice(applied.0 + 1, commit.0 + 1, None, context);
        let committed = committed.unwrap_or_default();
        // Raft-rs must see a membership change applied in its own order.
        let is_command = |entry: &LogEntry| entry.kind == EntryKind::Command;
        for entry in committed.iter().map(convert::entry_out).take_while(is_command) {
            self.delivered_early = entry.index;
            entries.push(entry);
        }
    }

    fn change_members(&mut self, data: &[u8]) {
        let changes = decode_changes(data).unwrap_or_default();
        // Raft-rs rejects a change that gives no valid member set, and every node rejects the same changes.
        if let Ok(conf) = self.raw.apply_conf_change(&convert::change_v2(&changes)) {
            self.members = convert::conf_out(&conf);
            self.raw.mut_store().conf = conf;
        }
        // A member can win an election while its removal is being committed.
        if self.leads() && !self.members.is_voter(self.id) {
            self.step_down();
        }
    }

    /// Takes the messages that may be sent now. A leader sends entries while it is still persisting them.
    pub fn take_messages(&mut self) -> Vec<RaftMessage> {
        if !self.is_corked && std::mem::take(&mut self.has_unsent) && self.leads() {
            self.broadcast();
        }
        self.pump();
        std::mem::take(&mut self.messages)
    }

    /// Sends each follower one append with the entries that it has not been sent.
    fn broadcast(&mut self) {
        let (own, last) = (self.id.0, self.last().0);
        let behind = self.raw.raft.prs().iter().filter(|(id, peer)| **id != own && peer.next_idx <= last);
        for id in behind.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.raw.raft.send_append(id);
        }
    }

    /// Reports a checkpoint that this node has written, or found at startup. It is offered to followers that lag behind
    /// the entries in memory.
    pub fn checkpoint_done(&mut self, id: EntryId, conf: ConfState) {
        self.raw.mut_store().offer(convert::checkpoint_in(&CheckpointOffer { id, conf }));
    }

    /// Drops applied entries up to `index` from memory. With peers, keep the entries after the last checkpoint, and
    /// some before it for followers that lag only slightly.
    pub fn compact(&mut self, index: LogIndex) {
        let applied = self.raw.raft.raft_log.applied();
        self.raw.mut_store().compact(index.0.min(applied));
        self.earlier_members.retain(|(changed, _)| *changed > index);
    }

    /// Returns the index up to which to compact, so that the entries in memory have at most this much data.
    #[must_use]
    pub fn index_leaving(&self, bytes: usize) -> LogIndex {
        LogIndex(self.raw.store().index_leaving(bytes))
    }

    /// Drains all pending output of raft-rs.
    fn pump(&mut self) {
        while self.raw.has_ready() {
            self.take_ready();
        }
    }

    fn take_ready(&mut self) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        self.newest = number;
        let must_sync = ready.must_sync();
        let hard_state = ready.hs().map(convert::hard_state_out);
        let entries = ready.take_entries();
        let now = ready.take_messages();
        let held = ready.take_persisted_messages();
        self.committed.extend(ready.take_committed_entries().iter().map(convert::entry_out));
        let install = (!ready.snapshot().is_empty()).then(|| convert::checkpoint_out(ready.snapshot()));
        if let Some(offer) = &install {
            self.members = offer.conf.clone();
            self.earlier_members.clear();
            self.raw.mut_store().install(ready.snapshot());
            self.committed.clear();
        }
        let persist: Vec<LogEntry> = entries.iter().map(convert::entry_out).collect();
        self.raw.mut_store().append(entries);
        self.raw.advance_append_async(ready);

        self.messages.extend(now.iter().filter_map(convert::message_out));
        if !held.is_empty() {
            self.held.push_back((number, held));
        }
        self.deferred_hard_state = hard_state.or(self.deferred_hard_state);
        if must_sync {
            self.queue(number, install, persist);
        } else if self.waiting.is_empty() {
            self.persisted_upto(number);
        }
    }

    /// Queues a batch to persist. It is merged into the last batch that the driver has not taken, unless it installs a
    /// checkpoint, replaces entries of that batch, or has a later term than they have.
    fn queue(&mut self, number: u64, install: Option<CheckpointOffer>, entries: Vec<LogEntry>) {
        let hard_state = self.deferred_hard_state.take();
        if let Some(offer) = &install {
            self.installs.push_back((number, offer.id.index.0));
        }
        let continues = |out: &ReadyOut| {
            out.entries.last().zip(entries.first()).is_none_or(|(last, first)| last.index < first.index)
        };
        // A batch's term is written before its entries, and the log lets no entry be replaced in the term in which it was written.
        let keeps_term = |out: &ReadyOut| {
            out.entries.last().zip(hard_state).is_none_or(|(last, state)| state.term <= last.term)
        };
        match self.out.back_mut() {
            Some(out) if install.is_none() && continues(out) && keeps_term(out) => {
                out.number = number;
                out.hard_state = hard_state.or(out.hard_state);
                out.entries.extend(entries);
            }
            Some(_) | None => self.out.push_back(ReadyOut { number, hard_state, install, entries }),
        }
        // A merged batch keeps all its numbers, or its first part would count as persisted with the batch before it.
        self.waiting.push_back(number);
    }

    /// Returns whether this node leads. Its state may be old until it has applied an entry of its own term.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns whether this node leads and has committed an entry of its own term, so that its state is current.
    #[cfg(test)]
    pub(super) fn leads_safely(&self) -> bool {
        self.leads() && self.raw.raft.commit_to_current_term()
    }

    /// Returns the leader, if one is known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        convert::node_out(self.raw.raft.leader_id)
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// Returns the index of the last entry, whether or not it is persisted.
    #[must_use]
    pub fn last(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.last_index())
    }

    /// Returns the commit index.
    #[must_use]
    pub fn commit(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }

    /// Returns the index of the last entry that [`RaftNode::committed`] has returned.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.applied()).max(self.delivered_early)
    }

    /// Returns the members after the last applied change.
    #[must_use]
    pub fn members(&self) -> &ConfState {
        &self.members
    }

    /// Returns the members as of an applied entry that has not been compacted.
    #[must_use]
    pub fn members_at(&self, index: LogIndex) -> &ConfState {
        let next_change = self.earlier_members.iter().find(|(changed, _)| *changed > index);
        next_change.map_or(&self.members, |(_, before)| before)
    }

    /// Returns whether there is no other voter or learner.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.members.is_sole_voter(self.id) && self.members.learners.is_empty()
    }

    /// Returns whether this leader may have a membership change that is not applied.
    #[must_use]
    pub fn is_changing_members(&self) -> bool {
        self.raw.raft.has_pending_conf() || !self.members.voters_outgoing.is_empty()
    }

    /// Returns this node's vote in the current term.
    #[must_use]
    pub fn vote(&self) -> Option<NodeId> {
        convert::node_out(self.raw.raft.vote)
    }

    /// Returns the last entry that this leader knows `peer` to have persisted.
    #[must_use]
    pub fn matched(&self, peer: NodeId) -> LogIndex {
        LogIndex(self.raw.raft.prs().get(peer.0).map_or(0, |progress| progress.matched))
    }

    /// Returns whether the log has this entry, or is committed beyond it.
    #[must_use]
    pub fn contains(&self, id: EntryId) -> bool {
        id.index <= self.commit() || self.raw.raft.raft_log.match_term(id.index.0, id.term.0)
    }

    /// Returns whether the message that was just stepped replaces the log with this checkpoint.
    #[must_use]
    pub fn is_installing(&self, id: EntryId) -> bool {
        self.raw.snap().is_some_and(|checkpoint| convert::checkpoint_out(checkpoint).id == id)
    }

    /// Returns whether a follower has needed a newer checkpoint since the last call.
    pub fn take_checkpoint_wanted(&mut self) -> bool {
        self.raw.store().checkpoint_wanted.take()
    }

    /// Returns the number of entries in memory.
    #[cfg(test)]
    pub(super) fn entries_held(&self) -> u64 {
        use raft::Storage as _;
        let store = self.raw.store();
        let (first, last) = (store.first_index().unwrap_or(0), store.last_index().unwrap_or(0));
        (last + 1).saturating_sub(first)
    }
}
