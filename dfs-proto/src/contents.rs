//! Hashes of the data itself, which decide whether two replicas are equal.
//!
//! A CRC cannot decide that. A record that is followed by its own CRC32C leaves its block's checksum unchanged, whatever it
//! holds. PostgreSQL's control file and ext4's superblock are such records.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;
pub use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::units::{BLOCK_SIZE, CHUNK_SIZE_MAX};

/// The XXH3-128 hash of one block, or one of two reserved values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlockHash(pub u128);

impl BlockHash {
    pub const HOLE: BlockHash = BlockHash(0);
    /// The block is corrupt or was not read.
    pub const UNKNOWN: BlockHash = BlockHash(1);

    #[must_use]
    pub fn of(data: &[u8]) -> BlockHash {
        BlockHash(xxh3_128(data).max(BlockHash::UNKNOWN.0 + 1))
    }

    /// Returns whether this is the hash of data.
    #[must_use]
    pub fn is_data(self) -> bool {
        self > BlockHash::UNKNOWN
    }
}

/// The hash of a whole replica. Holes add nothing to it, so it does not depend on the length of the replica's file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ContentHash(pub u128);

impl ContentHash {
    /// Returns the hash of a replica with these blocks.
    #[must_use]
    pub fn of(blocks: &[BlockHash]) -> ContentHash {
        ContentHash::default().extended(0, blocks)
    }

    /// Adds the next blocks, of which the first has the number `first`.
    #[must_use]
    pub fn extended(self, first: u32, blocks: &[BlockHash]) -> ContentHash {
        let written = (u128::from(first)..).zip(blocks).filter(|(_, hash)| **hash != BlockHash::HOLE);
        written.fold(self, |before, (block, hash)| {
            ContentHash(xxh3_128([before.0, block, hash.0].map(u128::to_le_bytes).as_flattened()))
        })
    }
}

/// Returns whether a bitmap of blocks, lowest block first, has this one. Trailing zeros may be missing.
#[must_use]
pub fn has_block(bitmap: &[u8], block: u32) -> bool {
    bitmap.get(block as usize / 8).is_some_and(|byte| byte >> (block % 8) & 1 == 1)
}

/// A set of a chunk's blocks, as a bitmap without trailing zeros. The master's log stores it too.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlockSet(#[serde(with = "serde_bytes")] Vec<u8>);

impl BlockSet {
    pub fn insert(&mut self, block: u32) {
        let at = block as usize / 8;
        self.0.resize(self.0.len().max(at + 1), 0);
        self.0[at] |= 1 << (block % 8);
    }

    #[must_use]
    pub fn contains(&self, block: u32) -> bool {
        has_block(&self.0, block)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the blocks in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        (0..CHUNK_SIZE_MAX / BLOCK_SIZE).take(self.0.len() * 8).filter(|block| self.contains(*block))
    }

    #[must_use]
    pub fn to_vec(&self) -> Vec<u32> {
        self.iter().collect()
    }
}

impl FromIterator<u32> for BlockSet {
    fn from_iter<I: IntoIterator<Item = u32>>(blocks: I) -> BlockSet {
        let mut set = BlockSet::default();
        blocks.into_iter().for_each(|block| set.insert(block));
        set
    }
}

/// One block's contents.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockData {
    pub block: u32,
    /// Empty for a hole.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
}

/// The most blocks whose data one message carries. They pass through the master, and must not delay heartbeats.
pub const BLOCK_DATA_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::crc32c;

    #[test]
    fn blocks_that_end_in_their_own_crc_have_different_hashes() {
        let [old, new] =
            [[1; 4092], [2; 4092]].map(|body| [&body[..], &crc32c(&body).0.to_le_bytes()].concat());
        assert_eq!(crc32c(&old), crc32c(&new));
        assert_ne!(BlockHash::of(&old), BlockHash::of(&new));
    }

    #[test]
    fn content_hash_depends_on_positions_but_not_on_steps_or_trailing_holes() {
        let (a, b, hole) = (BlockHash::of(b"a"), BlockHash::of(b"b"), BlockHash::HOLE);
        let whole = ContentHash::of(&[a, hole, b]);
        assert_eq!(ContentHash::of(&[a]).extended(1, &[hole, b, hole]), whole);
        for other in [[b, hole, a], [a, b, hole], [a, BlockHash::of(&[0; 4096]), b]] {
            assert_ne!(ContentHash::of(&other), whole);
        }
    }
}
