//! Transfers leadership: on an operator's order, before a stop, and when another member would serve better. That is the
//! case if the leader's disk is slow or full, if it has not joined, or if chunk servers and clients cannot reach it.
//!
//! Invariant (G1): the successor is elected without waiting for the leader lease, so the leader first releases the
//! lease for the rest of its term. If the transfer fails, it steps down.

use dfs_proto::conn::Role;
use dfs_proto::group::HandOver;
use dfs_proto::ids::NodeId;
use dfs_proto::security::Mode;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::log_space::is_full;
use crate::core::engine::request::Caller;
use crate::core::io::ConnId;

/// How long proposals in flight may delay the transfer. Their clients would otherwise have to retry.
const DRAIN_MS: u64 = 100;
/// The leader steps down if there is no successor after this long.
const TRANSFER_MS: u64 = 1_000;
/// A successor must have sent a message within this time.
const RESPONSIVE_MS: u64 = 500;
/// A log sync that takes this long blocks all changes, although a majority may have stored them.
const SLOW_SYNC_MS: u64 = 1_000;
/// A leader is unreachable after this long without a request from any chunk server or client, if a follower has had one since.
const UNREACHED_MS: u64 = 4_000;
/// The time that a caller gets to move on from a follower to the leader.
const REDIRECT_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    to: NodeId,
    since: Micros,
    is_ordered: bool,
}

impl Core {
    /// Returns why a member cannot take over now.
    fn unfit_to_lead(&self, id: NodeId) -> Option<String> {
        let Some(master) = self.state.group.masters.get(&id) else {
            return Some("is not a member".to_owned());
        };
        if !self.engine.raft().members().voters.contains(&id) {
            Some("is a learner".to_owned())
        } else if master.leaving {
            Some("is being removed".to_owned())
        } else if self.group.peers.silent_ms(id, self.now.mono).is_none_or(|ms| ms >= RESPONSIVE_MS)
            || self.is_master_unreachable(id)
        {
            Some("does not respond".to_owned())
        } else if self.is_catching_up(id) {
            Some("is still catching up".to_owned())
        } else if is_full(self.log_reserve_of(id))
            && !is_full(self.log_reserve_of(self.config.node))
            && !self.group.resigned
        {
            Some("has a full disk".to_owned())
        } else {
            self.group.peers.status(id)?.trouble.as_ref().map(|trouble| format!("cannot lead: {trouble}"))
        }
    }

    /// Returns whether a member lacks a credential during a conversion. Peers that have one cannot reach it.
    pub(crate) fn is_unjoined(&self, id: NodeId) -> bool {
        let is_mixed = self.state.security.settings.mode == Mode::Mixed;
        let reports_it = || self.group.peers.status(id).is_some_and(|status| status.unjoined);
        is_mixed && if id == self.config.node { self.group.credential.is_none() } else { reports_it() }
    }

    /// Returns the fit follower with the longest log, preferring those that have joined and have disk space.
    fn successor(&self) -> Option<NodeId> {
        let raft = self.engine.raft();
        let others = raft.members().voters.iter().copied().filter(|id| *id != self.config.node);
        others
            .filter(|id| self.unfit_to_lead(*id).is_none())
            .max_by_key(|id| (!self.is_unjoined(*id), !is_full(self.log_reserve_of(*id)), raft.matched(*id)))
    }

    fn begin_transfer(&mut self, to: NodeId, why: &str) {
        if self.group.term.transfer.is_none() {
            log::info!("handing over to master {}: {why}", self.master_label(to));
            self.group.term.transfer = Some(Transfer { to, since: self.now.mono, is_ordered: false });
        }
    }

    pub(crate) fn hand_over(&mut self, caller: Caller, request: HandOver) -> Result<(), Status> {
        let Some(to) = request.to.or_else(|| self.successor()) else {
            return self.refuse_order(caller, "no other voter is up and has caught up".to_owned());
        };
        let label = self.master_label(to);
        if to == self.config.node {
            return self.order_done(caller, format!("master {label} is already the leader"));
        }
        let unjoined =
            || self.is_unjoined(to).then(|| "has not joined; run `dfs join` on it first".to_owned());
        if let Some(why) = self.unfit_to_lead(to).or_else(unjoined) {
            return self.refuse_order(caller, format!("master {label} {why}"));
        }
        self.begin_transfer(to, "ordered by an operator");
        self.order_done(caller, format!("handing over to master {label}"))
    }

    /// Prepares for the end of the process.
    pub(crate) fn resign(&mut self) {
        self.group.resigned = true;
        self.hand_over_to_any("stopping");
    }

    pub(super) fn hand_over_to_any(&mut self, why: &str) {
        if let Some(to) = self.successor().filter(|_| self.engine.raft().leads()) {
            self.begin_transfer(to, why);
        }
    }

    /// Returns whether this master is transferring leadership, or has just done so and knows no successor yet. Its vote
    /// may still be needed.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        let was_leader = self.group.leader.is_some_and(|(_, leader)| leader == self.config.node);
        let is_recent = self.now.mono.ms_since(self.group.leader_known) < TRANSFER_MS;
        self.group.term.transfer.is_some()
            || (was_leader && is_recent && self.engine.raft().leader().is_none())
    }

    pub(super) fn hand_over_if_disk_is_slow(&mut self) {
        let Some((since, index)) = self.engine.log().oldest_sync() else { return };
        let limit_ms = SLOW_SYNC_MS + self.group.election.extra_ms(self.now.mono);
        if self.now.mono.ms_since(since) >= limit_ms
            && let Some(to) = self.successor().filter(|id| self.engine.raft().matched(*id) >= index)
        {
            log::warn!("a sync of the log has taken over {limit_ms} ms; check this master's disk");
            // If all disks are slow, the role must not keep circling.
            self.group.term_failed(self.term(), self.now.mono);
            self.begin_transfer(to, "the local disk is slow");
        }
    }

    pub(super) fn hand_over_if_disk_is_full(&mut self) {
        if is_full(self.log_reserve_of(self.config.node))
            && let Some(to) = self.successor().filter(|id| !is_full(self.log_reserve_of(*id)))
        {
            self.begin_transfer(to, "the local disk is full");
        }
    }

    pub(crate) fn note_reached_by(&mut self, conn: ConnId) {
        let role = self.engine.link(conn).map(|link| link.peer.role);
        if let Some(Role::ChunkServer | Role::Client) = role {
            self.group.reached = Some(self.now.mono);
        }
    }

    /// Hands over to a follower that chunk servers or clients have asked for the leader, if none of them reaches this one.
    pub(super) fn hand_over_if_bypassed(&mut self) {
        let (now, group) = (self.now.mono, &self.group);
        let silent_ms = now.ms_since(group.reached.unwrap_or_default().max(group.term.since));
        let is_reached = |id: &NodeId| {
            let ago_ms = group.peers.status(*id).and_then(|status| status.reached_ms_ago);
            ago_ms.is_some_and(|ago_ms| ago_ms.saturating_add(REDIRECT_MS) < silent_ms)
        };
        let mut voters = self.engine.raft().members().voters.iter().copied().filter(is_reached);
        let Some(to) = voters.find(|id| self.unfit_to_lead(*id).is_none() && !self.is_unjoined(*id)) else {
            self.group.term.bypassed = None;
            return;
        };
        let since = *self.group.term.bypassed.get_or_insert(now);
        if now.ms_since(since) >= REDIRECT_MS && silent_ms >= UNREACHED_MS + self.group.election.extra_ms(now)
        {
            let why = "chunk servers and clients reach it, but not this master; check the network";
            self.begin_transfer(to, why);
        }
    }

    /// Hands over leadership if this master has no credential and a possible successor has one.
    pub(super) fn hand_over_if_unjoined(&mut self) {
        if self.is_unjoined(self.config.node)
            && self.now.mono.ms_since(self.group.term.since) >= RESPONSIVE_MS
            && let Some(to) = self.successor().filter(|id| !self.is_unjoined(*id))
        {
            self.begin_transfer(to, "this master has not joined");
        }
    }

    /// Advances a transfer in progress.
    pub(crate) fn continue_transfer(&mut self) {
        let Some(transfer) = &mut self.group.term.transfer else { return };
        let elapsed_ms = self.now.mono.ms_since(transfer.since);
        if elapsed_ms >= TRANSFER_MS {
            log::warn!("stepping down: master {} did not take over within {TRANSFER_MS} ms", transfer.to);
            self.engine.raft_mut().step_down();
        } else if !transfer.is_ordered
            && (self.engine.continuations().next().is_none() || elapsed_ms >= DRAIN_MS)
        {
            transfer.is_ordered = true;
            self.engine.raft_mut().hand_over(transfer.to);
        }
    }
}
