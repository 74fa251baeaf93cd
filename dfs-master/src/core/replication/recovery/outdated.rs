//! Handles members whose disks were restored from an older image.
//!
//! If such a member is a chunk's only available holder and others are offline, a log record dismisses it. This must be
//! logged, because the evidence that it is outdated survives neither its process nor this leader. The chunk then waits
//! for the other members. An operator may recover from the dismissed replica, as from any stale one.

use dfs_proto::control::{ReplicaClass, ReplicaState, ServerEvent};
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};

use super::Phase;
use crate::core::Core;
use crate::core::replication::ReplicaView;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, CommandResult, MemberRemoval};

impl ReplicaView<'_> {
    /// Returns whether a replica may lack synced data. The evidence is its server's start counter or an old chunk
    /// version. It does not count if the replica is intact or has been confirmed since.
    pub(super) fn is_outdated(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        server: ServerNum,
        state: &ReplicaState,
    ) -> bool {
        let at = meta.layout.replicas().iter().position(|member| member == server);
        let Some((at, live)) = at.zip(self.cluster.servers().get(server)) else { return false };
        let is_known = state.class == ReplicaClass::Intact || self.held_continuously(chunk, at, server);
        // A read-only disk keeps its fences only in memory.
        let keeps_versions = live.disks.iter().all(|disk| disk.failed.is_none());
        !is_known && (live.is_restored || (keeps_versions && state.version < meta.version))
    }
}

impl Core {
    /// Proposes to dismiss a member. It must have replied to the fence (I7), and must not be the only member.
    pub(super) fn dismiss(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        let Some(at) = meta.layout.replicas().iter().position(|member| member == server) else { return };
        let removal = MemberRemoval { chunk, version: meta.fence(), config: meta.config, server };
        if self.propose_own(Command::Dismiss(removal)) {
            self.replication.recovery.jobs.insert(chunk, Phase::Dismissing(at));
        }
    }

    pub(crate) fn dismissed(&mut self, index: LogIndex, removal: &MemberRemoval, result: &CommandResult) {
        let MemberRemoval { chunk, server, .. } = *removal;
        let Some(&Phase::Dismissing(at)) = self.replication.recovery.jobs.get(&chunk) else { return };
        self.replication.recovery.jobs.remove(&chunk);
        let Some(meta) = self.state.chunks.get(chunk).filter(|_| *result == CommandResult::Done) else {
            return;
        };
        log::warn!(
            chunk:%, server:%;
            "a replica comes from an older disk image; waiting for the chunk's other replicas; see `dfs damaged`"
        );
        self.replication.confirmed.leave(chunk, meta.layout.replicas(), at);
        let (version, config) = (meta.version, meta.config);
        self.cluster.queue_event(server, index, ServerEvent::NotMember { chunk, version, config });
        self.replication.gc.stale(server, chunk, index, self.now.mono);
        self.recover_anyway(chunk, &meta);
    }
}
