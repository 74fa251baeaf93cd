//! Oracles that see every message of a secure cluster: honest peers stay within the table of operations (S1), and a
//! revoked principal is not served (S5).

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::PrincipalId;
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, allows};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::sim::fabric::{CallEnd, CallRef, Node, NodeEvent};
use crate::sim::world::World;

#[derive(Debug, Default)]
pub(in crate::sim) struct Revocations {
    /// Clients whose revocation was requested, and may have taken effect.
    begun: BTreeSet<Node>,
    /// When each revocation was acknowledged.
    acknowledged_us: BTreeMap<PrincipalId, u64>,
    /// Calls that arrived too late to succeed, with the node that received each.
    late: BTreeMap<CallRef, Node>,
    /// The number of such calls.
    pub(in crate::sim) late_calls: u64,
}

impl Revocations {
    pub(super) fn begin(&mut self, client: Node) {
        self.begun.insert(client);
    }

    pub(super) fn acknowledge(&mut self, principal: PrincipalId, now_us: u64) {
        self.acknowledged_us.entry(principal).or_insert(now_us);
    }

    /// Returns whether a revocation can explain the client's errors.
    pub(in crate::sim) fn has_begun(&self, client: Node) -> bool {
        self.begun.contains(&client)
    }
}

impl World {
    /// Checks an event before `node` handles it.
    pub(in crate::sim) fn watch_security(&mut self, node: Node, what: &NodeEvent) {
        match what {
            NodeEvent::Frame { conn, frame } => {
                let (sender, op) = (self.fabric.peer_authn(node, *conn), frame.header.op);
                // A local admin's `Join` stands for the driver's, and an unknown sender's connection has closed.
                let Some(sender @ Authn::Principal(identity)) = sender else { return };
                if !allows(sender, op) {
                    self.violate("S1", format!("{node:?} would refuse {op:?} from a {}", identity.role));
                }
                let revoked_us = self.revocations.acknowledged_us.get(&identity.principal);
                if revoked_us.is_some_and(|at_us| self.must_refuse(node, op, self.fabric.now_us() - at_us)) {
                    self.revocations.late.insert(CallRef(frame.header.call.0), node);
                    self.revocations.late_calls += 1;
                }
            }
            NodeEvent::CallEnded { call, end } => {
                if let (Some(by), CallEnd::Reply(reply)) = (self.revocations.late.remove(call), end)
                    && reply.header.status == Status::Ok
                {
                    self.violate(
                        "S5",
                        format!("{by:?} serves {:?} to the revoked {node:?}", reply.header.op),
                    );
                }
            }
            _ => {}
        }
    }

    /// Returns whether `node` must refuse `op` this long after a revocation.
    fn must_refuse(&self, node: Node, op: Op, since_us: u64) -> bool {
        match node {
            // Followers answer these too, and the real connection layer refuses them.
            Node::Master(_) => !matches!(op, Op::Ping | Op::FindLeader | Op::ListMasters),
            // A server learns of it with its next lease, unless its clock was stalled. The 2 % cover the clocks' drift.
            Node::Server(_) => {
                op == Op::Read
                    && since_us > self.master_config.server_lease_ms * 1_020
                    && !self.fabric.stalled_since(node, Micros(1))
            }
            Node::Client(_) => false,
        }
    }
}
