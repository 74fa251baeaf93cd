//! The message between masters: a Raft message, the times for the leader lease, and the sender's status.
//!
//! It is MessagePack with field names, so that members of different versions understand each other. New fields need
//! defaults.

use bytes::Bytes;
use dfs_proto::frame::decode_message;
use dfs_proto::group::{AdminPort, Resources};
use dfs_proto::ids::{LogIndex, NodeId, PrincipalId, Term};
use dfs_proto::units::Micros;
use serde::{Deserialize, Serialize};

use super::RaftMessage;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Envelope {
    /// The id of the receiver's group, as far as the sender knows.
    pub group: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub term: Term,
    /// The sender's clock.
    pub sent: Micros,
    /// To the leader of `term`: the latest `sent` of its messages. The sender votes for no other master until a leader
    /// lease that began then has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub echo: Option<Micros>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft: Option<RaftMessage>,
    /// Omitted with appends and their replies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<Box<MemberStatus>>,
    /// The receiver's removal is committed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

/// The status that a master reports about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberStatus {
    pub name: String,
    pub address: String,
    pub version: String,
    /// The newest log record version that it supports.
    pub record_version: u8,
    /// The last record that it has applied.
    #[serde(default)]
    pub applied: LogIndex,
    /// The cluster is in the mixed mode, and it has no credential.
    #[serde(default)]
    pub unjoined: bool,
    /// Its newest checkpoint.
    pub checkpoint: LogIndex,
    /// From a leader: deletions wait until a majority has checkpoints that include this record.
    pub checkpoint_needed: LogIndex,
    /// It is fetching a checkpoint.
    pub fetching: bool,
    /// Why it must not lead.
    pub trouble: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    /// The bytes that its log can take without allocating.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_reserve: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credential: Option<PrincipalId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<AdminPort>,
    /// What remains of its penalty for failed terms.
    #[serde(default)]
    pub penalty_ms: u64,
    /// The time since a chunk server or a client last sent it a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached_ms_ago: Option<u64>,
}

impl Envelope {
    /// # Panics
    /// Never: serializing into memory fails only for types without a length.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Bytes::from(rmp_serde::to_vec_named(self).expect("an envelope serialises"))
    }

    /// # Errors
    /// If the bytes are not an envelope.
    pub fn decode(bytes: &[u8]) -> Result<Envelope, rmp_serde::decode::Error> {
        decode_message(bytes)
    }
}
