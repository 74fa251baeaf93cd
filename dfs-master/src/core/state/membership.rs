//! Applies chunk membership changes: three records for recovery, three for learners, two for replica removal, and one
//! for an operator's override.
//!
//! A record can race with the chunk's deletion or with another recovery; the affected part is then skipped. A violation
//! that no race explains stops the process:
//! - A base from outside the last active configuration (I14).
//! - A planned change that leaves fewer members (I15).
//! - Two concurrent changes (I16).

use std::sync::Arc;

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::FRAGMENT_VERSION;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpenNum, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;

use super::State;
use super::apply::At;
use super::chunks::{ChunkMeta, ChunkState, Layout, MEMBERS_MAX, Members};
use super::command::{AcceptDataLoss, Activation, FinalizedChunk, LearnerChange, MemberRemoval};

impl State {
    pub(super) fn recovering(&mut self, chunks: &[(ChunkId, ChunkVersion)]) {
        for (chunk, version) in chunks {
            let Some(meta) = self.chunks.get(*chunk).filter(|meta| !meta.is_coded()) else { continue };
            if *version > meta.fence() || planted!(SameVersion) {
                self.chunks.update(*chunk, |meta| {
                    meta.state = ChunkState::Recovering(*version);
                    // The data that learners have received belongs to the old version.
                    meta.learners.clear();
                    // A member being removed may join the next configuration, because it has all acknowledged writes.
                    meta.leaving = None;
                    meta.reopen(self.keeps_content_epochs);
                });
            }
        }
    }

    pub(super) fn activate(&mut self, chunks: &[Activation]) {
        for new in chunks {
            let Some(meta) = self.chunks.get(new.chunk) else { continue };
            if meta.state != ChunkState::Recovering(new.version) {
                continue;
            }
            let chunk = new.chunk;
            assert_eq!(new.config.0, meta.config.0 + 1, "I3: {chunk} skips a configuration");
            assert!(!new.members.is_empty(), "I14: {chunk} is left without a member");
            let last_active = new.members.iter().all(|server| meta.layout.replicas().contains(*server));
            assert!(last_active, "I14: {chunk} gets {:?} out of {:?}", new.members, meta.layout.replicas());
            if new.lossy {
                self.report_unsynced(chunk);
            }
            self.chunks.update(chunk, |meta| {
                meta.version = new.version;
                meta.config = new.config;
                meta.state = ChunkState::Active;
                meta.layout = Layout::replicated(Members::of(&new.members));
                if new.lossy {
                    (meta.lossy, meta.unwritten_epochs) = (new.version, 0);
                }
            });
            self.unmark_hot_unless_above_goal(chunk);
        }
    }

    pub(super) fn finalize(&mut self, chunks: &[FinalizedChunk]) {
        for done in chunks {
            let Some(meta) = self.chunks.get(done.chunk) else { continue };
            if meta.can_finalize_at(done.version, done.open_num) {
                self.durability.note_synced(done.chunk);
                self.chunks.update(done.chunk, |meta| {
                    (meta.open, meta.digest) = (false, done.digest);
                    // The data is durable on every member, unless the chunk has only holes.
                    if !is_of_nothing(done.digest) {
                        (meta.synced, meta.written) = (true, true);
                    }
                });
            }
        }
    }

    pub(super) fn reopen(&mut self, chunk: ChunkId, open_num: OpenNum) -> Result<(), Status> {
        let meta = self.chunks.get(chunk).ok_or(Status::NoChunk)?;
        if self.is_immutable(chunk, &meta) {
            // The chunk became immutable after the leader's check.
            return Err(Status::Recovering);
        }
        if open_num > meta.open_num {
            self.chunks.update(chunk, |meta| {
                let kept = meta.content_epoch().filter(|_| planted!(ContentEpochKept));
                meta.unwritten_epochs =
                    kept.map_or(0, |kept| u16::try_from(open_num.0 - kept.0).unwrap_or(0));
                (meta.open, meta.digest, meta.open_num) = (true, 0, open_num);
            });
            // Writes may now fill its holes, so the block count is obsolete.
            self.ns.set_block_count(meta.ino, meta.index, None);
        }
        Ok(())
    }

    /// Replaces a chunk's members on an operator's order. This is the only membership change without a preceding fence
    /// or a base replica. The former members serve nothing under the next version.
    pub(super) fn accept_data_loss(&mut self, at: At, order: &AcceptDataLoss) -> Result<(), Status> {
        let chunk = order.chunk;
        let old = self.chunks.get(chunk).ok_or(Status::NoChunk)?;
        if (old.fence(), old.config) != (order.version, order.config) {
            return Err(Status::WrongChunkVersion);
        }
        assert!(!order.members.is_empty(), "{chunk} is left without a member");
        let generation = self.cluster.map(|cluster| cluster.generation).unwrap_or_default();
        let version = order.version.raised(generation);
        self.chunks.update(chunk, |meta| {
            meta.state = ChunkState::Recovering(version);
            meta.config = ConfigNum(meta.config.0 + 1);
            meta.layout = Layout::replicated(Members::of(&order.members));
            meta.learners.clear();
            meta.leaving = None;
            meta.reopen(false);
            // A client that still has to sync a write of an older version learns that the write is lost.
            meta.lossy = version;
            if !order.has_replica {
                (meta.synced, meta.written) = (false, false);
            }
        });
        self.durability.remove_chunk(chunk);
        for fragment in old.layout.fragments() {
            // The tombstone names no server, so the fragment stays for the operator.
            self.bury(at, fragment.id, FRAGMENT_VERSION, Box::default());
            Arc::make_mut(&mut self.accepted_losses).insert(fragment.id, vec![fragment.server]);
        }
        let before = old.layout.replicas().iter().chain(old.learners);
        let kept = Arc::make_mut(&mut self.accepted_losses).entry(chunk).or_default();
        kept.extend(before.filter(|server| !order.members.contains(server)));
        kept.sort_unstable();
        kept.dedup();
        Ok(())
    }

    /// Adds learners to chunks that have fewer than `most` and no other change in progress.
    pub(super) fn add_learners(&mut self, learners: &[LearnerChange], most: usize) {
        for LearnerChange { chunk, server } in learners {
            let Some(meta) = self.chunks.get(*chunk) else { continue };
            let has_capacity = meta.layout.replicas().len() + meta.learners.len() < MEMBERS_MAX;
            let quiet =
                meta.is_active() && !meta.is_coded() && meta.learners.len() < most && meta.leaving.is_none();
            let is_new = !meta.layout.replicas().contains(*server) && !meta.learners.contains(server);
            if quiet && is_new && has_capacity {
                self.chunks.update(*chunk, |meta| meta.learners.push(*server));
            }
        }
    }

    pub(super) fn drop_learners(&mut self, learners: &[LearnerChange]) {
        for LearnerChange { chunk, server } in learners {
            if self.chunks.get(*chunk).is_some_and(|meta| meta.learners.contains(server)) {
                self.chunks.update(*chunk, |meta| meta.learners.retain(|learner| learner != server));
                self.unmark_hot_unless_above_goal(*chunk);
            }
        }
    }

    /// Adds learners to hot chunks, and marks those chunks as hot.
    pub(super) fn raise(&mut self, learners: &[LearnerChange], most: usize) {
        self.add_learners(learners, most);
        for LearnerChange { chunk, server } in learners {
            if self.chunks.get(*chunk).is_some_and(|meta| meta.learners.contains(server)) {
                Arc::make_mut(&mut self.hot_chunks).insert(*chunk);
            }
        }
    }

    /// Unmarks a hot chunk that has lost a member or learner, unless it is still above its goal.
    pub(super) fn unmark_hot_unless_above_goal(&mut self, chunk: ChunkId) {
        let above =
            |meta: ChunkMeta| meta.layout.replicas().len() + meta.learners.len() > self.goal_of(&meta);
        if !self.chunks.get(chunk).is_some_and(above) {
            self.unmark_hot(chunk);
        }
    }

    pub(super) fn unmark_hot(&mut self, chunk: ChunkId) {
        if self.hot_chunks.contains(&chunk) {
            Arc::make_mut(&mut self.hot_chunks).remove(&chunk);
        }
    }

    pub(super) fn commit_learner(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        config: ConfigNum,
        server: ServerNum,
    ) -> Result<(), Status> {
        let meta = self.chunks.get(chunk).ok_or(Status::NoChunk)?;
        let is_expected = meta.is_active() && meta.version == version && meta.config == config;
        (is_expected && meta.learners.contains(&server)).ok_or(Status::NoChunk)?;
        self.chunks.update(chunk, |meta| {
            let before = meta.layout.replicas().len();
            meta.learners.retain(|learner| *learner != server);
            meta.layout.add_replica(server);
            meta.config = ConfigNum(config.0 + 1);
            meta.reopen(self.keeps_content_epochs);
            assert!(meta.layout.replicas().len() > before, "I15: {chunk} loses members by a planned change");
        });
        Ok(())
    }

    /// Marks members for removal. The choice is logged, so the next leader continues with the same members.
    pub(super) fn begin_removals(&mut self, leaving: &[MemberRemoval]) {
        for removal in leaving {
            let Some(meta) = self.chunks.get(removal.chunk) else { continue };
            let quiet = meta.learners.is_empty() && meta.leaving.is_none();
            if quiet && self.can_remove(&meta, removal) {
                self.chunks.update(removal.chunk, |meta| meta.leaving = Some(removal.server));
            }
        }
    }

    pub(super) fn finish_removals(&mut self, left: &[MemberRemoval]) {
        for removal in left {
            let Some(meta) = self.chunks.get(removal.chunk) else { continue };
            if meta.leaving == Some(removal.server) && self.can_remove(&meta, removal) {
                self.remove_member(removal);
            }
        }
    }

    pub(super) fn dismiss(&mut self, removal: &MemberRemoval) -> Result<(), Status> {
        let MemberRemoval { chunk, version, config, server } = *removal;
        let as_seen =
            |meta: &ChunkMeta| (meta.state, meta.config) == (ChunkState::Recovering(version), config);
        let meta = self.chunks.get(chunk).filter(as_seen).ok_or(Status::WrongChunkVersion)?;
        let has_other = meta.layout.replicas().iter().any(|member| member != server);
        assert!(has_other, "I14: {chunk} is left without a member");
        self.remove_member(removal);
        Ok(())
    }

    fn remove_member(&mut self, removal: &MemberRemoval) {
        self.chunks.update(removal.chunk, |meta| {
            let stay: Vec<ServerNum> =
                meta.layout.replicas().iter().filter(|server| *server != removal.server).collect();
            meta.layout = Layout::replicated(Members::of(&stay));
            meta.config = ConfigNum(meta.config.0 + 1);
            meta.leaving = None;
        });
        self.unmark_hot_unless_above_goal(removal.chunk);
    }

    /// Returns whether the member can be removed without falling below the goal (I15). The primary cannot: it alone
    /// numbers the writes, and only a recovery replaces it.
    fn can_remove(&self, meta: &ChunkMeta, removal: &MemberRemoval) -> bool {
        let MemberRemoval { version, config, server, .. } = *removal;
        meta.is_active()
            && !meta.is_coded()
            && (meta.version, meta.config) == (version, config)
            && meta.layout.replicas().contains(server)
            && meta.layout.replicas().primary() != Some(server)
            && meta.layout.is_above(self.goal_of(meta))
    }
}
