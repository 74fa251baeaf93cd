//! Removes data beyond the end of a file, which a later extension would show in place of zeros.
//!
//! Servers have such data if its writer died before it committed the size, or if the master lost that commit. Both leave the
//! file's writes in doubt, so the next open for writing or extension waits for the finalization that finds it.

use dfs_proto::ids::{ChunkId, Generation, Ino, SessionId};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::Truncation;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::fs::context::Context;
use crate::core::replication::finalize::abandoned::GrantReadiness;
use crate::core::state::command::{Command, FinalizedChunk};
use crate::core::state::namespace::Caller as By;
use crate::core::state::ops::{NsCommand, Truncate, TruncateBy, TruncateIntent, TruncateStep};

fn trim_of(cx: &Context<'_>, chunk: ChunkId, generation: Generation) -> Option<(Ino, NsCommand)> {
    let extent = cx.replication.finalizer().extent(chunk)?;
    let meta = cx.state.chunks.get(chunk).filter(|meta| !meta.open && !cx.state.is_immutable(chunk, meta))?;
    let (ino, inode, grants) = (meta.ino, cx.state.ns.inode(meta.ino).ok()?, cx.coherence.grants());
    let (index, end) = cx.state.ns.chunk_size().locate(inode.size);
    let has_tail = if meta.index > index || (meta.index == index && end == 0) {
        extent > 0
    } else {
        // A server that has crashed rounds the extent up to a block.
        meta.index == index && extent > end && extent != end.next_multiple_of(BLOCK_SIZE)
    };
    if !has_tail {
        return None;
    }
    let has_no_grant =
        !grants.is_in_use(ino) || cx.coherence.abandoned().chunks_of(ino).any(|other| other == chunk);
    // A commit may be on its way, queued, or pending on this finalization. After a restore, a newer log may still have one.
    let may_be_committed = grants.is_written(ino)
        || grants.buffering_writer(ino, SessionId(0)).is_some()
        || cx.state.dir_grants.holder(inode.parent).is_some()
        || cx.state.dir_grants.expects(ino, chunk)
        || cx.engine.may_resize(ino)
        || chunk.generation() < generation;
    let (size, now, by) = (inode.size, cx.now.wall, TruncateBy { caller: By::default(), by_handle: true });
    let command = match cx.state.ns.truncate_step(ino, size).ok()? {
        TruncateStep::Direct => NsCommand::Truncate(Truncate { ino, size, now, by }),
        TruncateStep::Boundary { chunk, .. } => {
            // A shared chunk must not be zeroed.
            cx.state.chunks.get(chunk).filter(|meta| !cx.state.is_immutable(chunk, meta))?;
            NsCommand::TruncateIntent(TruncateIntent { ino, size, now, by })
        }
    };
    (has_no_grant && !may_be_committed).then_some((ino, command))
}

impl Core {
    /// Delays a truncation by path that extends a file whose writes are in doubt.
    ///
    /// # Errors
    /// `Recalling` until the file's chunks are finalized.
    pub(super) fn await_trim(&mut self, ino: Ino, size: u64) -> Result<(), Status> {
        let extends = size > self.state.ns.inode(ino)?.size && !self.coherence.grants().is_written(ino);
        if extends && matches!(self.prepare_grant(ino, true), GrantReadiness::Wait) {
            return Err(Status::Recalling);
        }
        Ok(())
    }

    /// Truncates the files of newly finalized chunks to their own size, where a replica extends beyond it. Call it before their
    /// writes stop being in doubt: until then, no client has a grant that would have to be recalled.
    pub(crate) fn trim_tails(&mut self, chunks: &[FinalizedChunk]) {
        for FinalizedChunk { chunk, .. } in chunks {
            let Some((ino, command)) = trim_of(&self.fs_context(), *chunk, self.generation()) else {
                continue;
            };
            let truncation = Truncation::without_caller(ino);
            if self.state.ns.check(&command).is_ok()
                && let Ok(index) =
                    self.propose(None, Command::Ns(command), Then::Truncation(Box::new(truncation)))
            {
                log::info!(ino:%; "removing uncommitted data beyond the end of the file");
                self.fs.truncations.begin(ino, index);
            }
        }
    }
}
