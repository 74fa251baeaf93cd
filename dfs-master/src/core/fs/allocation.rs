//! Chooses ids and servers for new chunks, and drops allocations that were never written.

use std::collections::VecDeque;

use dfs_proto::ids::{ChunkId, Ino, ServerNum, SessionId};
use dfs_proto::protect::Subject;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Micros};

use super::context::Context;
use crate::core::Core;
use crate::core::cluster::REPORT_LAG_MS;
use crate::core::placement::Wish;
use crate::core::state::command::{Command, NewChunk, Unused};
use crate::core::state::min_write_for;

/// Returns whether an allocation holds no acknowledged data, and no other session can write to it later.
pub(super) fn is_unused(cx: &Context<'_>, unused: &Unused, session: SessionId) -> bool {
    !cx.replication.has_file(unused.chunk)
        && !cx.coherence.grants().is_open_by_other_writer(unused.ino, session)
        // A Write grant outlives the last close, and its holder caches chunk locations.
        && !cx.coherence.grants().has_other_write_grant(unused.ino, session)
        && cx.state.ns.intent(unused.ino).is_none()
}

/// An upper estimate of the recent writes, which the free space in the servers' heartbeats does not show yet.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// Earlier sums of the files' bytes and `uncommitted`.
    samples: VecDeque<(Micros, u64)>,
    uncommitted: u64,
}

impl Growth {
    fn unreported(&mut self, stored: u64, now: Micros) -> u64 {
        let sum = stored.saturating_add(self.uncommitted);
        self.samples.retain(|(at, _)| now.ms_since(*at) < REPORT_LAG_MS);
        if self.samples.back().is_none_or(|(at, _)| now.ms_since(*at) > REPORT_LAG_MS / 10) {
            self.samples.push_back((now, sum));
        }
        self.samples.front().map_or(0, |(_, before)| sum.saturating_sub(*before))
    }
}

impl Core {
    /// Chooses the id and the servers of a new chunk, by the goal and class of the inode `like`. There are at least enough for writing.
    ///
    /// # Errors
    /// `NoServers`, `NoSpace`; `Overloaded` while no id is free; `Recovering` while deletions are freeing space.
    pub(super) fn new_chunk(&mut self, like: Ino, before: &[ServerNum]) -> Result<NewChunk, Status> {
        let goal = self.state.goal_at(like);
        self.reclaim_for_new_chunk(goal)?;
        let class = self.state.settings_at(like).class.as_deref();
        let wish = Wish { class, reflinks: self.state.ns.is_scheduled(like) };
        let members = self.cluster.choose_after(&[], before, wish, goal, min_write_for(goal))?;
        Ok(NewChunk { id: self.new_id()?, members })
    }

    /// Refuses a chunk that could take the space that fallocate(2) has reserved for other files.
    ///
    /// # Errors
    /// `NoSpace`; `Recovering` while that depends on writes that the servers have not reported yet.
    pub(super) fn check_room_for_chunk(&mut self, index: ChunkIndex) -> Result<(), Status> {
        let ns = &self.state.ns;
        if ns.promised_bytes() == 0 {
            return Ok(());
        }
        let chunk = u64::from(ns.chunk_size().bytes());
        let stored = ns.used_by(Subject::Directory(Ino::ROOT)).bytes.saturating_sub(ns.promised_bytes());
        let unreported = self.fs.growth.unreported(stored, self.now.mono);
        self.check_unpromised(chunk)?;
        self.check_unpromised(chunk.saturating_add(unreported)).or(Err(Status::Recovering))?;
        // A long file's size may be committed only at its end.
        self.fs.growth.uncommitted += if index.0 > 0 { chunk } else { 0 };
        Ok(())
    }

    /// Returns the chunk that a file gets before its first write, if the cluster has space for it.
    pub(super) fn first_chunk(&mut self, like: Ino) -> Option<NewChunk> {
        self.check_room_for_chunk(ChunkIndex(0)).and_then(|()| self.new_chunk(like, &[])).ok()
    }

    /// Drops those of an ended session's allocations that hold no data.
    pub(crate) fn drop_unused_allocations(&mut self, session: SessionId, mut chunks: Vec<Unused>) {
        chunks.retain(|unused| is_unused(&self.fs_context(), unused, session));
        let dropping: Vec<ChunkId> = chunks.iter().map(|unused| unused.chunk).collect();
        if !chunks.is_empty() && self.propose_own(Command::DropUnused { chunks }) {
            self.fs.dropping.extend(dropping);
        }
    }

    /// Handles an applied `DropUnused` record.
    pub(crate) fn unused_dropped(&mut self, chunks: &[Unused]) {
        for unused in chunks {
            self.fs.dropping.remove(&unused.chunk);
            if unused.index.is_spare() {
                self.replication.gc_mut().discard_clone(&self.state, unused.chunk);
            }
        }
    }
}
