//! The number of allocated blocks in chunks that have holes, for `st_blocks`. A chunk without an entry counts
//! as full up to the end of its file, so only sparse files use memory.
//!
//! Invariants: each entry belongs to an index that has a chunk, and a file's `sum` is the sum of its entries.

use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkIndex;

use crate::core::state::table::CowTable;

#[derive(Clone, Debug, Default)]
pub(crate) struct BlockCounts {
    files: CowTable<FileBlocks>,
}

/// The entries of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct FileBlocks {
    blocks: CowTable<u32>,
    sum: u64,
}

impl FileBlocks {
    pub(super) fn table(&self) -> &CowTable<u32> {
        &self.blocks
    }

    pub(super) fn get(&self, index: ChunkIndex) -> Option<u32> {
        self.blocks.get(index.0).copied()
    }

    /// Returns how many blocks the entries lack, where a full chunk has `each`.
    pub(super) fn holes(&self, each: u32) -> u64 {
        self.blocks.len() * u64::from(each) - self.sum
    }

    pub(super) fn set(&mut self, index: ChunkIndex, blocks: Option<u32>) {
        let old = self.blocks.set(index.0, blocks);
        self.sum = self.sum + blocks.map_or(0, u64::from) - old.map_or(0, u64::from);
    }
}

impl BlockCounts {
    pub(super) fn of(&self, ino: Ino) -> Option<&FileBlocks> {
        self.files.get(ino.0)
    }

    pub(crate) fn get(&self, ino: Ino, index: ChunkIndex) -> Option<u32> {
        self.of(ino)?.get(index)
    }

    /// Sets or clears a chunk's count. `blocks` must not exceed the blocks of a full chunk.
    pub(crate) fn set(&mut self, ino: Ino, index: ChunkIndex, blocks: Option<u32>) {
        if self.get(ino, index) == blocks {
            return;
        }
        let mut file = self.files.remove(ino.0).unwrap_or_default();
        file.set(index, blocks);
        if !file.blocks.is_empty() {
            self.files.insert(ino.0, file);
        }
    }

    /// Returns all entries, ordered by inode and index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Ino, ChunkIndex, u32)> {
        self.files.iter().flat_map(|(ino, file)| {
            file.blocks.iter().map(move |(index, blocks)| (Ino(ino), ChunkIndex(index), *blocks))
        })
    }
}
