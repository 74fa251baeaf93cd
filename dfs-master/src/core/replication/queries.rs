//! Queries about one chunk that several folders share.

use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;

impl Core {
    /// Returns the file data in the chunk, without known holes.
    pub(crate) fn stored_bytes(&self, meta: &ChunkMeta, bytes: u64) -> u64 {
        let blocks = self.state.ns.block_counts.get(meta.ino, meta.index);
        blocks.map_or(bytes, |blocks| bytes.min(u64::from(blocks) * u64::from(dfs_proto::units::BLOCK_SIZE)))
    }

    /// Returns whether a client has the chunk's file open for writing, and can write without a request to the master.
    pub(crate) fn has_writer(&self, meta: &ChunkMeta) -> bool {
        meta.open && !meta.is_shared() && self.coherence.grants().is_written(meta.ino)
    }

    /// Returns the bytes of the file that lie in the chunk, which a backfill has to transfer.
    pub(crate) fn chunk_bytes(&self, meta: &ChunkMeta) -> u64 {
        let size = u64::from(self.state.ns.chunk_size().bytes());
        let file = self.state.ns.largest_size(meta.ino);
        file.saturating_sub(meta.index.0.saturating_mul(size)).min(size)
    }

    pub(super) fn is_member(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.state.chunks.get(chunk).is_some_and(|meta| meta.layout.is_held_by(server))
    }

    /// Returns whether no server is known to have a file of the chunk.
    pub(crate) fn is_new(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        !meta.synced && !meta.written && !self.replication.seen.contains(chunk.0)
    }
}
