//! READ_HASHES: a READ whose reply has hashes in its metadata, and no data. A hash describes what a read would return, so holes equal zeros.
//!
//! Zeros hash to zero. The reply can therefore end at the chunk's written extent, as that of a READ does.

use crate::contents::BlockHash;
use crate::header::Flags;
use crate::units::{BLOCK_SIZE, CHUNK_SIZE_MIN};

/// In the request: the unit is [`HashUnit::Group`].
const GROUPS: Flags = Flags(1 << 8);

/// The data that one hash covers. Units count from the start of the requested range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashUnit {
    Block,
    /// As many blocks as the smallest chunk has, so that an aligned group lies within one chunk in any cluster.
    Group,
}

impl HashUnit {
    /// The length of a hash.
    pub const HASH_LEN: usize = size_of::<BlockHash>();

    #[must_use]
    pub const fn bytes(self) -> u32 {
        if matches!(self, HashUnit::Block) { BLOCK_SIZE } else { CHUNK_SIZE_MIN }
    }

    #[must_use]
    pub fn to_flags(self) -> Flags {
        if self == HashUnit::Block { Flags::NONE } else { GROUPS }
    }

    #[must_use]
    pub fn from_flags(flags: Flags) -> HashUnit {
        if flags.contains(GROUPS) { HashUnit::Group } else { HashUnit::Block }
    }

    /// Returns the hashes of the units of `data`.
    #[must_use]
    pub fn hash(self, data: &[u8]) -> Vec<u8> {
        self.combine(hash_each(data, BLOCK_SIZE as usize))
    }

    /// Turns the hashes of blocks into those of this unit.
    #[must_use]
    pub fn combine(self, blocks: Vec<u8>) -> Vec<u8> {
        let count = (self.bytes() / BLOCK_SIZE) as usize;
        if count == 1 { blocks } else { hash_each(&blocks, count * HashUnit::HASH_LEN) }
    }

    /// Completes a reply for `len` bytes of data.
    #[must_use]
    pub fn padded(self, reply: &[u8], len: u32) -> Vec<u8> {
        let mut hashes = reply.to_vec();
        hashes.resize(len.div_ceil(self.bytes()) as usize * HashUnit::HASH_LEN, 0);
        hashes
    }
}

/// Hashes each `len` bytes without their trailing zeros.
fn hash_each(data: &[u8], len: usize) -> Vec<u8> {
    static ZEROS: [u8; BLOCK_SIZE as usize] = [0; _];
    let hash = |part: &[u8]| {
        // The comparison is much faster than the search.
        let last = (*part != ZEROS[..part.len()]).then(|| part.iter().rposition(|byte| *byte != 0));
        last.flatten().map_or(BlockHash::HOLE, |last| BlockHash::of(&part[..=last]))
    };
    data.chunks(len).flat_map(|part| hash(part).0.to_le_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_depend_on_positions_but_not_on_where_the_zeros_end() {
        const LEN: u32 = 2 * CHUNK_SIZE_MIN;
        for unit in [HashUnit::Block, HashUnit::Group] {
            let hashes = |at: usize, len: usize| {
                let mut data = vec![0; len];
                data[at] = 1;
                unit.padded(&unit.hash(&data), LEN)
            };
            for len in [5_001, 8_192, 70_000] {
                assert_eq!(hashes(5_000, len), hashes(5_000, LEN as usize));
            }
            for at in [4_999, 5_000 - 4_096, 5_000 + 4_096, 5_000 + 65_536] {
                assert_ne!(hashes(at, 80_000), hashes(5_000, 80_000));
            }
            assert_eq!(unit.hash(&vec![0; LEN as usize]), unit.padded(&[], LEN));
            assert_eq!(HashUnit::from_flags(unit.to_flags()), unit);
        }
    }
}
