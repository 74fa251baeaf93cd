//! Handles members whose disks were restored from an older image.
//!
//! If such a member is a chunk's only available holder and others are offline, a log record dismisses it. This must be
//! logged, because the evidence that it is outdated survives neither its process nor this leader. The chunk then waits
//! for the other members. An operator may recover from the dismissed replica, as from any stale one.
//!
//! A replica that lacks its chunk's logged finalization needs no such record, because every fence shows that again.

use dfs_proto::control::{FenceAnswer, ReplicaClass, ReplicaState};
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

    /// Returns whether a replica lacks data with which the chunk was finalized, because its disk has lost writes.
    pub(crate) fn is_reverted(&self, chunk: ChunkId, meta: &ChunkMeta, state: &ReplicaState) -> bool {
        // A conflict's repair changes blocks under a fence. So does an operator who accepts a loss, or a replica as it is.
        let is_overridden = self.replication.recovery.zeroing.contains(&chunk) || meta.lossy > meta.version;
        if is_overridden || !meta.synced || self.state.comparison.is_disputed(chunk) {
            return false;
        }
        match meta.content_epoch() {
            Some(epoch) => {
                state.proof.is_altered || state.proof.finalized_upto.is_some_and(|upto| upto < epoch)
            }
            // Earlier releases wrote without erasing the digest first, so a power cut could leave the same mismatch.
            None => state.proof.is_altered && state.class != ReplicaClass::Rebooted,
        }
    }

    /// Returns the members that the chunk's running recovery has found to be reverted.
    pub(crate) fn reverted_members(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
    ) -> impl Iterator<Item = ServerNum> {
        meta.layout.replicas().iter().filter(move |server| {
            let reply = self.replication.recovery.reply_of(chunk, *server);
            matches!(reply, Some((_, FenceAnswer::Holds(state))) if self.is_reverted(chunk, meta, state))
        })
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
        self.retire_replica(index, chunk, &meta, server);
        self.recover_anyway(chunk, &meta);
    }
}
