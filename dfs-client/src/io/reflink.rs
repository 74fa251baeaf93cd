//! Clones a whole chunk into another file without moving data. A later write to either file does not affect the other.
//!
//! A clone overwrites the target's data, so it runs like a truncation: this client has no other write to the file in
//! flight, and the new size epoch fences all earlier ones.

use std::sync::Arc;

use dfs_proto::meta::ShareChunk;
use dfs_proto::units::ChunkIndex;

use crate::error::{Error, Result};
use crate::inode::OpenFile;
use crate::io::Io;
use crate::net::Net;
use crate::rpc::Refused;

/// Less than this fraction of a chunk (1 MiB at the default size) is copied instead of cloned, because a later write to
/// either file would cost more than the clone saves. The client copies it, with fewer round trips than the servers
/// would need.
pub(crate) const PARTS: u32 = 64;

/// A [`Place`](crate::Place) within one session.
pub(crate) type OpenPlace<'a> = (&'a Arc<OpenFile>, u64);

/// The part of a copy that one cloned chunk covers.
#[derive(Clone, Copy, Debug)]
struct SharedPiece {
    from_index: ChunkIndex,
    index: ChunkIndex,
    /// The offset in the target file.
    start: u64,
    end: u64,
}

impl<N: Net> Io<N> {
    /// Clones the source chunk at which the copy begins, if possible. Returns the number of bytes cloned, or 0.
    pub(crate) async fn share(
        self: &Arc<Self>,
        (from, from_at): OpenPlace<'_>,
        (to, to_at): OpenPlace<'_>,
        len: u64,
    ) -> Result<u64> {
        let until = self.env.default_deadline();
        let inode = &to.inode;
        let Some(piece) = self.shareable((from, from_at), (to, to_at), len) else { return Ok(0) };
        self.check_writer(to, to_at, piece.end - piece.start, false)?;
        self.commit_deferred(to.inode.ino, until).await?;
        let barrier = self.begin_truncate(inode, until).await?;
        let _turn = inode.turn.lock().await;
        // Check again: either file may have been written to before the barrier blocked writes.
        let Some(piece) = self.shareable((from, from_at), (to, to_at), len) else { return Ok(0) };
        let request = ShareChunk {
            ino: to.inode.ino,
            index: piece.index,
            size_epoch: inode.size_epoch(),
            size_at_least: piece.end,
            from: from.inode.ino,
            from_index: piece.from_index,
        };
        let env = Arc::clone(&self.env);
        let apply = inode.step(move |state, reply| {
            env.memory.free(state.buffer.punch(piece.start, piece.end));
            env.memory.free(state.replace_chunks(|index| index == piece.index));
            state.take_change(&reply);
        });
        let step = move |reply| {
            apply(reply);
            drop(barrier);
        };
        match self.rpc.apply(&request, inode.scope(), until, step).await {
            Ok(()) => Ok(piece.end - piece.start),
            // An ordinary copy may still work, and under a quota a part of it may fit.
            Err(Refused::OldEpoch | Refused::Final(Error::Busy | Error::NotSupported | Error::Quota)) => {
                Ok(0)
            }
            Err(refused) => Err(refused.into()),
        }
    }

    /// Returns the copy's first chunk if it can be cloned:
    /// - The copy starts at a chunk boundary in both files.
    /// - It covers all of the source's data in that chunk.
    /// - The target has no later data in that chunk, which the clone would lose.
    fn shareable(
        &self,
        (from, from_at): OpenPlace<'_>,
        (to, to_at): OpenPlace<'_>,
        len: u64,
    ) -> Option<SharedPiece> {
        let chunk_size = self.session.facts().chunk_size;
        let ((from_index, from_off), (index, off)) = (chunk_size.locate(from_at), chunk_size.locate(to_at));
        if from.inode.ino == to.inode.ino || from_off != 0 || off != 0 || !from.access.read {
            return None;
        }
        let whole = u64::from(chunk_size.bytes());
        let bytes = {
            let state = from.inode.lock();
            let known = state.may_cache() && state.is_flushed();
            if known { state.visible_size().saturating_sub(from_at).min(whole) } else { 0 }
        };
        let end = to_at.checked_add(bytes)?;
        if bytes < whole / u64::from(PARTS) || bytes > len {
            return None;
        }
        let state = to.inode.lock();
        let fits = bytes == whole || state.visible_size() <= end;
        (state.may_buffer() && fits).then_some(SharedPiece { from_index, index, start: to_at, end })
    }
}
