//! Follows up on the records that change a coded chunk's pieces: confirms the new members and retires the former ones.
//!
//! The replicas of a coded chunk leave without a withdrawal, because any that still serves has the right data. That ends
//! when the chunk is decoded, which therefore waits until every former member has had its event or lost its lease (I7).

use std::collections::BTreeMap;

use dfs_proto::control::{FRAGMENT_VERSION, ServerEvent};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex, Seq, ServerNum};
use dfs_proto::units::Micros;

use super::ReplicaEvent;
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::state::chunks::{ChunkMeta, Members};
use crate::core::state::command::Command;
use crate::core::state::storage::{Basis, StorageCommand};

/// When each coded chunk last lost a replica, for as long as that one may serve.
#[derive(Debug, Default)]
pub(super) struct Departures(BTreeMap<ChunkId, Micros>);

impl Core {
    /// Proposes the removal of replicas of a coded chunk.
    pub(crate) fn drop_replicas(&mut self, chunk: ChunkId, meta: &ChunkMeta, leaving: &[ServerNum]) {
        let members = meta.layout.replicas().iter().filter(|server| !leaving.contains(server)).collect();
        self.propose_own(Command::Storage(StorageCommand::SetReplicas {
            basis: Basis::of(chunk, meta),
            members,
        }));
    }

    /// Returns twice the longest lease of a server, which leaves time for clock drift.
    fn departure_ms(&self) -> u64 {
        2 * self.config.server_lease_ms.max(self.state.group.leases.server_ms)
    }

    pub(crate) fn may_former_members_serve(&self, chunk: ChunkId) -> bool {
        let since = self.replication.departures.0.get(&chunk).copied().unwrap_or(self.engine.elected());
        self.now.mono.ms_since(since) < self.departure_ms()
    }

    pub(crate) fn expire_departures(&mut self) {
        let (now, most_ms) = (self.now.mono, self.departure_ms());
        self.replication.departures.0.retain(|_, at| now.ms_since(*at) < most_ms);
    }

    /// Handles a record that has changed a chunk's layout from `before`. `built` are the new members' incarnations.
    pub(crate) fn layout_changed(
        &mut self,
        index: LogIndex,
        chunk: ChunkId,
        before: &ChunkMeta,
        built: &[(ServerNum, Incarnation)],
    ) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        let (old, new): (Members, Members) = (*before.layout.replicas(), *meta.layout.replicas());
        let kept = old
            .iter()
            .enumerate()
            .filter_map(|(at, server)| Some((server, self.replication.confirmed.get(chunk, at)?)));
        let incarnations: BTreeMap<ServerNum, Incarnation> = kept.chain(built.iter().copied()).collect();
        self.replication.confirmed.set_all(chunk, &new, |server| incarnations.get(&server).copied());
        for server in old.iter().filter(|server| !new.contains(*server)) {
            let (version, config) = (meta.version, meta.config);
            self.cluster.queue_event(server, index, ServerEvent::NotMember { chunk, version, config });
            self.replication.departures.0.insert(chunk, self.now.mono);
            self.replication.clear_piece_fault(chunk, server);
            self.replication.gc.left(server, chunk, index, self.now.mono);
            let bytes = self.stored_bytes(&meta, self.chunk_bytes(&meta));
            self.replication.gc.count_former(server, chunk, bytes);
            if before.is_coded() {
                self.replication.gc.surplus(server, chunk);
                self.replica_event(chunk, ReplicaEvent::Removed { meta: &meta, server });
            }
        }
        for gone in before.layout.fragments().filter(|old| meta.layout.fragments().all(|new| new != *old)) {
            let event =
                ServerEvent::NotMember { chunk: gone.id, version: FRAGMENT_VERSION, config: ConfigNum(1) };
            self.cluster.queue_event(gone.server, index, event);
        }
        let config = self.active_config(chunk, &meta, Vec::new(), Seq(0));
        self.notify_confirmed(index, &config, &new, None);
        for server in new.iter().filter(|server| !old.contains(*server)) {
            self.replication.gc.not_stale(server, chunk);
            self.replica_event(chunk, ReplicaEvent::Added { meta: &meta, server });
        }
        if !meta.is_coded() {
            self.replication.pieces.remove_chunk(chunk);
        }
        self.replica_event(chunk, ReplicaEvent::Converted { meta: &meta });
    }
}
