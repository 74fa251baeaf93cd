//! The leader's periodic pass that brings Raft's membership and the logged facts in line with the members.
//!
//! It makes one change at a time, and derives each from the state, so a new leader continues where the last one stopped.

use dfs_proto::admin::Severity;
use dfs_proto::group::VOTERS_MAX;
use dfs_proto::ids::{LogIndex, NodeId};
use dfs_proto::words::printable;

use super::orders::{TEXT_MAX, is_dialable};
use super::peers::DOWN_MS;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::lease::expiry_bound;
use crate::core::raft::MemberChange;
use crate::core::state::command::Command;
use crate::core::state::group::GroupCommand;

/// A member within this many records of the commit index has caught up.
pub(super) const CAUGHT_UP: u64 = 4_096;

impl Core {
    pub(crate) fn reconcile_group(&mut self) {
        if !self.state.group.is_formed() || self.engine.hold().is_active() {
            return;
        }
        self.observe_masters();
        self.leave_if_removed();
        let raft = self.engine.raft();
        if raft.applied() < self.group.term.proposed || raft.is_changing_members() {
            return;
        }
        let changes = self.member_changes();
        let proposed = if !changes.is_empty() {
            self.change_members(&changes)
        } else if let Some(command) = self.next_group_command() {
            self.propose(None, Command::Group(command), Then::Nothing).ok()
        } else {
            None
        };
        self.group.term.proposed = proposed.unwrap_or(self.group.term.proposed);
    }

    fn member_changes(&self) -> Vec<MemberChange> {
        let conf = self.engine.raft().members();
        for (id, master) in &self.state.group.masters {
            match (master.leaving, conf.contains(*id)) {
                (true, true) if *id != self.config.node => return vec![MemberChange::Remove(*id)],
                (false, false) => return vec![MemberChange::AddLearner(*id)],
                _ => {}
            }
        }
        self.promotable().into_iter().map(MemberChange::AddVoter).collect()
    }

    fn change_members(&mut self, changes: &[MemberChange]) -> Option<LogIndex> {
        let index = self.engine.raft_mut().propose_members(changes).ok()?.index;
        for change in changes {
            if let MemberChange::AddVoter(id) = change {
                let message = format!("master {} has caught up and becomes a voter", self.master_label(*id));
                self.event(Severity::Info, "master-promoted", &message);
            }
        }
        Some(index)
    }

    fn next_group_command(&self) -> Option<GroupCommand> {
        let (group, conf) = (&self.state.group, self.engine.raft().members());
        let own = self.own_status();
        let status = |id| if id == self.config.node { Some(&own) } else { self.group.peers.status(id) };
        for (node, master) in &group.masters {
            if master.leaving && !conf.contains(*node) {
                return Some(GroupCommand::Remove { node: *node });
            }
            let Some(status) = status(*node).filter(|_| self.is_master_up(*node)) else { continue };
            let (name, address) = (printable(&status.name), &status.address);
            let has_changed = name != master.name || *address != master.address;
            if has_changed && name.len() <= TEXT_MAX && is_dialable(address) {
                let (node, name, address) = (*node, name.into_owned(), address.clone());
                return Some(GroupCommand::Update { node, name, address });
            }
        }
        // A member that is down may come back with the build that it had before its last report.
        let supported =
            |id: &NodeId| status(*id).filter(|_| self.is_master_up(*id)).map_or(0, |it| it.record_version);
        let version = group.masters.keys().map(supported).min()?;
        let has_outwaited = self.now.mono >= expiry_bound(self.engine.elected(), group.leases.longest_ms());
        if version > group.record_version {
            Some(GroupCommand::SetRecordVersion(version))
        } else if group.leases != self.config.leases() && has_outwaited {
            Some(GroupCommand::SetLeases(self.config.leases()))
        } else {
            self.needs_record_after_change().then_some(GroupCommand::Noop)
        }
    }

    /// Returns whether the last membership change needs a record after it. A new learner's checkpoint is taken at one. Members
    /// also store the commit index only with a record, and without it they would restart with the old members.
    fn needs_record_after_change(&self) -> bool {
        let log = self.engine.log();
        log.members_changed > self.state.applied
            || (log.members_changed > log.stored_commit() && !self.engine.raft().is_alone())
    }

    /// Logs this leader's lease durations if any is longer than the logged bound. It serves only after that.
    pub(crate) fn log_longer_leases(&mut self) {
        if !self.are_leases_logged() {
            let leases = self.state.group.leases.max(self.config.leases());
            self.propose_own(Command::Group(GroupCommand::SetLeases(leases)));
        }
    }

    /// Returns whether a successor would wait long enough for this leader's leases.
    pub(crate) fn are_leases_logged(&self) -> bool {
        let group = &self.state.group;
        !group.is_formed() || group.leases.max(self.config.leases()) == group.leases
    }

    /// Hands over if this leader was elected after its removal was ordered.
    fn leave_if_removed(&mut self) {
        if self.state.group.masters.get(&self.config.node).is_some_and(|master| master.leaving) {
            self.hand_over_to_any("this master is being removed");
        }
    }

    /// Returns whether a member lacks too much of the log to replace a failed voter at once.
    pub(super) fn is_catching_up(&self, id: NodeId) -> bool {
        let (raft, status) = (self.engine.raft(), self.group.peers.status(id));
        let matched = raft.matched(id).0;
        id != self.config.node
            && (matched == 0
                || matched + CAUGHT_UP < raft.commit().0
                || status.is_some_and(|status| status.fetching))
    }

    /// Returns the learners whose promotion gives the next odd number of voters. Promoting one beside a single voter
    /// would make both of them necessary for a quorum.
    fn promotable(&self) -> Vec<NodeId> {
        let (conf, masters) = (self.engine.raft().members(), &self.state.group.masters);
        let is_healthy =
            |id: NodeId| self.group.peers.status(id).is_some_and(|status| status.trouble.is_none());
        let is_fit = |id: &NodeId| self.is_master_up(*id) && !self.is_catching_up(*id) && is_healthy(*id);
        let wanted = 1 + conf.voters.len() % 2;
        let fit: Vec<NodeId> = conf.learners.iter().copied().filter(is_fit).take(wanted).collect();
        let is_quiet = !masters.values().any(|master| master.leaving);
        let is_enough = fit.len() == wanted && conf.voters.len() + wanted <= VOTERS_MAX;
        if is_quiet && is_enough { fit } else { Vec::new() }
    }

    /// Records events for members that stop or resume responding.
    fn observe_masters(&mut self) {
        let is_past_startup = self.now.mono.ms_since(self.group.term.since) >= DOWN_MS;
        for id in self.master_ids() {
            let is_down = !self.is_master_up(id);
            // A learner's process is started some time after its join.
            let is_expected =
                self.engine.raft().members().voters.contains(&id) || self.group.peers.status(id).is_some();
            if id == self.config.node || (is_down && !(is_past_startup && is_expected)) {
                continue;
            }
            if std::mem::replace(&mut self.group.peers.entry(id).reported_down, is_down) != is_down {
                let (severity, kind, what) = match is_down {
                    true => (Severity::Warning, "master-down", "does not respond"),
                    false => (Severity::Info, "master-up", "responds again"),
                };
                self.event(severity, kind, &format!("master {} {what}", self.master_label(id)));
            }
        }
    }

    /// Records the event for a new member, if this record added one.
    pub(crate) fn observe_join_of_master(&mut self, before: NodeId) {
        let id = self.state.group.last;
        if let Some(master) = self.state.group.masters.get(&id).filter(|_| id > before) {
            let message = format!("master {} joined at {}", self.master_label(id), master.address);
            self.event(Severity::Info, "master-joined", &message);
        }
    }

    /// Records the event for the start of this term.
    pub(crate) fn observe_election(&mut self) {
        let (version, term, index) = (&self.config.version, self.term(), self.state.applied);
        if self.state.group.is_replicated() {
            let label = self.master_label(self.config.node);
            let message =
                format!("master {label}, version {version}, leads in term {term} from record {index}");
            self.event(Severity::Info, "leader-elected", &message);
        } else {
            let message = format!("master {version} started, leading in term {term} from record {index}");
            self.event(Severity::Info, "master-started", &message);
        }
    }
}
