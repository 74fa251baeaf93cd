//! Estimates how much disk space chunks use, and how much a record or a purge of the trash frees.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use super::State;
use super::chunks::{ChunkMeta, ChunkSlot, Layout};
use super::command::Command;
use super::ops::NsCommand;
use super::protect::ProtectCommand;

/// Blocks of a chunk file besides its data: two headers and the start of the checksum table.
pub(crate) const OVERHEAD_BLOCKS: u32 = 3;

/// Estimated replica sizes of the chunks that a record may drop.
pub(crate) type ChunkSizes = BTreeMap<ChunkId, u32>;

impl State {
    /// Returns the bytes of the file that lie in the chunk, which a backfill has to transfer.
    pub(crate) fn chunk_bytes(&self, meta: &ChunkMeta) -> u64 {
        let size = u64::from(self.ns.chunk_size().bytes());
        let file = self.ns.largest_size(meta.ino);
        file.saturating_sub(meta.index.0.saturating_mul(size)).min(size)
    }

    /// Returns the file data in the chunk, without known holes.
    pub(crate) fn stored_bytes(&self, meta: &ChunkMeta, bytes: u64) -> u64 {
        let blocks = self.ns.block_counts.get(meta.ino, meta.index);
        blocks.map_or(bytes, |blocks| bytes.min(u64::from(blocks) * u64::from(BLOCK_SIZE)))
    }

    /// Estimates the disk usage of one replica of a chunk.
    pub(crate) fn replica_bytes(&self, meta: &ChunkMeta) -> u64 {
        self.stored_bytes(meta, self.chunk_bytes(meta)) + u64::from(OVERHEAD_BLOCKS * BLOCK_SIZE)
    }

    /// Estimates the disk usage of one replica of the chunk in a slot.
    pub(crate) fn replica_size(&self, slot: ChunkSlot) -> u64 {
        self.replica_sizes(slot.ino, slot.index).next().map_or(0, |(_, bytes)| bytes.into())
    }

    /// Estimates the disk usage of one replica of each chunk from `first` on, in the way that `st_blocks` does.
    pub(crate) fn replica_sizes(&self, ino: Ino, first: ChunkIndex) -> impl Iterator<Item = (ChunkId, u32)> {
        let ns = &self.ns;
        ns.file(ino).into_iter().flat_map(move |inode| {
            ns.chunks_from(ino, &inode, first).map(move |(index, chunk)| {
                let blocks = ns.block_counts.get(ino, index).unwrap_or(ns.blocks_below(inode.size, index));
                (chunk, (blocks + OVERHEAD_BLOCKS) * BLOCK_SIZE)
            })
        })
    }

    /// Estimates the chunks that `command` may drop. Call it before the command is applied, while their files have sizes.
    pub(crate) fn sizes_before(&self, command: &Command) -> ChunkSizes {
        let mut sizes = self.chunk_sizes_before(command);
        if self.chunks.has_stripes() {
            let stripes = sizes.iter().filter_map(|(chunk, bytes)| {
                Some((self.chunks.get(*chunk)?.layout.stripe().cloned()?, *bytes))
            });
            for (stripe, bytes) in stripes.collect::<Vec<_>>() {
                let each = bytes.div_ceil(stripe.shape.code.data.into());
                sizes.extend(stripe.numbered().map(|(_, fragment)| (fragment.id, each)));
            }
        }
        sizes
    }

    fn chunk_sizes_before(&self, command: &Command) -> ChunkSizes {
        let ns = &self.ns;
        let beyond = |ino, size| self.replica_sizes(ino, ChunkIndex(ns.chunk_size().chunks_for(size)));
        match command {
            Command::FreeInodes(free) => free.inos.iter().flat_map(|ino| beyond(*ino, 0)).collect(),
            Command::Ns(NsCommand::Truncate(truncate)) => beyond(truncate.ino, truncate.size).collect(),
            Command::Ns(NsCommand::TruncateFinal(end)) => {
                ns.intent(end.ino).into_iter().flat_map(|intent| beyond(end.ino, intent.size)).collect()
            }
            Command::Ns(NsCommand::Trim(trim)) => {
                ns.inode(trim.ino).into_iter().flat_map(|inode| beyond(trim.ino, inode.size)).collect()
            }
            Command::Ns(NsCommand::Share(share)) => {
                self.replica_sizes(share.ino, share.index).take(1).collect()
            }
            Command::Unshare(unshare) => self.replica_sizes(unshare.ino, unshare.index).take(1).collect(),
            // The chunk stays, but its size gives that of the fragments that it may lose.
            Command::Storage(command) => {
                let size =
                    |chunk| Some((chunk, self.chunks.get(chunk)?.layout.stripe()?.shape.blocks * BLOCK_SIZE));
                command.basis().and_then(|basis| size(basis.chunk)).into_iter().collect()
            }
            Command::Protect(ProtectCommand::Sweep) => ns
                .chunks_to_sweep()
                .map(|(chunk, blocks)| (chunk, (blocks + OVERHEAD_BLOCKS) * BLOCK_SIZE))
                .collect(),
            // Other commands drop unwritten chunks and holes.
            _ => ChunkSizes::new(),
        }
    }

    /// Returns whether the chunk would be deleted if the trash were purged.
    pub(crate) fn is_only_in_trash(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let ns = &self.ns;
        let is_doomed = |ino| ns.is_trashed(ino) || ns.is_orphan(ino);
        meta.slots().all(|slot| is_doomed(slot.ino) && !ns.is_saved_chunk(slot.ino, slot.index, chunk))
    }

    /// Returns the layout and the replica size of each chunk of a trashed file that nothing outside the trash uses.
    pub(crate) fn chunks_freed_with(&self, ino: Ino) -> impl Iterator<Item = (Layout, u64)> {
        self.replica_sizes(ino, ChunkIndex(0)).filter_map(|(chunk, bytes)| {
            let meta = self.chunks.get(chunk).filter(|meta| self.is_only_in_trash(chunk, meta))?;
            Some((meta.layout, u64::from(bytes)))
        })
    }
}
