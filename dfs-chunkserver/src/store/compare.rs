//! Compares part of a replica with another replica's checksum table, for a backfill that starts from a stale replica or a seed.

use dfs_disk::Disk;
use dfs_proto::chunk::Range;
use dfs_proto::contents::BlockHash;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::Lifecycle;
use super::error::{Result, StoreError};
use super::layout::small;
use super::table::HOLE;

impl<D: Disk> Store<D> {
    /// Returns a hash for each block from `offset` on whose checksum equals its entry in `entries`, which come from another
    /// replica's table. Only those blocks can be equal. The others are [`BlockHash::UNKNOWN`].
    ///
    /// Holes of the other replica become holes here. The other replica has a file, so one is created here even if it holds only
    /// holes: members are checked for their files.
    ///
    /// # Errors
    /// If the replica is missing, its table is unreadable, or a hole cannot be made. An unreadable block is not an
    /// error: it counts as different.
    pub fn compare(&self, id: ChunkId, offset: u32, entries: &[u32]) -> Result<Vec<BlockHash>> {
        let first = offset / BLOCK_SIZE;
        let blocks = first..first.saturating_add(small(entries.len()));
        if blocks.end > self.config.chunk_size.blocks() {
            return Err(StoreError::Invalid);
        }
        let chunk = self.find(id)?;
        if chunk.read().lifecycle == Lifecycle::Uncreated {
            self.create_if_uncreated(&chunk, &mut chunk.write())?;
        }
        let own =
            self.entries(id, Range { offset: first * BLOCK_SIZE, len: small(entries.len()) * BLOCK_SIZE })?;
        let mut hashes = self.block_hashes(id, blocks.clone(), false)?;
        hashes.resize(entries.len(), BlockHash::HOLE);
        for ((block, hash), (own, entry)) in blocks.zip(&mut hashes).zip(own.into_iter().zip(entries)) {
            if own != *entry && *entry == HOLE {
                self.repair_hole(id, block)?;
                let mut state = chunk.write();
                let end = state.body.as_ref().map_or(0, |body| body.table.extent() * BLOCK_SIZE);
                state.header.extent = state.header.extent.min(end);
                *hash = BlockHash::HOLE;
            } else if own != *entry {
                *hash = BlockHash::UNKNOWN;
            }
        }
        Ok(hashes)
    }
}
