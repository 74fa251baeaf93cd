//! The leader lease, and the periodic work of every role.
//!
//! Invariant (G1): a leader serves only within `leader_lease_ms` of a send time that a majority has echoed. Those
//! members elect no successor before then, so the leases of two leaders never overlap.

use dfs_proto::ids::NodeId;
use dfs_proto::planted;
use dfs_proto::units::Micros;

use super::peers::majority;
use crate::core::Core;

/// A member with a faulty state campaigns only after this long without a leader. It then leads on hold.
const LAST_RESORT_MS: u64 = 10_000;

impl Core {
    /// Returns the latest time at which a majority is known to have supported this leader.
    fn supported_at(&self) -> Micros {
        let term = self.term();
        majority(self.engine.raft().members(), |id| match self.group.peers.get(id) {
            _ if id == self.config.node => self.now.mono,
            Some(peer) if peer.echo.0 == term => peer.echo.1,
            Some(_) | None => Micros(0),
        })
    }

    /// Returns when the leader lease ends, or `None` if this master has none.
    pub(crate) fn leader_lease_end(&self) -> Option<Micros> {
        let raft = self.engine.raft();
        // The successor skips the wait for this lease.
        let is_released = self.group.term.transfer.is_some() && !planted!(LeaseSurvivesHandOver);
        if !raft.leads() || is_released {
            return None;
        }
        if raft.members().is_sole_voter(self.config.node) || planted!(ReadWithoutLeaderLease) {
            return Some(Micros(u64::MAX));
        }
        let supported_at = self.supported_at();
        (supported_at > Micros(0)).then(|| supported_at.plus_ms(self.config.leader_lease_ms))
    }

    pub(crate) fn has_leader_lease(&self) -> bool {
        self.leader_lease_end().is_some_and(|end| self.now.mono < end)
    }

    /// Sends heartbeats as the leader, and starts elections otherwise.
    pub(crate) fn group_tick(&mut self) {
        self.excuse_own_stall();
        if self.engine.raft().leads() {
            self.leader_tick();
        } else if self.group.election.take_timeout(self.now.mono) {
            // A pre-vote does not raise the term, so a member that is merely cut off does not get here.
            if self.group.leader.is_some_and(|(led, _)| led < self.term()) {
                self.group.term_failed(self.term(), self.now.mono);
            }
            let leaderless_ms = self.now.mono.ms_since(self.group.leader_known);
            if self.may_lead() || (!self.group.resigned && leaderless_ms >= LAST_RESORT_MS) {
                self.engine.raft_mut().campaign();
            } else {
                self.engine.raft_mut().step_down();
            }
            // Peers learn a new address from this, and tell a removed member so.
            self.announce();
        }
        self.catch_up_tick();
    }

    /// Restarts the timeouts after this process was not running, because the others' messages are still unread. It does so once
    /// until it hears from them.
    fn excuse_own_stall(&mut self) {
        let now = self.now.mono;
        let is_stall =
            now.ms_since(std::mem::replace(&mut self.group.last_tick, now)) > self.config.leader_lease_ms;
        let heard =
            if self.engine.raft().leads() { self.supported_at() } else { self.group.election.heard_at() };
        self.group.resumed.take_if(|resumed| heard >= *resumed);
        if is_stall && self.group.resumed.is_none() {
            self.group.resumed = Some(now);
            self.group.election.postpone(now);
        }
    }

    fn leader_tick(&mut self) {
        self.engine.raft_mut().heartbeat();
        // Members that are down lower it only as far as the fullest disk does, so an outage alone never causes ENOSPC.
        let members = self.engine.raft().members();
        let floor = members.voters.iter().map(|id| self.log_reserve_of(*id)).min().unwrap_or(u64::MAX);
        let reserve = majority(members, |id| if self.is_master_up(id) { self.log_reserve_of(id) } else { 0 });
        self.set_quorum_reserve(reserve.max(floor));
        if self.engine.raft().members().is_sole_voter(self.config.node) {
            return;
        }
        let since = self.group.term.since.max(self.group.resumed.unwrap_or_default());
        let unsupported_ms = self.now.mono.ms_since(self.supported_at().max(since));
        if unsupported_ms > 2 * self.config.leader_lease_ms + self.group.election.extra_ms(self.now.mono) {
            log::warn!("stepping down: no majority of the masters has responded for {unsupported_ms} ms");
            self.engine.raft_mut().step_down();
        } else {
            self.hand_over_if_disk_is_slow();
            self.hand_over_if_disk_is_full();
            self.hand_over_if_unjoined();
            self.hand_over_if_bypassed();
        }
    }

    /// Returns a member's log reserve as last reported. One that reports none is taken to have enough.
    pub(super) fn log_reserve_of(&self, id: NodeId) -> u64 {
        let reported =
            || self.group.peers.status(id).and_then(|status| status.log_reserve).unwrap_or(u64::MAX);
        if id == self.config.node { self.engine.space().reserve() } else { reported() }
    }

    pub(super) fn may_lead(&self) -> bool {
        !self.group.resigned && self.own_trouble().is_none()
    }

    /// Returns why this member must not lead.
    pub(super) fn own_trouble(&self) -> Option<String> {
        let differs = self.state.running_hash.mismatch().map(|index| {
            format!("its state differs from the leader's since record {index}; remove it and join it again")
        });
        differs.or_else(|| self.group.trouble.clone())
    }

    /// Tracks the current leader, for reports and the process log.
    pub(crate) fn observe_leader(&mut self) {
        let Some(leader) = self.engine.raft().leader() else { return };
        let current = Some((self.term(), leader));
        self.group.leader_known = self.now.mono;
        if self.group.leader != current {
            self.group.leader_changes += u64::from(self.group.leader.is_some());
            self.group.leader = current;
            if leader != self.config.node {
                log::info!("following master {} in term {}", self.master_label(leader), self.term());
            }
        }
    }
}
