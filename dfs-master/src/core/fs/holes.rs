//! Removes chunks from their files when hole punching has left no data in them.
//!
//! The zeros are ordinary writes that were acknowledged earlier, so the removal changes no read. The chunk is
//! first finalized, and is removed only if every member reports nothing but holes. A client with the old
//! location reads zeros, which is correct until the index is written again; its writes are refused.
//! Finalizing an idle, empty chunk has the same result.
//!
//! Invariant (I23): a write takes effect once. A chunk stores the ids of its applied operations, so it is
//! removed only when no retry is possible: no other session has a grant or an open on the file, and the
//! requesting session has all its replies.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Handle, Ino, ServerNum, SessionId};
use dfs_proto::meta::{DROP_MAX, DropHoles, HoleChunk};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::context::Context;
use crate::core::Core;
use crate::core::engine::request::{Client, Deferred};
use crate::core::engine::waiting::{Reason, Wait, Waiter};
use crate::core::replication::context;
use crate::core::replication::finalize::FinalizeReason;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::FinalizedChunk;

/// Returns the chunk's metadata if its finalization may begin now.
fn droppable(cx: &Context<'_>, ino: Ino, hole: &HoleChunk) -> Option<ChunkMeta> {
    let HoleChunk { index, chunk, version } = *hole;
    let is_in_slot = cx.state.ns.chunk_at(ino, index) == Ok(Some(chunk));
    let meta = cx.state.chunks.get(chunk).filter(|meta| is_in_slot && meta.version == version)?;
    let may = meta.can_finalize_at(version, meta.open_num)
        && !cx.replication.finalizer().is_finalizing(chunk)
        && !cx.replication.recovery().is_running(chunk)
        && cx.coherence.sessions().all_resumed()
        && !cx.engine.hold().is_active()
        && cx.state.ns.intent(ino).is_none();
    may.then_some(meta)
}

impl Core {
    pub(crate) fn drop_holes(&mut self, client: &Client, request: &DropHoles) -> Result<(), Status> {
        let DropHoles { ino, chunks } = request;
        if chunks.len() > DROP_MAX {
            return Err(Status::TooLarge);
        }
        self.state.ns.getattr(*ino)?;
        let grants = self.coherence.grants();
        let alone = (grants.has_write_grant(*ino, client.session)
            && !grants.is_open_by_other_writer(*ino, client.session))
            || planted!(DropBesideOthers);
        let mut by_primary: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        for hole in chunks.iter().filter(|_| alone) {
            if let Some(meta) = droppable(&self.fs_context(), *ino, hole)
                && let Some(primary) =
                    self.replication.begin_finalize(context!(self), hole.chunk, &meta, FinalizeReason::Hole)
            {
                by_primary.entry(primary).or_default().push(hole.chunk);
            }
        }
        self.send_finalize(by_primary);
        let pending = chunks.iter().map(|hole| hole.chunk).collect();
        self.park(Deferred::reply_to(client.caller), Wait::Holes { ino: *ino, pending });
        Ok(())
    }

    /// Queues the finalization of first chunks that the writers of these closing handles may have skipped. Only running servers
    /// can prove that a chunk was never written. After a power cut, it would have to be reported as lost.
    pub(crate) fn finalize_skipped(&mut self, session: SessionId, handles: &[(Ino, Handle)]) {
        for &(ino, handle) in handles {
            let grants = self.coherence.grants();
            if grants.writes(ino, session, handle)
                && let Ok(Some(chunk)) = self.state.ns.chunk_at(ino, ChunkIndex(0))
                && let Some(meta) = self.state.chunks.get(chunk)
                && self.replicas().is_new(chunk, &meta)
                && self.state.is_committed(chunk, &meta)
                // The holder of a write grant would have committed a skipped chunk as a hole.
                && (!self.state.durability.is_unsynced(chunk) || !grants.has_write_grant(ino, session))
            {
                self.replication.finalizer_mut().schedule_now(chunk, self.now.mono);
            }
        }
    }

    /// Replies to the requests that have no chunk left in finalization.
    pub(crate) fn reply_to_hole_waiters(&mut self) {
        let finalizer = self.replication.finalizer();
        let is_finished = |waiter: &mut Waiter| {
            let Wait::Holes { pending, .. } = &mut waiter.wait else { return false };
            pending.retain(|chunk| finalizer.is_finalizing(*chunk));
            pending.is_empty()
        };
        for Waiter { request, wait, .. } in self.engine.waiting().take(Reason::Holes, is_finished) {
            let Wait::Holes { ino, .. } = wait else { continue };
            self.reply_or_fail(request.caller, self.state.ns.getattr(ino));
        }
    }

    /// Handles an applied `DropHoles` record. A chunk that still exists has changed meanwhile, so its finalization
    /// failed.
    pub(crate) fn holes_applied(&mut self, chunks: &[FinalizedChunk]) {
        for hole in chunks {
            if self.state.chunks.contains(hole.chunk) {
                self.replication.finalizer_mut().finalize_failed(hole.chunk, self.now.mono);
            }
        }
    }
}
