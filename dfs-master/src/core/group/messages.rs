//! Receives and sends the messages between masters. Any of them may be lost, repeated or delayed.

use dfs_proto::ids::NodeId;

use crate::core::Core;
use crate::core::io::Effect;
use crate::core::raft::{BadMessage, Envelope, MemberStatus, MessageKind, RaftMessage};
use crate::core::state::command::version_of;
use crate::wal::entry::EntryKind;

impl Core {
    /// Returns the group's id, which a new member knows before it has the log.
    fn group_id(&self) -> u64 {
        if self.state.group.is_formed() { self.state.group.id } else { self.config.group }
    }

    pub(crate) fn peer_message(&mut self, mut envelope: Envelope) {
        if self.state.group.has_removed(envelope.group, envelope.from) {
            if let Some(status) = envelope.status.filter(|_| !envelope.removed) {
                self.send_removal(envelope.group, envelope.from, status.address);
            }
            return;
        }
        if envelope.group == 0 || envelope.group != self.group_id() || envelope.to != self.config.node {
            let Envelope { to, group, .. } = envelope;
            return log::debug!("ignoring a message for master {to} of group {group:x}");
        }
        if envelope.removed {
            return self.engine.emit(Effect::Retire { rolled_back: false });
        }
        if let Some(status) = &envelope.status {
            self.group.election.backoff.adopt(status.penalty_ms, self.now.mono);
        }
        self.group.peers.heard(&mut envelope, self.now.mono);
        let Some(message) = envelope.raft.filter(|message| message.from == envelope.from) else { return };
        let (kind, term, from) = (message.kind, message.term, message.from);
        if !self.admits(&message) {
            return;
        }
        if kind == MessageKind::Checkpoint && self.lacks_checkpoint(&message) {
            return self.fetch_checkpoint(message);
        }
        if !self.step_raft(message) {
            return;
        }
        let is_of_leader = term == self.term() && self.engine.raft().leader() == Some(from);
        match kind {
            MessageKind::Append | MessageKind::Heartbeat if is_of_leader => {
                self.group.election.heard_leader(term, from, envelope.sent, self.now.mono);
                if kind == MessageKind::Heartbeat {
                    self.group.echo_due = Some(from);
                }
            }
            MessageKind::RequestVote if self.engine.raft().vote() == Some(from) => {
                self.group.election.postpone(self.now.mono);
            }
            MessageKind::TimeoutNow => self.group.election.postpone(self.now.mono),
            _ => {}
        }
    }

    /// Applies the rules that Raft does not know: the leader lease, record versions, and disk space.
    fn admits(&mut self, message: &RaftMessage) -> bool {
        match message.kind {
            MessageKind::RequestVote if message.is_hand_over() => true,
            MessageKind::RequestVote | MessageKind::RequestPreVote => {
                !self.group.election.supports_leader(self.now.mono) && !self.has_leader_lease()
            }
            MessageKind::TimeoutNow => self.may_lead(),
            MessageKind::Append => {
                let commands = message.entries.iter().filter(|entry| entry.kind == EntryKind::Command);
                let newest = commands.map(|entry| version_of(&entry.data)).max();
                let unsupported = newest.filter(|version| *version > self.config.record_version);
                if let Some(version) = unsupported {
                    self.set_trouble(format!(
                        "the group uses log records of version {version}; upgrade this master"
                    ));
                }
                // The leader sends the entries again, so they are accepted once there is space.
                unsupported.is_none()
                    && self.engine.space().fits(message.entries.iter().map(|entry| entry.data.len()))
            }
            _ => true,
        }
    }

    fn set_trouble(&mut self, trouble: String) {
        if self.group.trouble.as_ref() != Some(&trouble) {
            log::error!("{trouble}");
            self.group.trouble = Some(trouble);
        }
    }

    /// Returns whether Raft accepted the message.
    pub(super) fn step_raft(&mut self, message: RaftMessage) -> bool {
        let (kind, from) = (message.kind, message.from);
        match self.engine.raft_mut().step(message) {
            Ok(()) => return true,
            Err(error @ BadMessage::LogRolledBack { .. }) => {
                log::error!("the leader's heartbeat shows that this master has lost records: {error}");
                self.engine.emit(Effect::Retire { rolled_back: true });
            }
            Err(BadMessage::Refused) => log::debug!("Raft refused a {kind:?} message from master {from}"),
            Err(error) => log::warn!("invalid {kind:?} message from master {from}: {error}"),
        }
        false
    }

    /// Sends Raft's messages. A heartbeat is echoed at once, even if Raft's reply waits for a sync.
    pub(crate) fn send_peer_messages(&mut self) {
        for message in self.engine.raft_mut().take_messages() {
            if message.kind == MessageKind::Checkpoint {
                self.group.peers.entry(message.to).offered = self.now.mono;
            }
            self.send_to_peer(message.to, Some(message));
        }
        if let Some(leader) = self.group.echo_due.take() {
            self.send_to_peer(leader, None);
        }
    }

    /// Sends this member's status to all others.
    pub(super) fn announce(&mut self) {
        for id in self.master_ids() {
            if id != self.config.node {
                self.send_to_peer(id, None);
            }
        }
    }

    fn send_to_peer(&mut self, to: NodeId, raft: Option<RaftMessage>) {
        let Some(address) = self.master_address(to).map(str::to_owned) else { return };
        let kind = raft.as_ref().map(|raft| raft.kind);
        let is_append = matches!(kind, Some(MessageKind::Append | MessageKind::AppendResponse));
        let status = (!is_append).then(|| Box::new(self.own_status()));
        self.group.echo_due.take_if(|leader| *leader == to && !is_append);
        let echo = self.group.election.echo(self.term(), to);
        let envelope = Envelope { echo, raft, status, ..self.envelope(self.group_id(), to) };
        self.engine.emit(Effect::SendPeer { address, envelope: Box::new(envelope) });
    }

    /// Tells a former member to stop.
    pub(super) fn send_removal(&mut self, group: u64, to: NodeId, address: String) {
        let envelope = Envelope { removed: true, ..self.envelope(group, to) };
        self.engine.emit(Effect::SendPeer { address, envelope: Box::new(envelope) });
    }

    fn envelope(&self, group: u64, to: NodeId) -> Envelope {
        let (from, term, sent) = (self.config.node, self.term(), self.now.mono);
        Envelope { group, from, to, term, sent, echo: None, raft: None, status: None, removed: false }
    }

    fn own_address(&self) -> String {
        let known = self.master_address(self.config.node).unwrap_or_default();
        match (known.rsplit_once(':'), self.config.port) {
            (Some((host, _)), Some(port)) => format!("{host}:{port}"),
            _ => known.to_owned(),
        }
    }

    pub(super) fn own_status(&self) -> MemberStatus {
        MemberStatus {
            name: self.config.name.clone(),
            address: self.own_address(),
            version: self.config.version.clone(),
            record_version: self.config.record_version,
            applied: self.state.applied,
            unjoined: self.is_unjoined(self.config.node),
            checkpoint: self.engine.log().checkpoint,
            checkpoint_needed: self.group.term.checkpoint_needed,
            fetching: self.group.fetching.is_some(),
            trouble: self.own_trouble(),
            resources: self.own_resources(),
            log_reserve: self.engine.space().disk().map(|disk| disk.reserve),
            credential: self.group.credential,
            admin: self.config.admin,
            penalty_ms: self.group.election.backoff.penalty_ms(self.now.mono),
            reached_ms_ago: self.group.reached.map(|at| self.now.mono.ms_since(at)),
        }
    }
}
