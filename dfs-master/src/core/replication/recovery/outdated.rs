//! Handles members whose disks were restored from an older image.
//!
//! If such a member is a chunk's only available holder and others are offline, a log record dismisses it. This must be
//! logged, because the evidence that it is outdated survives neither its process nor this leader. The chunk then waits
//! for the other members. An operator may recover from the dismissed replica, as from any stale one.

use dfs_proto::control::{ReplicaClass, ReplicaState, ServerEvent};
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};

use super::Phase;
use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Answer, Command, Departure};

impl Core {
    /// Whether a member's replica may lack what was synced, by its server's start counter or by a version that the chunk has left
    /// behind, and nothing has vouched for it since.
    pub(super) fn is_outdated(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        server: ServerNum,
        state: &ReplicaState,
    ) -> bool {
        let at = meta.layout.replicas().iter().position(|member| member == server);
        let Some((at, live)) = at.zip(self.cluster.servers().get(server)) else { return false };
        let is_known = state.class == ReplicaClass::Intact || self.held_all_along(chunk, at, server);
        // A disk that takes no writes has its fences in memory alone.
        let keeps_versions = live.disks.iter().all(|disk| disk.failed.is_none());
        !is_known && (live.is_restored || (keeps_versions && state.version < meta.version))
    }

    /// The member has answered the fence (I7), and is not the only one.
    pub(super) fn dismiss(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        let Some(at) = meta.layout.replicas().iter().position(|member| member == server) else { return };
        let departure = Departure { chunk, version: meta.fence(), config: meta.config, server };
        if self.propose_own(Command::Dismiss(departure)) {
            self.replication.recovery.jobs.insert(chunk, Phase::Dismissing(at));
        }
    }

    pub(crate) fn dismissed(&mut self, index: LogIndex, departure: &Departure, answer: &Answer) {
        let Departure { chunk, server, .. } = *departure;
        let Some(&Phase::Dismissing(at)) = self.replication.recovery.jobs.get(&chunk) else { return };
        self.replication.recovery.jobs.remove(&chunk);
        let Some(meta) = self.state.chunks.get(chunk).filter(|_| *answer == Answer::Done) else { return };
        log::warn!(
            chunk:%, server:%;
            "a replica comes from an older disk image; waiting for the chunk's other replicas; see `dfs damaged`"
        );
        self.replication.confirmed.leave(chunk, meta.layout.replicas(), at);
        let (version, config) = (meta.version, meta.config);
        self.cluster.tell(server, index, ServerEvent::NotMember { chunk, version, config });
        self.replication.gc.stale(server, chunk, index, self.now.mono);
        self.recover_anyway(chunk, &meta);
    }
}
