//! The logged facts about a group of masters: members, record version and lease bounds.
//!
//! Raft keeps the voters and learners itself. The leader brings them in line with the members here.
//!
//! Invariant: a member id is never used twice within a group.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::group::{MasterAddr, VOTERS_MAX};
use dfs_proto::ids::{Ino, NodeId, SessionId};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::State;

/// A full group, and two learners that wait to replace voters.
pub const MASTERS_MAX: usize = VOTERS_MAX + 2;
/// The maximum number of earlier groups to remember, so that their members can be ordered to stop.
const FORMER_MAX: usize = 16;

/// A member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Master {
    pub name: String,
    pub address: String,
    /// Identifies the join request, so that a retry adds no second member.
    pub token: u64,
    /// Its removal has been ordered.
    pub leaving: bool,
}

/// Lease durations in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Leases {
    pub server_ms: u64,
    pub session_ms: u64,
    pub metadata_ms: u64,
    pub cache_ms: u64,
}

impl Leases {
    /// Returns the longer duration of each kind.
    #[must_use]
    pub fn max(self, other: Leases) -> Leases {
        Leases {
            server_ms: self.server_ms.max(other.server_ms),
            session_ms: self.session_ms.max(other.session_ms),
            metadata_ms: self.metadata_ms.max(other.metadata_ms),
            cache_ms: self.cache_ms.max(other.cache_ms),
        }
    }

    #[must_use]
    pub fn longest_ms(self) -> u64 {
        self.server_ms.max(self.session_ms).max(self.metadata_ms).max(self.cache_ms)
    }
}

/// The group. It is the default value until a second master joins.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Group {
    /// Random, and 0 before the group is formed.
    pub id: u64,
    pub masters: BTreeMap<NodeId, Master>,
    /// The highest member id so far.
    pub last: NodeId,
    /// The newest record version that all members support.
    pub record_version: u8,
    /// No lease that may still be valid is longer.
    pub leases: Leases,
    /// Sessions that a new leader must not resume.
    pub evicted: BTreeSet<SessionId>,
    /// The ids of groups that a restore or `force-new-cluster` has replaced.
    pub former: Vec<u64>,
    /// This log was taken out of a group, and no operator has accepted that it may lack records.
    pub detached: bool,
}

/// The commands that only groups log. Variants and fields are append-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum GroupCommand {
    /// Makes the single master the first member.
    Form {
        id: u64,
        node: NodeId,
        first: Master,
        record_version: u8,
        leases: Leases,
    },
    Add(Master),
    Update {
        node: NodeId,
        name: String,
        address: String,
    },
    /// Orders a removal. Raft's membership change and [`GroupCommand::Remove`] follow.
    Leave {
        node: NodeId,
    },
    Remove {
        node: NodeId,
    },
    SetRecordVersion(u8),
    SetLeases(Leases),
    /// Changes nothing. A checkpoint is taken at a command, so one follows each membership change.
    Noop,
    Evict {
        session: SessionId,
    },
    /// The session's client obeys the cache lease, and these are all of its claims.
    TrackClaims {
        session: SessionId,
        inos: Vec<Ino>,
    },
    Claim {
        session: SessionId,
        ino: Ino,
    },
    ReleaseClaims {
        claims: Vec<(SessionId, Ino)>,
    },
}

impl Group {
    #[must_use]
    pub fn accepts(&self, record_version: u8) -> bool {
        !self.is_formed() || self.record_version >= record_version
    }

    #[must_use]
    pub fn is_formed(&self) -> bool {
        self.id != 0
    }

    /// Returns whether there is more than one master.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.masters.len() > 1
    }

    #[must_use]
    pub fn addresses(&self) -> Vec<MasterAddr> {
        self.masters.iter().map(|(id, it)| MasterAddr { id: *id, address: it.address.clone() }).collect()
    }

    #[must_use]
    pub fn joined_with(&self, token: u64) -> Option<NodeId> {
        self.masters.iter().find(|(_, master)| master.token == token).map(|(id, _)| *id)
    }

    #[must_use]
    pub fn at_address(&self, address: &str) -> Option<NodeId> {
        self.masters.iter().find(|(_, master)| master.address == address).map(|(id, _)| *id)
    }

    /// Returns whether `node` of group `id` has been a member and no longer is one.
    #[must_use]
    pub fn has_removed(&self, id: u64, node: NodeId) -> bool {
        self.former.contains(&id) || (id == self.id && node <= self.last && !self.masters.contains_key(&node))
    }

    /// Returns the state of a single master that was taken out of this group.
    #[must_use]
    pub(crate) fn detach(&self) -> Group {
        let skip = (self.former.len() + 1).saturating_sub(FORMER_MAX);
        let former = self.former.iter().skip(skip).copied().chain([self.id]).collect();
        Group { former, detached: true, evicted: self.evicted.clone(), ..Group::default() }
    }

    fn add(&mut self, master: &Master) -> Result<(), Status> {
        if self.joined_with(master.token).is_some() {
            return Ok(());
        }
        let has_space = self.is_formed() && self.masters.len() < MASTERS_MAX;
        if !has_space || self.at_address(&master.address).is_some() {
            return Err(Status::Exists);
        }
        self.last = NodeId(self.last.0 + 1);
        self.masters.insert(self.last, master.clone());
        Ok(())
    }
}

impl State {
    pub(super) fn apply_group(&mut self, command: &GroupCommand) -> Result<(), Status> {
        let group = &mut self.group;
        match command {
            GroupCommand::Form { .. } if group.is_formed() => {}
            GroupCommand::Form { id, node, first, record_version, leases } => {
                (group.id, group.last, group.record_version, group.leases) =
                    (*id, *node, *record_version, *leases);
                group.masters.insert(*node, first.clone());
            }
            GroupCommand::Add(master) => return group.add(master),
            GroupCommand::Update { node, name, address } => {
                if let Some(master) = group.masters.get_mut(node) {
                    (master.name, master.address) = (name.clone(), address.clone());
                }
            }
            GroupCommand::Leave { node } => {
                if let Some(master) = group.masters.get_mut(node) {
                    master.leaving = true;
                }
            }
            GroupCommand::Remove { node } => {
                group.masters.remove(node);
                if !group.is_replicated() {
                    // A single master may lose the end of its log, so its claims would be incomplete.
                    self.claims.clear();
                }
            }
            GroupCommand::SetRecordVersion(version) => {
                group.record_version = group.record_version.max(*version)
            }
            GroupCommand::SetLeases(leases) => group.leases = *leases,
            GroupCommand::Noop => {}
            GroupCommand::Evict { session } if self.sessions.get(*session).is_some() => {
                group.evicted.insert(*session);
            }
            GroupCommand::TrackClaims { session, inos }
                if group.is_replicated() && self.sessions.get(*session).is_some() =>
            {
                self.claims.track(*session, inos);
            }
            GroupCommand::Evict { .. } | GroupCommand::TrackClaims { .. } => {
                return Err(Status::NoSession);
            }
            GroupCommand::Claim { session, ino } => self.claims.add(*session, *ino),
            GroupCommand::ReleaseClaims { claims } => {
                claims.iter().for_each(|(session, ino)| self.claims.release(*session, *ino));
            }
        }
        Ok(())
    }
}
