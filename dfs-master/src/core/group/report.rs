//! The report on the group, from the leader's or a follower's point of view.

use dfs_proto::control::LogSource;
use dfs_proto::group::{GroupReport, MasterReport, MasterRole, MasterUsage, Resources};
use dfs_proto::ids::{Generation, LogIndex, NodeId};
use dfs_proto::status::Status;

use super::peers::DOWN_MS;
use super::reconcile::CAUGHT_UP;
use crate::core::Core;
use crate::core::engine::log::LogProgress;
use crate::core::engine::log_space::is_full;

/// The part of the log that chunk servers and backups may copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copyable {
    pub generation: Generation,
    /// The last checkpoint that was read back.
    pub checkpoint: LogIndex,
    /// The last record that is both committed and on this master's disk.
    pub durable: LogIndex,
    pub source: Option<LogSource>,
}

impl Core {
    #[must_use]
    pub fn group_report(&self) -> GroupReport {
        let (raft, mut ids) = (self.engine.raft(), self.master_ids());
        if !ids.contains(&self.config.node) {
            ids.push(self.config.node);
        }
        let leader_known = if raft.leader().is_some() { self.now.mono } else { self.group.leader_known };
        GroupReport {
            me: self.config.node,
            term: raft.term(),
            leader: raft.leader(),
            serving: self.is_serving(),
            leaderless_ms: self.now.mono.ms_since(leader_known),
            leader_changes: self.group.leader_changes,
            applied: self.state.applied,
            record_version: self.logged_version(),
            promotion_waits: None,
            masters: ids.into_iter().map(|id| self.master_report(id)).collect(),
            election_timeout_ms: self.group.election.backoff.timeout_ms(self.now.mono),
            election_backoff_ms: self.group.election.backoff.added_ms(self.now.mono),
        }
    }

    /// Returns this master's resources, once the driver has measured them.
    pub(super) fn own_resources(&self) -> Option<Resources> {
        let (disk, memory) = (self.engine.space().disk()?, self.engine.growth().memory());
        Some(Resources {
            disk_free_bytes: disk.free,
            disk_total_bytes: disk.total,
            is_disk_full: is_full(disk.reserve),
            memory_used_bytes: memory.used,
            memory_limit_bytes: memory.limit,
            audit: self.engine.audit_health(),
            encrypted: self.config.encrypted,
        })
    }

    /// Returns the resources of the members that are up.
    pub(crate) fn master_resources(&self) -> Vec<MasterUsage> {
        let up = self.group_report().masters.into_iter().filter(|master| master.up == Some(true));
        up.filter_map(|it| Some(MasterUsage { id: it.id, resources: it.resources?, name: it.name })).collect()
    }

    fn master_report(&self, id: NodeId) -> MasterReport {
        let (raft, is_me, own) = (self.engine.raft(), id == self.config.node, self.own_status());
        let status = if is_me { Some(&own) } else { self.group.peers.status(id) };
        let logged_name = self.state.group.masters.get(&id).map(|master| &master.name);
        let role = match raft.leader() {
            Some(leader) if leader == id => MasterRole::Leader,
            _ if raft.members().is_voter(id) => MasterRole::Follower,
            _ => MasterRole::Learner,
        };
        let up = (raft.leads() || is_me || role == MasterRole::Leader).then(|| self.is_master_up(id));
        let matched = raft.matched(id);
        MasterReport {
            id,
            name: logged_name.or(status.map(|status| &status.name)).cloned().unwrap_or_default(),
            address: self.master_address(id).unwrap_or_default().to_owned(),
            role,
            up,
            silent_ms: if is_me { Some(0) } else { self.group.peers.silent_ms(id, self.now.mono) },
            behind: (raft.leads() && (is_me || matched.0 > 0))
                .then(|| raft.commit().0.saturating_sub(matched.0)),
            catching_up: match raft.leads() {
                true => up == Some(true) && self.is_catching_up(id),
                false => is_me && !self.has_caught_up(),
            },
            version: status.map(|status| status.version.clone()).unwrap_or_default(),
            trouble: status.and_then(|status| status.trouble.clone()).or_else(|| self.unreachable_reason(id)),
            resources: status.and_then(|status| status.resources),
            credential: status.and_then(|status| status.credential),
            admin: status.and_then(|status| status.admin),
        }
    }

    fn unreachable_reason(&self, id: NodeId) -> Option<String> {
        // Such a member is heard only once per election timeout.
        let is_running = self.group.peers.silent_ms(id, self.now.mono)? < 2 * DOWN_MS;
        let address = self.master_address(id).filter(|_| is_running && self.is_master_unreachable(id))?;
        Some(format!(
            "it runs, but the leader cannot reach it at {address}; check its --advertise and the firewall"
        ))
    }

    /// Returns whether a follower has the log up to its leader's term, as far as it knows one.
    fn has_caught_up(&self) -> bool {
        let is_current =
            self.engine.raft().leader().is_none() || self.engine.log().newest_term() == self.term();
        let leader = self.engine.raft().leader().and_then(|leader| self.group.peers.status(leader));
        let is_near = leader.is_none_or(|leader| leader.applied.0 <= self.state.applied.0 + CAUGHT_UP);
        self.group.fetching.is_none() && self.state.cluster.is_some() && is_current && is_near
    }

    /// Returns the part of this master's log that may be copied.
    ///
    /// # Errors
    /// `Hold`: a mirror may be the better log, and must not follow this one. `NotLeader`: this follower's log may be old.
    pub fn copyable(&self) -> Result<Copyable, Status> {
        let (raft, log) = (self.engine.raft(), self.engine.log());
        if self.engine.hold().is_active() {
            return Err(Status::Hold);
        }
        let is_formed = self.state.group.is_formed();
        let is_current = raft.leader().is_some() && self.has_caught_up() && self.own_trouble().is_none();
        if !is_current && !raft.members().is_sole_voter(self.config.node) {
            return Err(Status::NotLeader);
        }
        let LogProgress { checkpoint, durable, gapless_after, .. } = *log;
        let source =
            is_formed.then_some(LogSource { id: self.config.node, term: raft.term(), gapless_after });
        Ok(Copyable { generation: self.generation(), checkpoint, durable, source })
    }
}
