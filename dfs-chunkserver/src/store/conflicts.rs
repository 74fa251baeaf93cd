//! Saves and replaces the blocks in which a replica differs from its peers.
//!
//! Saved blocks are in one file for each conflict, until an operator releases it. The file has a head, an index and the blocks'
//! data in the order of the index. `docs/design/on-disk-chunkserver.md` gives the layout.

use std::io;

use dfs_disk::{Disk, DiskFile, Open, replace_file};
use dfs_proto::checksum::{Digest, crc32c};
use dfs_proto::chunk::Range;
use dfs_proto::contents::{BlockData, BlockHash, BlockSet};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::units::BLOCK_SIZE;
use zerocopy::byteorder::little_endian::{U32, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::error::{Damage, Result, StoreError};
use super::layout::{BLOCK, CONFLICTS, index, small};
use super::{Store, Write};

const MAGIC: [u8; 8] = *b"DFSCONF1";

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Head {
    magic: [u8; 8],
    blocks: U32,
    index_crc: U32,
}

#[derive(FromBytes, IntoBytes, Immutable, Clone)]
#[repr(C)]
struct IndexEntry {
    block: U32,
    hash: U128,
}

fn saved_path(id: ChunkId, version: ChunkVersion) -> String {
    format!("{CONFLICTS}/{id}-{}.blocks", version.0)
}

fn file_error(id: ChunkId, what: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |source| match source.kind() {
        io::ErrorKind::NotFound => StoreError::NoChunk(id),
        _ => StoreError::Io { what, source },
    }
}

/// Returns a block's contents, if they match its hash.
fn checked(chunk: ChunkId, block: u32, (hash, data): (BlockHash, Vec<u8>)) -> Result<BlockData> {
    match hash {
        BlockHash::HOLE => Ok(BlockData { block, data: Vec::new() }),
        _ if BlockHash::of(&data) == hash => Ok(BlockData { block, data }),
        _ => Err(StoreError::Corrupt { chunk, block, damage: Damage::Checksum }),
    }
}

impl<D: Disk> Store<D> {
    fn hashed_block(&self, id: ChunkId, block: u32) -> Result<(BlockHash, Vec<u8>)> {
        let mut found = (BlockHash::HOLE, vec![0; BLOCK]);
        self.visit_blocks(id, block..block.saturating_add(1), false, |hash, bytes| {
            found.0 = hash;
            if hash.is_data() {
                found.1.copy_from_slice(bytes);
            }
        })?;
        Ok(found)
    }

    /// Durably copies blocks of a replica to the file of this version. It may use the disk's reserve.
    ///
    /// # Errors
    /// If the replica is missing, or the file cannot be written. Corrupt blocks are marked as such.
    pub fn save_blocks(&self, id: ChunkId, version: ChunkVersion, blocks: &BlockSet) -> Result<()> {
        let (mut entries, mut data) = (Vec::new(), Vec::new());
        for block in blocks.iter() {
            let (hash, bytes) = self.hashed_block(id, block)?;
            entries.push(IndexEntry { block: block.into(), hash: hash.0.into() });
            data.extend(bytes);
        }
        let head = Head {
            magic: MAGIC,
            blocks: small(entries.len()).into(),
            index_crc: crc32c(entries.as_bytes()).0.into(),
        };
        let path = saved_path(id, version);
        self.disk
            .create_dir_all(CONFLICTS)
            .and_then(|()| self.disk.sync_dir(""))
            .and_then(|()| {
                replace_file(&self.disk, &path, &[head.as_bytes(), entries.as_bytes(), &data].concat())
            })
            .inspect_err(|_| _ = self.disk.remove(&format!("{path}.tmp")))
            .map_err(StoreError::full_or_io("cannot save the blocks of a conflict"))?;
        log::warn!(chunk:% = id, blocks = entries.len(), file = path; "saved blocks that differ among the replicas");
        Ok(())
    }

    /// Reads blocks from the file of version `saved`, or else from the replica.
    ///
    /// # Errors
    /// `NoChunk` if there is no such file or replica. `Corrupt` if a block is corrupt or was not saved.
    pub fn read_contents(
        &self,
        id: ChunkId,
        saved: Option<ChunkVersion>,
        blocks: &[u32],
    ) -> Result<Vec<BlockData>> {
        let Some(version) = saved else {
            return blocks.iter().map(|block| checked(id, *block, self.hashed_block(id, *block)?)).collect();
        };
        let failed = file_error(id, "cannot read the saved blocks of a conflict");
        let file = self.disk.open(&saved_path(id, version), Open::Existing).map_err(&failed)?;
        let entries = self.read_saved_index(&file).map_err(&failed)?;
        let data_at = size_of::<Head>() + entries.as_bytes().len();
        let read = |&block: &u32| {
            let (mut hash, mut data) = (BlockHash::UNKNOWN, vec![0; BLOCK]);
            if let Ok(at) = entries.binary_search_by_key(&block, |entry| entry.block.get()) {
                file.read_at(&mut data, (data_at + at * BLOCK) as u64).map_err(&failed)?;
                hash = BlockHash(entries[at].hash.get());
            }
            checked(id, block, (hash, data))
        };
        blocks.iter().map(read).collect()
    }

    /// Returns the index of a file of saved blocks, which is empty if it is corrupt.
    fn read_saved_index(&self, file: &D::File) -> io::Result<Vec<IndexEntry>> {
        let mut head = Head::new_zeroed();
        file.read_at(head.as_mut_bytes(), 0)?;
        let mut entries =
            vec![IndexEntry::new_zeroed(); index(head.blocks.get().min(self.config.chunk_size.blocks()))];
        file.read_at(entries.as_mut_bytes(), size_of::<Head>() as u64)?;
        let is_valid = head.magic == MAGIC && crc32c(entries.as_bytes()).0 == head.index_crc.get();
        Ok(if is_valid { entries } else { Vec::new() })
    }

    /// Overwrites the blocks that have other contents, and syncs. Returns the replica's new digest.
    ///
    /// # Errors
    /// As for a write. Some of the blocks may have been replaced.
    pub fn replace_blocks(&self, id: ChunkId, blocks: &[BlockData]) -> Result<Digest> {
        for BlockData { block, data } in blocks {
            let offset = block.checked_mul(BLOCK_SIZE).ok_or(StoreError::Invalid)?;
            let ranges = &[Range { offset, len: BLOCK_SIZE }];
            let (own, _) = self.hashed_block(id, *block)?;
            if data.is_empty() && own != BlockHash::HOLE {
                self.punch(id, ranges)?;
            } else if !data.is_empty() && own != BlockHash::of(data) {
                self.write(id, &Write { ranges, data, crcs: &[crc32c(data).0] })?;
            }
        }
        self.sync(id, self.header(id)?.seq_synced)?;
        Ok(self.table(id)?.digest)
    }

    /// Deletes the file of saved blocks.
    ///
    /// # Errors
    /// `NoChunk` if there is none.
    pub fn release_blocks(&self, id: ChunkId, version: ChunkVersion) -> Result<()> {
        let removed = self.disk.remove(&saved_path(id, version)).and_then(|()| self.disk.sync_dir(CONFLICTS));
        removed.map_err(file_error(id, "cannot delete the saved blocks of a conflict"))
    }
}
