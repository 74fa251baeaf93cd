//! Reads whole replicas block by block, to verify and hash them.

use std::ops::Range;

use dfs_disk::Disk;
use dfs_proto::checksum::Digest;
use dfs_proto::contents::{BlockHash, ContentHash};
use dfs_proto::ids::ChunkId;

use super::Store;
use super::error::Result;
use super::layout::{BLOCK, data_at, index, small};
use super::read::{ReadMode, matches, read_blocking};
use super::scrub::read_full;
use super::table::HOLE;

/// The most blocks (1 MiB) that are read while the chunk's writers are blocked.
const STEP: u32 = 256;

/// The result of verifying all blocks against their checksums.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verified {
    /// The number of matching blocks, including holes.
    pub good: u32,
    /// The blocks that mismatch or are unreadable.
    pub bad: Vec<u32>,
    /// The digest of the stored table.
    pub digest: Digest,
    pub content: ContentHash,
}

impl<D: Disk> Store<D> {
    /// Verifies every block against its checksum. Writers can run between the steps.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable. Corrupt blocks are not an error.
    pub fn verify(&self, id: ChunkId) -> Result<Verified> {
        // A failed rewrite fails the replica. After any other error, it may still be the best one that a recovery has.
        if let Err(error) = self.rewrite_if_only_cached(id) {
            log::warn!(chunk:% = id; "cannot compare the page cache with the disk: {error}");
        }
        let hashes = self.block_hashes(id, 0..u32::MAX, false)?;
        let unknown = (0..).zip(&hashes).filter(|(_, hash)| **hash == BlockHash::UNKNOWN);
        let bad: Vec<u32> = unknown.map(|(block, _)| block).collect();
        self.counters.corrupt_blocks.add(bad.len() as u64);
        let (good, digest) = (small(hashes.len() - bad.len()), self.table(id)?.digest);
        Ok(Verified { good, bad, digest, content: ContentHash::of(&hashes) })
    }

    /// Returns the hashes of `blocks`, up to the last block that has data. With `past_cache`, reads them from the device.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable. Corrupt blocks are not an error.
    pub fn block_hashes(&self, id: ChunkId, blocks: Range<u32>, past_cache: bool) -> Result<Vec<BlockHash>> {
        let mut hashes = Vec::new();
        self.visit_blocks(id, blocks, past_cache, |hash, _| hashes.push(hash))?;
        Ok(hashes)
    }

    /// Passes each block's hash and bytes to `visit`. The bytes are valid only if the hash is that of data.
    pub(super) fn visit_blocks(
        &self,
        id: ChunkId,
        blocks: Range<u32>,
        past_cache: bool,
        mut visit: impl FnMut(BlockHash, &[u8]),
    ) -> Result<()> {
        let chunk = self.find(id)?;
        let mut first = blocks.start;
        while first < blocks.end {
            let state = self.with_body(&chunk, ReadMode::MayBlock)?;
            let Some(body) = state.body.as_ref().filter(|body| first < body.table.extent()) else { break };
            let end = (first + STEP).min(blocks.end).min(body.table.extent());
            let mut buffer = self.pool.take(index(end - first) * BLOCK);
            let read = |block, bytes: &mut [u8]| read_blocking(body, block, bytes);
            let is_read = if past_cache {
                read_full(&self.data_past_cache(id, body)?, data_at(first), buffer.as_mut())
            } else {
                read(first, buffer.as_mut())
            };
            for (block, bytes) in (first..end).zip(buffer.as_mut().as_chunks_mut::<BLOCK>().0) {
                let entry = body.table.get(block);
                // The page cache may have a block that the device has lost. The scrub writes it back.
                let is_intact = (is_read && matches(entry, bytes).is_ok())
                    || ((past_cache || !is_read) && read(block, bytes) && matches(entry, bytes).is_ok());
                let hash = match entry {
                    HOLE => BlockHash::HOLE,
                    _ if is_intact => BlockHash::of(bytes),
                    _ => BlockHash::UNKNOWN,
                };
                visit(hash, bytes);
            }
            first = end;
        }
        self.limit_open_files();
        Ok(())
    }
}
