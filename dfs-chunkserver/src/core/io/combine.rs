//! Describes the disk operation for one step of building an erasure-coded fragment or a replica from other servers' data.

use bytes::Bytes;
use dfs_proto::checksum::HOLE;
use dfs_proto::coding::Code;
use dfs_proto::ids::ChunkId;

/// The payload of [`super::DiskOp::Combine`]. All pieces have the same number of blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Combine {
    /// The replica to write; `None` only verifies.
    pub to: Option<ChunkId>,
    /// The source's code, unless it consists of replicas.
    pub code: Option<Code>,
    pub pieces: Vec<Piece>,
    pub wanted: Vec<WantedPiece>,
    pub output: Output,
}

/// Blocks that were fetched from one source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    /// The fragment's number, or 0 for a replica.
    pub number: u8,
    pub entries: Vec<u32>,
    /// The blocks that are not holes.
    pub data: Bytes,
}

impl Piece {
    /// Returns the data with zeros for the holes.
    #[must_use]
    pub fn with_holes(&self) -> Bytes {
        const BLOCK: usize = dfs_proto::units::BLOCK_SIZE as usize;
        if !self.entries.contains(&HOLE) {
            return self.data.clone();
        }
        let mut all = vec![0; self.entries.len() * BLOCK];
        let filled =
            all.as_chunks_mut::<BLOCK>().0.iter_mut().zip(&self.entries).filter(|(_, entry)| **entry != HOLE);
        filled.zip(self.data.as_chunks::<BLOCK>().0).for_each(|((to, _), block)| to.copy_from_slice(block));
        all.into()
    }
}

/// A piece of a data fragment that a step needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedPiece {
    pub number: u8,
    /// The piece's first block in the chunk.
    pub first: u32,
    /// The piece's entries in the stripe's table. Present only if the piece must be decoded.
    pub decoded: Option<Vec<u32>>,
}

/// What a step writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Output {
    /// The wanted blocks among the chunk's blocks `first..end`, which start at block 0.
    Blocks { first: u32, end: u32 },
    /// The parity of the wanted pieces, at this block.
    Parity { number: u8, at: u32 },
}
