//! Chooses ids and servers for new chunks, and drops allocations that were never written.

use dfs_proto::ids::{ChunkId, Ino, ServerNum, SessionId};
use dfs_proto::meta::GrantKind;
use dfs_proto::status::Status;

use super::context::Context;
use crate::core::Core;
use crate::core::state::command::{Command, NewChunk, Unused};
use crate::core::state::min_write_for;

/// Returns whether an allocation holds no acknowledged data, and no other session can write to it later.
pub(super) fn is_unused(cx: &Context<'_>, unused: &Unused, session: SessionId) -> bool {
    !cx.replication.has_file(unused.chunk)
            && !cx.coherence.grants().is_open_by_other_writer(unused.ino, session)
            // A Write grant outlives the last close, and its holder caches chunk locations.
            && !cx.coherence.grants().kinds(unused.ino).iter().any(|(holder, kind)| {
                *holder != session && *kind == GrantKind::Write
            })
            && cx.state.ns.intent(unused.ino).is_none()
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
        let members = self.cluster.choose_after(&[], before, class, goal, min_write_for(goal))?;
        Ok(NewChunk { id: self.new_id()?, members })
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
