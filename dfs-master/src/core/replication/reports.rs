//! Asks chunk servers for the replicas that clients wait for, ahead of their inventories.
//!
//! After a restart or a failover, an inventory of millions of replicas takes seconds. A report confirms a replica under the same
//! rules as an inventory (L5), so reads and writes continue meanwhile.

use std::collections::BTreeMap;

use dfs_proto::control::{COMMAND_BATCH, ReportReplicas, ReportedReplicas};
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::status::Status;

use super::recovery::MemberStanding;
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::cluster::liveness::{Incarnation, Inventory};
use crate::core::dispatch::continuations::Asked;
use crate::core::state::chunks::ChunkMeta;

/// Requests remembered per server. Further chunks wait for the inventory.
const ASKED_MAX: usize = 1 << 18;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The chunks asked for since each server's registration, and whether it has replied.
    asked: BTreeMap<ServerNum, BTreeMap<ChunkId, bool>>,
    unsent: BTreeMap<ServerNum, Vec<ChunkId>>,
}

impl Reports {
    /// Returns whether the server's inventory will add nothing about this chunk.
    pub(super) fn is_reported(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.asked.get(&server).and_then(|chunks| chunks.get(&chunk)) == Some(&true)
    }

    pub(super) fn forget_server(&mut self, server: ServerNum) {
        self.asked.remove(&server);
        self.unsent.remove(&server);
    }
}

impl Core {
    /// Queues requests to the members that only their inventory keeps from serving the chunk.
    pub(super) fn request_reports(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        for (at, server) in meta.layout.replicas().iter().enumerate() {
            let live = self.cluster.servers().get(server);
            if live.is_some_and(|live| live.reports_on_demand && live.inventory == Inventory::Awaited)
                && self.member_standing(chunk, meta, at, server) == MemberStanding::Waiting
            {
                let reports = &mut self.replication.reports;
                let asked = reports.asked.entry(server).or_default();
                if asked.len() < ASKED_MAX && !asked.contains_key(&chunk) {
                    asked.insert(chunk, false);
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
                let asked = Asked::Report { server, incarnation, chunks: chunks.to_vec() };
                // A server that is unreachable registers again, which clears its requests.
                self.call(server, &request, asked, CALL_DEADLINE_MS, LogIndex(0));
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
        let Some(asked) = self.replication.reports.asked.get_mut(&server).filter(|_| is_current) else {
            return;
        };
        let Ok(ReportedReplicas { replicas }) = result else {
            return chunks.iter().for_each(|chunk| {
                asked.remove(chunk);
            });
        };
        asked.extend(chunks.iter().map(|chunk| (*chunk, true)));
        for replica in &replicas {
            if let Some(meta) = self.state.chunks.get(replica.chunk) {
                self.inventoried(server, replica, &meta);
            }
        }
    }
}
