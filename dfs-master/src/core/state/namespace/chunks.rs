//! Maps files to their chunks. A sole chunk at index 0 is stored in the inode; all other cases use the chunk list
//! table. Chunk metadata and replica locations are stored elsewhere.
//!
//! Invariant: a file has a list if and only if it has a chunk at an index other than 0, so equal files have equal
//! representations.

use std::cmp::Ordering;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::FileKind;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use super::{Inode, Namespace, Payload};
use crate::core::state::table::CowTable;

/// Returns the chunks of an inode and its list from `first` on, by rising index.
pub(super) fn stored_chunks<'a>(
    inode: &Inode,
    list: Option<&'a CowTable<ChunkId>>,
    first: ChunkIndex,
) -> impl Iterator<Item = (ChunkIndex, ChunkId)> + use<'a> {
    let inline = match inode.payload {
        Payload::First(chunk) if first.0 == 0 => Some((ChunkIndex(0), chunk)),
        Payload::First(_) | Payload::Nothing | Payload::List | Payload::Device(_) => None,
    };
    let list = list.into_iter().flat_map(move |list| list.iter_from(first.0));
    inline.into_iter().chain(list.map(|(index, chunk)| (ChunkIndex(index), *chunk)))
}

impl Namespace {
    /// Returns a regular file's inode.
    pub(crate) fn file(&self, ino: Ino) -> Result<Inode, Status> {
        let inode = self.inode(ino)?;
        match inode.kind {
            FileKind::File => Ok(inode),
            FileKind::Dir => Err(Status::IsDir),
            _ => Err(Status::Invalid),
        }
    }

    /// Returns the chunks from `first` on, in index order.
    pub(crate) fn chunks_from(
        &self,
        ino: Ino,
        inode: &Inode,
        first: ChunkIndex,
    ) -> impl Iterator<Item = (ChunkIndex, ChunkId)> + use<'_> {
        // A snapshot excludes the chunks of uncommitted writes.
        let end = ino.is_in_snapshot().then(|| self.chunk_size.chunks_for(inode.size));
        stored_chunks(inode, self.list_of(ino), first)
            .take_while(move |(index, _)| end.is_none_or(|end| index.0 < end))
    }

    pub(crate) fn allocated_chunks(&self, ino: Ino, inode: &Inode) -> u64 {
        match inode.payload {
            Payload::Nothing | Payload::Device(_) => 0,
            Payload::First(_) => 1,
            Payload::List => self.list_of(ino).map_or(0, |list| list.len()),
        }
    }

    /// Returns the bytes allocated below the file's size, in whole blocks. A chunk without a block count is taken to
    /// have no holes.
    pub(super) fn stored_bytes(&self, ino: Ino, inode: &Inode) -> u64 {
        let (each, allocated) = (self.chunk_size.blocks(), self.blocks_of(ino));
        let mut blocks = self.allocated_chunks(ino, inode) * u64::from(each)
            - allocated.map_or(0, |allocated| allocated.holes(each));
        // Only a few chunks lie beyond the last byte: those that are allocated but not committed yet.
        let (last, _) = self.chunk_size.locate(inode.size);
        for (index, _) in stored_chunks(inode, self.list_of(ino), last) {
            let counted = allocated.and_then(|allocated| allocated.get(index)).unwrap_or(each);
            blocks -= u64::from(counted.saturating_sub(self.blocks_below(inode.size, index)));
        }
        blocks * u64::from(BLOCK_SIZE)
    }

    /// Returns how many blocks of the chunk at `index` lie below `size`.
    pub(crate) fn blocks_below(&self, size: u64, index: ChunkIndex) -> u32 {
        let (last, rest) = self.chunk_size.locate(size);
        match index.cmp(&last) {
            Ordering::Less => self.chunk_size.blocks(),
            Ordering::Equal => rest.div_ceil(BLOCK_SIZE),
            Ordering::Greater => 0,
        }
    }

    /// Puts a chunk at an index; the caller stores the inode.
    pub(crate) fn put_chunk(&mut self, ino: Ino, inode: &mut Inode, index: ChunkIndex, chunk: ChunkId) {
        match inode.payload {
            Payload::Nothing | Payload::Device(_) if index.0 == 0 => inode.payload = Payload::First(chunk),
            Payload::Nothing | Payload::Device(_) | Payload::First(_) => {
                let all = stored_chunks(inode, None, ChunkIndex(0)).chain([(index, chunk)]);
                self.chunk_lists.insert(ino.0, all.map(|(index, chunk)| (index.0, chunk)).collect());
                inode.payload = Payload::List;
            }
            Payload::List => {
                if let Some(list) = self.chunk_lists.get_mut(ino.0) {
                    list.insert(index.0, chunk);
                }
            }
        }
    }

    /// Removes one chunk. The caller stores the inode.
    pub(crate) fn take_chunk(&mut self, ino: Ino, inode: &mut Inode, index: ChunkIndex) {
        self.block_counts.set(ino, index, None);
        match inode.payload {
            Payload::Nothing | Payload::Device(_) => {}
            Payload::First(_) => inode.payload = Payload::Nothing,
            Payload::List => {
                if let Some(list) = self.chunk_lists.get_mut(ino.0) {
                    list.remove(index.0);
                }
                self.inline_list(ino, inode);
            }
        }
    }

    /// Removes all chunks from `first` on. The caller stores the inode.
    pub(crate) fn take_chunks(&mut self, ino: Ino, inode: &mut Inode, first: ChunkIndex) -> Vec<ChunkId> {
        let taken: Vec<(ChunkIndex, ChunkId)> = self.chunks_from(ino, inode, first).collect();
        if taken.is_empty() {
            return Vec::new();
        }
        taken.iter().for_each(|(index, _)| self.block_counts.set(ino, *index, None));
        if first.0 == 0 {
            self.chunk_lists.remove(ino.0);
            inode.payload = Payload::Nothing;
        } else if let Some(list) = self.chunk_lists.get_mut(ino.0) {
            for (index, _) in &taken {
                list.remove(index.0);
            }
            self.inline_list(ino, inode);
        }
        taken.into_iter().map(|(_, chunk)| chunk).collect()
    }

    /// Moves the rest of a chunk list back into the inode if it fits there.
    fn inline_list(&mut self, ino: Ino, inode: &mut Inode) {
        let Some(list) = self.chunk_lists.get(ino.0) else { return };
        let payload = match (list.len(), list.get(0)) {
            (0, _) => Payload::Nothing,
            (1, Some(first)) => Payload::First(*first),
            _ => return,
        };
        inode.payload = payload;
        self.chunk_lists.remove(ino.0);
    }
}
