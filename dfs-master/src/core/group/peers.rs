//! The last status of each other member, and values that a majority has reached.

use std::collections::BTreeMap;

use dfs_proto::ids::{NodeId, Term};
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::raft::{Envelope, MemberStatus};
use crate::core::state::group::MASTERS_MAX;
use crate::wal::entry::ConfState;

/// A member that has been unresponsive for this long is reported as down.
pub(super) const DOWN_MS: u64 = 2_000;
/// Senders remembered. A lagging member hears from peers that its state does not list yet.
const PEERS_MAX: usize = 4 * MASTERS_MAX;

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) heard: Option<Micros>,
    pub(super) status: Option<Box<MemberStatus>>,
    /// Its latest echo of this master's clock, and the term that it was for.
    pub(super) echo: (Term, Micros),
    /// When a checkpoint was last offered to it.
    pub(super) offered: Micros,
    pub(super) reported_down: bool,
}

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    pub(super) fn get(&self, id: NodeId) -> Option<&Peer> {
        self.0.get(&id)
    }

    pub(super) fn entry(&mut self, id: NodeId) -> &mut Peer {
        if self.0.len() >= PEERS_MAX && !self.0.contains_key(&id) {
            let oldest = self.0.iter().min_by_key(|(_, peer)| peer.heard).map(|(id, _)| *id);
            self.0.retain(|id, _| Some(*id) != oldest);
        }
        self.0.entry(id).or_default()
    }

    pub(super) fn status(&self, id: NodeId) -> Option<&MemberStatus> {
        self.get(id)?.status.as_deref()
    }

    pub(super) fn silent_ms(&self, id: NodeId, now: Micros) -> Option<u64> {
        Some(now.ms_since(self.get(id)?.heard?))
    }

    /// Records a message.
    pub(super) fn heard(&mut self, envelope: &mut Envelope, now: Micros) {
        let peer = self.entry(envelope.from);
        peer.heard = Some(now);
        peer.status = envelope.status.take().or(peer.status.take());
        if let Some(echo) = envelope.echo.filter(|echo| *echo <= now) {
            peer.echo = peer.echo.max((envelope.term, echo));
        }
    }
}

/// Returns the highest value that a majority of the voters has reached. A joint configuration needs both majorities.
pub(super) fn majority<T: Ord + Copy + Default>(conf: &ConfState, value: impl Fn(NodeId) -> T) -> T {
    let of = |voters: &Vec<NodeId>| {
        let mut values: Vec<T> = voters.iter().map(|id| value(*id)).collect();
        values.sort_unstable();
        Some(values[values.len().checked_sub(1)? / 2])
    };
    [&conf.voters, &conf.voters_outgoing].into_iter().filter_map(of).min().unwrap_or_default()
}

impl Core {
    /// Returns whether the member can take part in the group. A leader also requires that it receives messages.
    pub(super) fn is_master_up(&self, id: NodeId) -> bool {
        self.is_master_heard(id) && !self.is_master_unreachable(id)
    }

    /// Returns whether this leader's last message from the member came long after its last echo.
    pub(super) fn is_master_unreachable(&self, id: NodeId) -> bool {
        let Some(Peer { heard: Some(heard), echo, .. }) = self.group.peers.get(id) else { return false };
        let since = if echo.0 == self.term() { echo.1 } else { self.group.term.since };
        self.engine.raft().leads() && heard.ms_since(since) >= DOWN_MS
    }

    /// Returns whether the member is this one, or has sent a message recently.
    fn is_master_heard(&self, id: NodeId) -> bool {
        id == self.config.node || self.group.peers.silent_ms(id, self.now.mono).is_some_and(|ms| ms < DOWN_MS)
    }

    /// Returns where a member listens. Its own recent report is newer than the log.
    pub(super) fn master_address(&self, id: NodeId) -> Option<&str> {
        let reported = match id == self.config.node {
            true => self.config.address.as_deref(),
            false => self.group.peers.status(id).map(|status| status.address.as_str()),
        };
        let reported = reported.filter(|address| !address.is_empty());
        let logged = || self.state.group.masters.get(&id).map(|master| master.address.as_str());
        let saved = || self.config.peers.iter().find(|peer| peer.id == id).map(|peer| peer.address.as_str());
        reported.filter(|_| self.is_master_heard(id)).or_else(logged).or(reported).or_else(saved)
    }

    /// Returns the members in the log, or those given at the join until the log has arrived.
    pub(super) fn master_ids(&self) -> Vec<NodeId> {
        match self.state.group.is_formed() {
            true => self.state.group.masters.keys().copied().collect(),
            false => self.config.peers.iter().map(|peer| peer.id).collect(),
        }
    }

    /// Returns the name and the id, because names need not be unique.
    pub(crate) fn master_label(&self, id: NodeId) -> String {
        let master = self.state.group.masters.get(&id);
        master.map_or_else(|| id.to_string(), |master| format!("{} ({id})", master.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majorities() {
        let ids = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>();
        let reached = |voters: &[u64], outgoing: &[u64]| {
            let conf = ConfState { voters_outgoing: ids(outgoing), ..ConfState::of(&ids(voters)) };
            majority(&conf, |id| id.0 * 10)
        };
        assert_eq!([reached(&[], &[]), reached(&[4], &[]), reached(&[1, 2], &[])], [0, 40, 10]);
        assert_eq!(
            [reached(&[1, 2, 3], &[]), reached(&[1, 2, 3, 4], &[]), reached(&[1, 2, 3, 4, 5], &[])],
            [20, 20, 30]
        );
        assert_eq!(reached(&[1, 2, 3], &[1]), 10);
    }
}
