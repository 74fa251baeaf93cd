//! Asks chunk servers for the replicas that clients wait for, ahead of their inventories.
//!
//! After a restart or a failover, an inventory of millions of replicas takes seconds. A report confirms a replica under the same
//! rules as an inventory (L5), so reads and writes continue meanwhile.

use std::collections::BTreeMap;

use dfs_proto::control::{COMMAND_BATCH, ReportReplicas, ReportedReplicas};
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::status::Status;

use super::recovery::MemberState;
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

    pub(super) fn clear_server(&mut self, server: ServerNum) {
        self.requested.remove(&server);
        self.unsent.remove(&server);
    }
}

impl super::Replication {
    /// Queues a request for a piece of a coded chunk that its server may have although no inventory has confirmed it.
    pub(crate) fn request_report(&mut self, server: ServerNum, id: ChunkId) {
        self.reports.requested.entry(server).or_default();
        self.reports.unsent.entry(server).or_default().push(id);
    }
}

impl Core {
    /// Queues requests to the members that only their inventory keeps from serving the chunk.
    pub(crate) fn request_reports(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let replicas = meta.layout.replicas().iter().enumerate().map(|(at, server)| (chunk, at, server));
        for (chunk, at, server) in replicas.chain(meta.layout.fragments().map(|it| (it.id, 0, it.server))) {
            let live = self.cluster.servers().get(server);
            if live.is_some_and(|live| live.reports_on_demand && live.inventory == Inventory::Awaited)
                && self.member_state(chunk, meta, at, server) == MemberState::Waiting
            {
                let reports = &mut self.replication.reports;
                let requested = reports.requested.entry(server).or_default();
                if requested.len() < REQUESTED_MAX && !requested.contains_key(&chunk) {
                    requested.insert(chunk, false);
                    reports.unsent.entry(server).or_default().push(chunk);
                }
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
                // A server that is unreachable registers again, which clears its requests.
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
        let Some(requested) = self.replication.reports.requested.get_mut(&server).filter(|_| is_current)
        else {
            return;
        };
        let Ok(ReportedReplicas { replicas }) = result else {
            return chunks.iter().for_each(|chunk| {
                requested.remove(chunk);
            });
        };
        requested.extend(chunks.iter().map(|chunk| (*chunk, true)));
        for replica in &replicas {
            match self.state.chunks.get(replica.chunk) {
                Some(meta) => self.inventoried(server, replica, &meta),
                None => _ = self.fragment_inventoried(server, replica),
            }
        }
    }
}
