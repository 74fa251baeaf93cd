//! The number of allocated blocks in chunks that have holes, for `st_blocks`. A chunk without an entry counts
//! as full up to the end of its file, so only sparse files use memory.
//!
//! Invariants: each entry belongs to an index that has a chunk, and a file's `sum` is the sum of its entries.

use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkIndex;

use crate::core::state::table::CowTable;

#[derive(Clone, Debug, Default)]
pub(crate) struct Filled {
    files: CowTable<File>,
}

#[derive(Clone, Debug, Default)]
struct File {
    blocks: CowTable<u32>,
    sum: u64,
}

impl Filled {
    pub(crate) fn get(&self, ino: Ino, index: ChunkIndex) -> Option<u32> {
        self.files.get(ino.0)?.blocks.get(index.0).copied()
    }

    /// How many blocks the file's entries lack, where a full chunk has `each`.
    pub(crate) fn holes(&self, ino: Ino, each: u32) -> u64 {
        self.files.get(ino.0).map_or(0, |file| file.blocks.len() * u64::from(each) - file.sum)
    }

    /// `blocks` are at most a chunk's.
    pub(crate) fn set(&mut self, ino: Ino, index: ChunkIndex, blocks: Option<u32>) {
        if self.get(ino, index) == blocks {
            return;
        }
        let mut file = self.files.remove(ino.0).unwrap_or_default();
        let old = match blocks {
            Some(blocks) => file.blocks.insert(index.0, blocks),
            None => file.blocks.remove(index.0),
        };
        file.sum = file.sum + blocks.map_or(0, u64::from) - old.map_or(0, u64::from);
        if !file.blocks.is_empty() {
            self.files.insert(ino.0, file);
        }
    }

    /// By rising number and index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Ino, ChunkIndex, u32)> {
        self.files.iter().flat_map(|(ino, file)| {
            file.blocks.iter().map(move |(index, blocks)| (Ino(ino), ChunkIndex(index), *blocks))
        })
    }
}
