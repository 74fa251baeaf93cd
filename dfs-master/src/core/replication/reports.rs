//! Asks chunk servers for the replicas that clients wait for, ahead of their inventories.
//!
//! After a restart or a failover, an inventory of millions of replicas takes seconds. A report confirms a replica under the same
//! rules as an inventory (L5), so reads and writes continue meanwhile.

use std::collections::BTreeMap;

use dfs_proto::control::{COMMAND_BATCH, ReportReplicas, ReportedReplicas};
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::status::Status;

use super::recovery::MemberState;
use super::{ReplicaView, Replication};
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::cluster::liveness::{Incarnation, Inventory};
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::chunks::ChunkMeta;

/// Requests remembered per server. Further chunks wait for the inventory.
const REQUESTED_MAX: usize = 1 << 18;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The chunks requested since each server's registration, and whether it has replied.
    requested: BTreeMap<ServerNum, BTreeMap<ChunkId, bool>>,
    unsent: BTreeMap<ServerNum, Vec<ChunkId>>,
}

impl Reports {
    /// Returns whether the server's inventory will add nothing about this chunk.
    pub(super) fn is_reported(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.requested.get(&server).and_then(|chunks| chunks.get(&chunk)) == Some(&true)
    }

    /// Queues a request, unless it was made before or too many were.
    fn request_once(&mut self, server: ServerNum, chunk: ChunkId) {
        let requested = self.requested.entry(server).or_default();
        if requested.len() < REQUESTED_MAX && !requested.contains_key(&chunk) {
            requested.insert(chunk, false);
            self.unsent.entry(server).or_default().push(chunk);
        }
    }

    /// Records a reply, or a failure after which the chunks may be requested again. Returns whether it is still awaited.
    fn replied(&mut self, server: ServerNum, chunks: &[ChunkId], is_ok: bool) -> bool {
        let Some(requested) = self.requested.get_mut(&server) else { return false };
        for chunk in chunks {
            _ = if is_ok { requested.insert(*chunk, true) } else { requested.remove(chunk) };
        }
        true
    }
}

impl Replication {
    /// Drops the requests for reports from a server that has registered again or completed its inventory.
    pub(crate) fn clear_reports(&mut self, server: ServerNum) {
        self.reports.requested.remove(&server);
        self.reports.unsent.remove(&server);
    }

    /// Queues a request for a piece of a coded chunk that its server may have although no inventory has confirmed it.
    pub(crate) fn request_report(&mut self, server: ServerNum, id: ChunkId) {
        self.reports.requested.entry(server).or_default();
        self.reports.unsent.entry(server).or_default().push(id);
    }
}

impl ReplicaView<'_> {
    fn awaits_report(&self, id: ChunkId, meta: &ChunkMeta, at: usize, server: ServerNum) -> bool {
        let live = self.cluster.servers().get(server);
        live.is_some_and(|live| live.reports_on_demand && live.inventory == Inventory::Awaited)
            && self.member_state(id, meta, at, server) == MemberState::Waiting
    }
}

impl Core {
    /// Queues requests to the members that only their inventory keeps from serving the chunk.
    pub(crate) fn request_reports(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let replicas = meta.layout.replicas().iter().enumerate().map(|(at, server)| (chunk, at, server));
        for (id, at, server) in replicas.chain(meta.layout.fragments().map(|it| (it.id, 0, it.server))) {
            if self.replicas().awaits_report(id, meta, at, server) {
                self.replication.reports.request_once(server, id);
            }
        }
    }

    pub(crate) fn send_report_requests(&mut self) {
        while let Some((server, all)) = self.replication.reports.unsent.pop_first() {
            let Some(incarnation) = self.cluster.servers().get(server).map(|live| live.incarnation) else {
                continue;
            };
            for chunks in all.chunks(COMMAND_BATCH) {
                let request = ReportReplicas { term: self.term(), chunks: chunks.to_vec() };
                let pending_call = PendingCall::Report { server, incarnation, chunks: chunks.to_vec() };
                // A failed send needs no retry: an unreachable server registers again, and its chunks can then be requested again.
                self.call(server, &request, pending_call, CALL_DEADLINE_MS, LogIndex(0));
            }
        }
    }

    pub(crate) fn replicas_reported(
        &mut self,
        (server, incarnation): (ServerNum, Incarnation),
        chunks: &[ChunkId],
        result: Result<ReportedReplicas, Status>,
    ) {
        let is_current =
            self.cluster.servers().get(server).is_some_and(|live| live.incarnation == incarnation);
        if !is_current || !self.replication.reports.replied(server, chunks, result.is_ok()) {
            return;
        }
        for replica in result.iter().flat_map(|reported| &reported.replicas) {
            match self.state.chunks.get(replica.chunk) {
                Some(meta) => self.inventoried(server, replica, &meta),
                None => _ = self.fragment_inventoried(server, replica),
            }
        }
    }
}
