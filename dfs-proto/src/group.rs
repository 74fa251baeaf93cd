//! Groups of masters: finding the leader, listing the members, and changing them.
//!
//! The reports are also the schema of `dfs master list --json` and `/api/v1/masters`.

mod resources;

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use self::resources::{AuditHealth, MasterUsage, Resources, Shortage};
use crate::admin::OrderReport;
use crate::control::ClusterFacts;
use crate::ids::{LogIndex, NodeId, PrincipalId, Term};
use crate::meta::request;

/// The most voters in a group.
pub const VOTERS_MAX: usize = 5;

/// Asks any master for the leader, and subscribes the connection to [`GroupChanged`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FindLeader {}
request!(FindLeader => GroupView);

/// One master's knowledge of its group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupView {
    /// The master that replies.
    pub me: NodeId,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// Whether the replying master is the leader and accepts requests.
    pub serving: bool,
    /// Empty in a cluster that has never had a second master.
    pub masters: Vec<MasterAddr>,
}

/// Where a master listens.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MasterAddr {
    pub id: NodeId,
    /// `HOST:PORT`
    pub address: String,
}

/// A one-way message to subscribers: the leader or the members have changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupChanged {
    pub view: GroupView,
}
request!(GroupChanged => crate::meta::Done);

/// Asks any master for the state of its group. Only the leader knows the state of every member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListMasters {}
request!(ListMasters => GroupReport);

/// The state of a group, or of a single master.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupReport {
    /// The master that replies.
    pub me: NodeId,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// Whether the replying master is the leader and accepts requests.
    pub serving: bool,
    /// How long the replying master has known no leader; 0 while it knows one.
    pub leaderless_ms: u64,
    /// Leaders that the replying master has seen take over since it started.
    pub leader_changes: u64,
    /// The last record that the replying master has applied.
    pub applied: LogIndex,
    /// The newest log record version in use. It rises once every member supports a newer one.
    pub record_version: u8,
    /// Always `None`. It is a documented JSON key.
    pub promotion_waits: Option<String>,
    pub masters: Vec<MasterReport>,
    /// The replying master's election timeout, and how much of it is backoff after failed terms.
    pub election_timeout_ms: u64,
    pub election_backoff_ms: u64,
}

/// One member of a group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MasterReport {
    pub id: NodeId,
    pub name: String,
    /// `HOST:PORT`. Empty for a single master that was given no address.
    pub address: String,
    pub role: MasterRole,
    /// Whether it responds. A follower knows this only of itself and the leader, and reports `None` for the others.
    pub up: Option<bool>,
    /// The time since its last message, if there was one.
    pub silent_ms: Option<u64>,
    /// Committed records that it has yet to store. Only the leader knows this.
    pub behind: Option<u64>,
    /// It is receiving a checkpoint, or is too far behind to replace a failed voter.
    pub catching_up: bool,
    /// Its build; empty until it has sent a message.
    pub version: String,
    /// A fault that needs an operator.
    pub trouble: Option<String>,
    /// Its disk space and memory, as last reported.
    pub resources: Option<Resources>,
    /// The credential that it uses, as last reported.
    pub credential: Option<PrincipalId>,
    /// Its admin port, as last reported.
    pub admin: Option<AdminPort>,
}

/// The port on which a master serves the status page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdminPort {
    /// The bound address, which can be a wildcard.
    pub address: SocketAddr,
    /// The number by which a login link names the process that accepts it. It is no secret.
    pub process: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MasterRole {
    Leader,
    /// A voter that does not lead.
    Follower,
    /// Receives the log, and does not vote.
    Learner,
}

impl GroupReport {
    /// Returns the leader and the followers.
    pub fn voters(&self) -> impl Iterator<Item = &MasterReport> {
        self.masters.iter().filter(|master| master.role != MasterRole::Learner)
    }

    /// Returns how many more voters can fail before the group loses its quorum. Use the leader's report.
    #[must_use]
    pub fn failures_tolerated(&self) -> usize {
        let healthy = self.voters().filter(|master| master.up == Some(true) && !master.catching_up).count();
        healthy.saturating_sub(self.voters().count() / 2 + 1)
    }
}

/// Adds a master as a learner. A repeated request with the same token has the same result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JoinMaster {
    pub token: u64,
    pub name: String,
    /// The new master's `HOST:PORT`.
    pub address: String,
    /// The `HOST:PORT` at which the caller reached the leader. A single master that does not know its own address uses it.
    pub leader_address: String,
    /// The newest log record version that the new master supports.
    pub record_version: u8,
}
request!(JoinMaster => JoinReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JoinReport {
    /// Why nothing was changed.
    pub refused: Option<String>,
    pub joined: Option<Joined>,
}

/// Everything that a new master's directory is created from.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Joined {
    pub id: NodeId,
    /// Distinguishes this group from earlier and later groups of the same cluster.
    pub group: u64,
    pub about: ClusterFacts,
    /// All members, including the new one.
    pub masters: Vec<MasterAddr>,
}

/// Removes a member other than the leader. It is refused if the remaining voters would have no quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveMaster {
    pub id: NodeId,
}
request!(RemoveMaster => OrderReport);

/// Transfers leadership to `to`, or to the follower that is furthest ahead. The reply precedes the transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HandOver {
    pub to: Option<NodeId>,
}
request!(HandOver => OrderReport);
