//! Adds chunks to files and removes them. Neither changes the size or timestamps; the writer's commit does that.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, FILE_SIZE_MAX};
use serde::{Deserialize, Serialize};

use super::NsOutcome;
use crate::core::state::namespace::{Inode, Namespace};

/// Puts a chunk into a hole of a file. Fails with `Exists` if the slot has a chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetChunk {
    pub ino: Ino,
    pub index: ChunkIndex,
    pub chunk: ChunkId,
}

impl SetChunk {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        let inode = ns.file(self.ino)?;
        ns.check_no_intent(self.ino)?;
        let (last, _) = ns.chunk_size.locate(FILE_SIZE_MAX - 1);
        if self.index > last && !self.index.is_spare() {
            return Err(Status::TooBig);
        }
        match ns.chunk_at(self.ino, self.index)? {
            Some(_) => Err(Status::Exists),
            None => Ok(inode),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<(), Status> {
        let mut inode = self.check(ns)?;
        ns.put_chunk(self.ino, &mut inode, self.index, self.chunk);
        ns.inodes.set(self.ino, &inode);
        Ok(())
    }
}

/// Removes a chunk that holds no data of the file, and leaves a hole. Fails with `NoChunk` if the slot does not have
/// this chunk, and with `Recovering` during a truncation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClearChunk {
    pub ino: Ino,
    pub index: ChunkIndex,
    pub chunk: ChunkId,
}

impl ClearChunk {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        let inode = ns.file(self.ino)?;
        ns.check_no_intent(self.ino)?;
        if ns.chunk_at(self.ino, self.index)? == Some(self.chunk) { Ok(inode) } else { Err(Status::NoChunk) }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<NsOutcome, Status> {
        let mut inode = self.check(ns)?;
        ns.take_chunk(self.ino, &mut inode, self.index);
        ns.inodes.set(self.ino, &inode);
        Ok(NsOutcome::Freed { inos: Vec::new(), dropped: vec![self.chunk] })
    }
}
