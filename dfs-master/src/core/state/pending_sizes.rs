//! Pending sizes, which let a close send a new file's data and its size at the same time.
//!
//! The client logs the size with the digest that the chunk will have, and confirms it once the replicas have the data. If the
//! client fails first, the leader finalizes the chunk, and the digest decides.
//!
//! Invariant (N4): a pending size becomes the file's size only after the replicas are known to have its data, or cannot be asked.

use std::sync::Arc;

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use serde::{Deserialize, Serialize};

use super::State;
use super::apply::{At, Outcome};
use super::command::CommandResult;
use super::dir_grants::DirGrants;
use super::ops::{self, ClearChunk, NsCommand};
use super::table::set_entry;

/// The size that an empty file gets if its first chunk has this digest. Checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingSize {
    pub session: SessionId,
    /// The granted directory that hides the file until the size is confirmed.
    pub dir: Ino,
    pub chunk: ChunkId,
    pub size: u64,
    pub digest: u128,
}

impl DirGrants {
    /// Returns the file's pending size if its client can no longer confirm it.
    #[must_use]
    pub fn unconfirmed(&self, ino: Ino) -> Option<&PendingSize> {
        self.pending.get(&ino).filter(|pending| self.holder(pending.dir) != Some(pending.session))
    }

    /// Returns whether the file has a pending size for data in this chunk.
    #[must_use]
    pub fn expects(&self, ino: Ino, chunk: ChunkId) -> bool {
        self.pending.get(&ino).is_some_and(|pending| pending.chunk == chunk)
    }

    /// Returns all pending sizes that their clients can no longer confirm.
    pub fn all_unconfirmed(&self) -> impl Iterator<Item = (Ino, &PendingSize)> {
        self.pending.keys().filter_map(|ino| Some((*ino, self.unconfirmed(*ino)?)))
    }

    pub(super) fn end_pending(&mut self, ino: Ino) {
        set_entry(&mut self.pending, ino, None);
    }
}

impl State {
    /// Returns whether the size applies to the file as it is now.
    fn awaits_size(&self, ino: Ino, pending: &PendingSize) -> bool {
        self.ns.file(ino).is_ok_and(|inode| inode.size == 0)
            && self.ns.chunk_size().chunks_for(pending.size) == 1
            && self.ns.chunk_at(ino, ChunkIndex(0)) == Ok(Some(pending.chunk))
    }

    /// Logs a pending size, unless the client has moved to another chunk. It then waits for its commit instead.
    pub(super) fn expect_size(&mut self, ino: Ino, pending: PendingSize) {
        if self.awaits_size(ino, &pending) {
            Arc::make_mut(&mut self.dir_grants.pending).insert(ino, pending);
        }
    }

    /// Commits a pending size if its chunk has the expected data, and otherwise leaves the file empty.
    ///
    /// A forced decision also commits. The close may have returned, so reads must fail rather than find an empty file.
    pub(super) fn resolve_size(&mut self, at: At, ino: Ino, is_forced: bool) -> Result<Outcome, Status> {
        let done = Ok(Outcome::of(CommandResult::Done));
        let Some(pending) = self.dir_grants.unconfirmed(ino).copied() else { return done };
        let meta = self.chunks.get(pending.chunk).filter(|_| self.awaits_size(ino, &pending));
        if meta.as_ref().is_some_and(|meta| meta.open) && !is_forced {
            return done;
        }
        self.dir_grants.end_pending(ino);
        let (Some(meta), Ok(inode)) = (meta, self.ns.inode(ino)) else { return done };
        if meta.open || meta.digest == pending.digest || planted!(PendingSizeUnchecked) {
            let commit = ops::Commit::of_size(ino, inode.size_epoch, Some(pending.size), inode.ctime);
            return self.commit_size(at, commit);
        }
        let clear = ClearChunk { ino, index: ChunkIndex(0), chunk: pending.chunk };
        self.apply_ns(at, &NsCommand::ClearChunk(clear))
    }
}
