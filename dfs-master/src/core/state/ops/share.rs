//! Clones a chunk without moving data: a chunk slot of one file references another file's chunk. The first write
//! through either file gives that file a private copy (`core/fs/unshare.rs`).

use dfs_proto::ids::{ChunkId, Ino, SizeEpoch};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, FILE_SIZE_MAX, Timespec};
use serde::{Deserialize, Serialize};

use super::NsOutcome;
use super::commit::check_epoch;
use super::truncate::next_epoch;
use crate::core::state::namespace::{Inode, Namespace, check_time};

/// Replaces the chunk of `ino` at `index` with a chunk of `from`, and extends the file to `size_at_least`. Like a
/// truncation, it raises the size epoch, which invalidates earlier writes. Fails with `Busy` if the source slot no
/// longer has this chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Share {
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The command fails with `OldEpoch` if the file was truncated after this epoch.
    pub size_epoch: SizeEpoch,
    pub size_at_least: u64,
    pub from: Ino,
    pub from_index: ChunkIndex,
    pub chunk: ChunkId,
    pub now: Timespec,
}

impl Share {
    /// Validates the command and returns the updated inode, apart from its chunk at the index.
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        check_time(self.now)?;
        let mut inode = ns.file(self.ino)?;
        ns.file(self.from)?;
        check_epoch(ns, self.ino, &inode, self.size_epoch)?;
        ns.check_no_intent(self.from)?;
        if self.size_at_least > FILE_SIZE_MAX {
            return Err(Status::TooBig);
        }
        if self.index.0 >= ns.chunk_size.chunks_for(self.size_at_least) {
            return Err(Status::Invalid);
        }
        if ns.chunk_at(self.from, self.from_index)? != Some(self.chunk) {
            return Err(Status::Busy);
        }
        inode.modify(self.now);
        Ok(Inode {
            size: inode.size.max(self.size_at_least),
            size_epoch: next_epoch(inode.size_epoch)?,
            ctime: self.now,
            ..inode
        })
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<NsOutcome, Status> {
        let mut inode = self.check(ns)?;
        let existing = ns.chunk_at(self.ino, self.index)?;
        let allocated = ns.block_count_at(self.from, self.from_index);
        if existing.is_some() {
            ns.take_chunk(self.ino, &mut inode, self.index);
        }
        ns.put_chunk(self.ino, &mut inode, self.index, self.chunk);
        ns.block_counts.set(self.ino, self.index, allocated);
        ns.take_capability(self.ino, &mut inode);
        ns.inodes.set(self.ino, &inode);
        let dropped = existing.into_iter().filter(|existing| *existing != self.chunk).collect();
        Ok(NsOutcome::Truncated { attr: ns.attr(self.ino, &inode), dropped })
    }
}
