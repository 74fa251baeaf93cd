//! Follows up on the records that change a coded chunk's pieces: confirms the new members and retires the former ones.
//!
//! The replicas of a coded chunk leave without a withdrawal, because any that still serves has the right data. That ends
//! when the chunk is decoded, which therefore waits until every former member has had its event or lost its lease (I7).

use dfs_proto::control::{FRAGMENT_VERSION, ReplicaInfo, ServerEvent};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex, ServerNum};

use super::{Context, ReplicaEvent, ReplicaView, Replication};
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::state::chunks::{ChunkMeta, Fragment, Members};
use crate::core::state::command::Command;
use crate::core::state::storage::{Basis, StorageCommand};

impl Context<'_> {
    /// Returns twice the longest lease of a server, which leaves time for clock drift.
    fn departure_ms(&self) -> u64 {
        2 * self.config.server_lease_ms.max(self.state.group.leases.server_ms)
    }
}

impl ReplicaView<'_> {
    pub(crate) fn may_former_members_serve(&self, chunk: ChunkId) -> bool {
        let since = self.replication.departures.get(&chunk).copied().unwrap_or(self.engine.elected());
        self.now.mono.ms_since(since) < self.departure_ms()
    }
}

impl Replication {
    pub(crate) fn expire_departures(&mut self, cx: &Context<'_>) {
        let (now, most_ms) = (cx.now.mono, cx.departure_ms());
        self.departures.retain(|_, at| now.ms_since(*at) < most_ms);
    }
}

impl Core {
    /// Proposes the removal of replicas of a coded chunk.
    pub(crate) fn drop_replicas(&mut self, chunk: ChunkId, meta: &ChunkMeta, leaving: &[ServerNum]) {
        let members = meta.layout.replicas().iter().filter(|server| !leaving.contains(server)).collect();
        let basis = Basis::of(chunk, meta);
        self.propose_own(Command::Storage(StorageCommand::SetReplicas { basis, members }));
    }

    /// Raises a coded chunk's configuration to that of a replica from records which a restored log lacks. Its server refuses
    /// to delete it otherwise. A replica of another write epoch may have newer data, and stays.
    pub(super) fn pass_lost_configs(&mut self, replica: &ReplicaInfo, meta: &ChunkMeta) {
        let is_from_before = |fragment: Fragment| fragment.id.generation() < self.generation();
        let is_same = (replica.version, replica.open_num, replica.closed)
            == (meta.version, meta.open_num, Some(meta.digest));
        if replica.config > meta.config && is_same && meta.layout.fragments().any(is_from_before) {
            let lost = self.replication.lost_configs.entry(replica.chunk).or_insert(replica.config);
            *lost = replica.config.max(*lost);
            self.raise_config(replica.chunk, meta);
        }
    }

    /// Proposes one step towards a lost configuration. A second would undo any record that took the place of the first.
    fn raise_config(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if meta.is_coded()
            && self.replication.lost_configs.get(&chunk).is_some_and(|lost| *lost > meta.config)
        {
            self.drop_replicas(chunk, meta, &[]);
        } else {
            self.replication.lost_configs.remove(&chunk);
        }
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
        self.replication.confirmed.replace(chunk, (&old, &new), built);
        for server in old.iter().filter(|server| !new.contains(*server)) {
            self.retire_replica(index, chunk, &meta, server);
            self.replication.departures.insert(chunk, self.now.mono);
            self.replication.clear_piece_fault(chunk, server);
            self.replication.gc.converted(&self.state, server, chunk, &meta);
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
        self.notify_members(index, chunk, &meta);
        for server in new.iter().filter(|server| !old.contains(*server)) {
            self.replication.gc.not_stale(server, chunk);
            self.replica_event(chunk, ReplicaEvent::Added { meta: &meta, server });
        }
        if !meta.is_coded() {
            self.replication.pieces.remove_chunk(chunk);
        }
        self.replica_event(chunk, ReplicaEvent::Converted { meta: &meta });
        self.raise_config(chunk, &meta);
    }
}
