//! Converts between this crate's types and the generated types of raft-rs, field by field. All input is already
//! validated and all output comes from the local raft-rs, so its protobuf decoder reads only bytes that this process
//! encoded.

use bytes::Bytes;
use dfs_proto::ids::{LogIndex, Term};
use protobuf::Message as _;
use raft::eraftpb as pb;

use super::member::{MemberChange, decode_changes, encode_changes};
use super::message::{CheckpointOffer, MessageKind, RaftMessage};
use crate::wal::entry::{ConfState, EntryId, EntryKind, HardState, LogEntry, NodeId};

/// Converts an entry for raft-rs. A membership change gets the protobuf body that raft-rs inspects.
pub(super) fn entry_in(entry: LogEntry) -> pb::Entry {
    let mut out = pb::Entry { term: entry.term.0, index: entry.index.0, ..pb::Entry::default() };
    match entry.kind {
        EntryKind::Command | EntryKind::Election => out.data = entry.data,
        EntryKind::ConfChange => {
            out.set_entry_type(pb::EntryType::EntryConfChangeV2);
            // This cannot fail, because the message validator or the startup check has already decoded it.
            out.data = changes_in(&decode_changes(&entry.data).unwrap_or_default());
        }
    }
    out
}

/// Converts an entry from raft-rs.
pub(super) fn entry_out(entry: &pb::Entry) -> LogEntry {
    let (kind, data) = match entry.get_entry_type() {
        pb::EntryType::EntryNormal if entry.data.is_empty() => (EntryKind::Election, Bytes::new()),
        pb::EntryType::EntryNormal => (EntryKind::Command, entry.data.clone()),
        pb::EntryType::EntryConfChange | pb::EntryType::EntryConfChangeV2 => {
            let changes = encode_changes(&changes_out(&entry.data));
            (EntryKind::ConfChange, Bytes::from(changes))
        }
    };
    LogEntry { index: LogIndex(entry.index), term: Term(entry.term), kind, data }
}

/// Encodes the body of a membership change for raft-rs. An empty body leaves a joint configuration.
pub(super) fn changes_in(changes: &[MemberChange]) -> Bytes {
    if changes.is_empty() {
        return Bytes::new();
    }
    let bytes = change_v2(changes).write_to_bytes();
    Bytes::from(bytes.unwrap_or_default())
}

/// Converts membership changes for raft-rs.
pub(super) fn change_v2(changes: &[MemberChange]) -> pb::ConfChangeV2 {
    let single = |change: &MemberChange| {
        let (kind, id) = match change {
            MemberChange::AddVoter(id) => (pb::ConfChangeType::AddNode, id),
            MemberChange::AddLearner(id) => (pb::ConfChangeType::AddLearnerNode, id),
            MemberChange::Remove(id) => (pb::ConfChangeType::RemoveNode, id),
        };
        pb::ConfChangeSingle { change_type: kind, node_id: id.0, ..pb::ConfChangeSingle::default() }
    };
    let mut out = pb::ConfChangeV2::default();
    out.set_changes(changes.iter().map(single).collect());
    out
}

fn changes_out(data: &[u8]) -> Vec<MemberChange> {
    let mut change = pb::ConfChangeV2::default();
    if change.merge_from_bytes(data).is_err() {
        return Vec::new();
    }
    let single = |change: &pb::ConfChangeSingle| {
        let id = NodeId(change.node_id);
        match change.change_type {
            pb::ConfChangeType::AddNode => MemberChange::AddVoter(id),
            pb::ConfChangeType::AddLearnerNode => MemberChange::AddLearner(id),
            pb::ConfChangeType::RemoveNode => MemberChange::Remove(id),
        }
    };
    change.get_changes().iter().map(single).collect()
}

pub(super) fn hard_state_in(state: HardState) -> pb::HardState {
    pb::HardState {
        term: state.term.0,
        vote: state.vote.map_or(0, |id| id.0),
        commit: state.commit.0,
        ..pb::HardState::default()
    }
}

pub(super) fn hard_state_out(state: &pb::HardState) -> HardState {
    HardState { term: Term(state.term), vote: node_out(state.vote), commit: LogIndex(state.commit) }
}

/// Converts a node id from raft-rs, where 0 means none.
pub(super) fn node_out(id: u64) -> Option<NodeId> {
    (id != 0).then_some(NodeId(id))
}

pub(super) fn conf_in(conf: &ConfState) -> pb::ConfState {
    let ids = |set: &[NodeId]| set.iter().map(|id| id.0).collect();
    pb::ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave,
        ..pb::ConfState::default()
    }
}

/// Converts a member set from raft-rs. Sorts the ids, because raft-rs returns them in hash order.
pub(super) fn conf_out(conf: &pb::ConfState) -> ConfState {
    let ids = |set: &[u64]| {
        let mut ids: Vec<NodeId> = set.iter().map(|id| NodeId(*id)).collect();
        ids.sort_unstable();
        ids
    };
    ConfState {
        voters: ids(&conf.voters),
        learners: ids(&conf.learners),
        voters_outgoing: ids(&conf.voters_outgoing),
        learners_next: ids(&conf.learners_next),
        auto_leave: conf.auto_leave,
    }
}

pub(super) fn checkpoint_in(offer: &CheckpointOffer) -> pb::Snapshot {
    let mut out = pb::Snapshot::default();
    let meta = out.mut_metadata();
    meta.index = offer.id.index.0;
    meta.term = offer.id.term.0;
    meta.set_conf_state(conf_in(&offer.conf));
    out
}

pub(super) fn checkpoint_out(checkpoint: &pb::Snapshot) -> CheckpointOffer {
    let meta = checkpoint.get_metadata();
    CheckpointOffer {
        id: EntryId { index: LogIndex(meta.index), term: Term(meta.term) },
        conf: conf_out(meta.get_conf_state()),
    }
}

pub(super) fn message_in(message: RaftMessage) -> pb::Message {
    let kind = match message.kind {
        MessageKind::Append => pb::MessageType::MsgAppend,
        MessageKind::AppendResponse => pb::MessageType::MsgAppendResponse,
        MessageKind::RequestVote => pb::MessageType::MsgRequestVote,
        MessageKind::RequestVoteResponse => pb::MessageType::MsgRequestVoteResponse,
        MessageKind::Checkpoint => pb::MessageType::MsgSnapshot,
        MessageKind::Heartbeat => pb::MessageType::MsgHeartbeat,
        MessageKind::HeartbeatResponse => pb::MessageType::MsgHeartbeatResponse,
        MessageKind::TimeoutNow => pb::MessageType::MsgTimeoutNow,
        MessageKind::RequestPreVote => pb::MessageType::MsgRequestPreVote,
        MessageKind::RequestPreVoteResponse => pb::MessageType::MsgRequestPreVoteResponse,
    };
    let mut out = pb::Message {
        msg_type: kind,
        to: message.to.0,
        from: message.from.0,
        term: message.term.0,
        log_term: message.log_term.0,
        index: message.index.0,
        commit: message.commit.0,
        commit_term: message.commit_term.0,
        reject: message.reject,
        reject_hint: message.reject_hint.0,
        context: Bytes::from(message.context),
        ..pb::Message::default()
    };
    let entries: Vec<pb::Entry> = message.entries.into_iter().map(entry_in).collect();
    out.set_entries(entries.into());
    if let Some(offer) = &message.checkpoint {
        out.set_snapshot(checkpoint_in(offer));
    }
    out
}

/// Converts a message from raft-rs. Returns `None` for its internal kinds, which it never sends in this setup.
pub(super) fn message_out(message: &pb::Message) -> Option<RaftMessage> {
    let kind = match message.get_msg_type() {
        pb::MessageType::MsgAppend => MessageKind::Append,
        pb::MessageType::MsgAppendResponse => MessageKind::AppendResponse,
        pb::MessageType::MsgRequestVote => MessageKind::RequestVote,
        pb::MessageType::MsgRequestVoteResponse => MessageKind::RequestVoteResponse,
        pb::MessageType::MsgSnapshot => MessageKind::Checkpoint,
        pb::MessageType::MsgHeartbeat => MessageKind::Heartbeat,
        pb::MessageType::MsgHeartbeatResponse => MessageKind::HeartbeatResponse,
        pb::MessageType::MsgTimeoutNow => MessageKind::TimeoutNow,
        pb::MessageType::MsgRequestPreVote => MessageKind::RequestPreVote,
        pb::MessageType::MsgRequestPreVoteResponse => MessageKind::RequestPreVoteResponse,
        pb::MessageType::MsgHup
        | pb::MessageType::MsgBeat
        | pb::MessageType::MsgPropose
        | pb::MessageType::MsgUnreachable
        | pb::MessageType::MsgSnapStatus
        | pb::MessageType::MsgCheckQuorum
        | pb::MessageType::MsgTransferLeader
        | pb::MessageType::MsgReadIndex
        | pb::MessageType::MsgReadIndexResp => return None,
    };
    Some(RaftMessage {
        kind,
        to: NodeId(message.to),
        from: NodeId(message.from),
        term: Term(message.term),
        log_term: Term(message.log_term),
        index: LogIndex(message.index),
        entries: message.get_entries().iter().map(entry_out).collect(),
        commit: LogIndex(message.commit),
        commit_term: Term(message.commit_term),
        checkpoint: message.snapshot.as_ref().map(checkpoint_out),
        reject: message.reject,
        reject_hint: LogIndex(message.reject_hint),
        context: message.context.to_vec(),
    })
}
