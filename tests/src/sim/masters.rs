//! The machines that run masters, and the oracles that compare them.

use std::collections::BTreeMap;

use dfs_master::core::Core;
use dfs_master::core::state::State;
use dfs_proto::ids::Term;

use super::fabric::{Fabric, Node, NodeEvent};
use super::ledger::Ledger;
use super::master::Master;
use super::world::World;
use crate::model::Tick;

/// In a planned fault, stands for the master that leads when it strikes.
pub const LEADER: Node = Node::Master(u16::MAX);

/// The masters by machine. A machine without an entry has no directory.
#[derive(Debug)]
pub struct Masters {
    all: BTreeMap<Node, Master>,
    ledger: Ledger,
    /// The newest term in which a master has served, and that master.
    served: (Term, Node),
    pub failovers: u64,
    pub(super) large_paths: [bool; 5],
}

impl Masters {
    pub(super) fn new(first: Master) -> Masters {
        let node = first.node();
        Masters {
            all: [(node, first)].into(),
            ledger: Ledger::default(),
            served: (Term(0), node),
            failovers: 0,
            large_paths: [false; 5],
        }
    }

    pub(super) fn get(&self, node: Node) -> Option<&Master> {
        self.all.get(&node)
    }

    pub(super) fn get_mut(&mut self, node: Node) -> Option<&mut Master> {
        self.all.get_mut(&node)
    }

    pub(super) fn add(&mut self, master: Master) {
        self.all.insert(master.node(), master);
    }

    pub(super) fn take(&mut self, node: Node) -> Option<Master> {
        self.all.remove(&node)
    }

    pub(super) fn nodes(&self) -> Vec<Node> {
        self.all.keys().copied().collect()
    }

    pub(super) fn cores(&self) -> impl Iterator<Item = (Node, &Core)> {
        self.all.iter().filter_map(|(node, master)| Some((*node, master.core()?)))
    }

    /// Returns the master that served last.
    #[must_use]
    pub fn leader(&self) -> Node {
        self.served.1
    }

    /// Returns the newest committed state, if a running master has it.
    #[must_use]
    pub fn state(&self) -> Option<&State> {
        let (_, core) = self.cores().max_by_key(|(_, core)| core.members().0)?;
        (core.members().0 >= self.ledger.newest() && core.state().cluster.is_some()).then(|| core.state())
    }

    pub(super) fn handle_event(&mut self, fabric: &mut Fabric, node: Node, tick: Tick, what: NodeEvent) {
        let is_reachable = |source: &Node| {
            fabric.is_up(*source) && !fabric.cuts.is_cut(*source, node) && !fabric.cuts.is_cut(node, *source)
        };
        let source = self.get(node).and_then(|master| master.fetch_source(&what)).filter(is_reachable);
        let source = source.and_then(|source| self.get(source)).map(|master| master.disk().clone());
        if let Some(master) = self.all.get_mut(&node) {
            master.handle_event(fabric, &mut self.ledger, (tick, what), source.as_ref());
            let taken = master.core().map(Core::large_paths).unwrap_or_default();
            self.large_paths = std::array::from_fn(|path| self.large_paths[path] || taken[path]);
        }
    }
}

impl World {
    /// Checks the group after a step of `node`, and points clients and servers to the masters that claim to lead.
    pub(super) fn watch_group(&mut self, node: Node) -> Option<(&'static str, String)> {
        let serves = |(node, core): (Node, &Core)| Some((core.serves_at(self.fabric.clock_of(node))?, node));
        let serving: Vec<(Term, Node)> = self.masters.cores().filter_map(serves).collect();
        if self.shape.masters == 1 {
            return None;
        }
        let leading = self.masters.cores().filter(|(_, core)| core.is_leading()).map(|(node, _)| node);
        self.fabric.leaders = leading.collect();
        if let Some(newer) = serving.iter().max().filter(|newer| newer.0 > self.masters.served.0) {
            let (_, old) = std::mem::replace(&mut self.masters.served, *newer);
            if old != newer.1 {
                self.masters.failovers += 1;
                self.abandon(old);
            }
        }
        let newest = self.masters.served;
        if let Some((term, old)) =
            serving.into_iter().find(|(term, old)| *term < newest.0 && *old != newest.1)
        {
            return Some(("G1", format!("{old:?} may serve in term {term} after {newest:?} has begun")));
        }
        let hold = self.masters.get(node)?.core()?.hold().filter(|_| self.tails_lost == 0);
        if let Some(why) = hold {
            return Some(("G3", format!("{node:?} is on hold although no record was lost: {why}")));
        }
        if self.fabric.reported_tail_loss && self.tails_lost == 0 {
            return Some(("G3", "a client was told of a lost tail although no record was lost".to_owned()));
        }
        self.masters.ledger.broken.take()
    }

    /// Most peers hear of a new leader from the followers and leave the old one. The others wait for their timeouts.
    fn abandon(&mut self, old: Node) {
        let servers = self.servers.iter().map(super::server::Server::node);
        for peer in servers.chain(self.live_clients()).collect::<Vec<_>>() {
            if !self.fabric.one_in(4) {
                self.fabric.break_between(peer, old, 100_000);
            }
        }
    }

    /// Resolves [`LEADER`].
    pub(super) fn aim(&self, node: Node) -> Node {
        if node == LEADER { self.masters.leader() } else { node }
    }
}
