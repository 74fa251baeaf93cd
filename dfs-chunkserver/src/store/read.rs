//! The read path. Every returned block has matched its stored checksum (I12), or is a hole.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile};
use dfs_proto::checksum::{Crc, Digest, block_crcs, crc32c};
use dfs_proto::chunk::Range;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;
use parking_lot::{RwLockReadGuard, RwLockWriteGuard};

use super::Store;
use super::chunk::{Body, Lifecycle, Shared, State};
use super::error::{Damage, Result, StoreError};
use super::file::ChunkFile;
use super::layout::{BLOCK, data_at, index, small};
use super::pool::Buffer;
use super::table::{HOLE, Table, entry_of};

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadMode {
    /// Returns `WouldBlock` instead of waiting for the disk or for a writer. For threads that must not block.
    CachedOnly,
    MayBlock,
}

/// Whole blocks of a chunk.
#[derive(Clone, Debug)]
pub struct ReadBlocks {
    /// The offset of `data` in the chunk, a multiple of the block size.
    pub offset: u32,
    /// Shorter than requested if the chunk's written extent ends first. The rest reads as zeros.
    pub data: Bytes,
    /// The checksum of each block of `data`. `None` for a hole, which reads as zeros.
    pub crcs: Vec<Option<Crc>>,
}

/// A checksum table in the form that members compare.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableCopy {
    /// One entry per block up to the written extent: 0 for a hole, 1 for a lost checksum, otherwise the checksum, which
    /// is at least 2.
    pub entries: Vec<u32>,
    pub digest: Digest,
}

const CACHE_LINE: usize = 64;
/// Reads that fit the pool's largest buffers with [`CACHE_LINE`] bytes of padding, and no smaller ones without it.
const ALIGNED_LENS: RangeInclusive<usize> = (64 << 10) + BLOCK..=1 << 20;

impl<D: Disk> Store<D> {
    /// Reads the blocks that cover `len` bytes from `offset`, up to the written extent.
    ///
    /// # Errors
    /// `Corrupt` names the first bad block. No part of a range with a bad block is returned.
    pub fn read(&self, id: ChunkId, offset: u32, len: u32, mode: ReadMode) -> Result<ReadBlocks> {
        let chunk = match (mode, self.replicas.active(id)) {
            (_, Some(chunk)) => Ok(chunk),
            (ReadMode::MayBlock, None) => self.find(id),
            (ReadMode::CachedOnly, None) if self.contains(id) => Err(StoreError::WouldBlock),
            (ReadMode::CachedOnly, None) => Err(StoreError::NoChunk(id)),
        };
        let result = chunk.and_then(|chunk| self.read_chunk(&chunk, offset, len, mode));
        if let Ok(blocks) = &result {
            self.counters.reads.add(1);
            self.counters.read_bytes.add(blocks.data.len() as u64);
        }
        if mode == ReadMode::MayBlock {
            self.limit_open_files();
        }
        result
    }

    fn read_chunk(
        &self,
        chunk: &Shared<D::File>,
        offset: u32,
        len: u32,
        mode: ReadMode,
    ) -> Result<ReadBlocks> {
        let end = offset.checked_add(len).filter(|end| *end <= self.config.chunk_size.bytes());
        let end = end.ok_or(StoreError::Invalid)?.div_ceil(BLOCK_SIZE);
        let first = offset / BLOCK_SIZE;
        let empty = ReadBlocks { offset: first * BLOCK_SIZE, data: Bytes::new(), crcs: Vec::new() };
        let state = self.with_unaltered_body(chunk, mode)?;
        let Some(body) = &state.body else { return Ok(empty) };
        let end = end.min(body.table.extent());
        if len == 0 || first >= end {
            return Ok(empty);
        }
        let (mut buffer, used) = self.aligned_buffer(index(end - first) * BLOCK);
        let bytes = &mut buffer.as_mut()[used.clone()];
        if !read_unverified(body, first, bytes, mode)? {
            if mode == ReadMode::CachedOnly {
                return Err(StoreError::WouldBlock);
            }
            return Err(self.find_unreadable(chunk.id, body, first, end));
        }
        let crcs = check(body, first, bytes).map_err(|block| self.corrupt(chunk.id, block))?;
        drop(state);
        Ok(ReadBlocks { data: buffer.freeze().slice(used), crcs, ..empty })
    }

    /// Brings a range into the page cache with one large read. Errors are left to the reads that follow.
    pub fn read_ahead(&self, id: ChunkId, range: Range) {
        if let Some(file) = self.unlocked_file(id) {
            let _ = file.read_at(&mut vec![0; index(range.len)], data_at(range.offset / BLOCK_SIZE));
        }
    }

    /// Keeps the kernel from reading ahead of the read of `range` that follows. Errors are left to that read.
    pub fn confine_read(&self, id: ChunkId, range: Range) {
        if let Some(file) = self.unlocked_file(id) {
            let _ = file.start_reading(data_at(range.offset / BLOCK_SIZE), range.len.into());
        }
    }

    /// Returns a replica's file for a read whose bytes are discarded, so that writers need not wait for it.
    fn unlocked_file(&self, id: ChunkId) -> Option<Arc<ChunkFile<D::File>>> {
        let chunk = self.find(id).ok()?;
        self.with_body(&chunk, ReadMode::MayBlock).ok()?.file()
    }

    /// Returns a buffer and the range of `len` bytes in it to read into. A large range starts on a cache line.
    ///
    /// The allocator places large buffers 16 bytes after a page boundary. At that distance from the page cache's
    /// alignment, the kernel's copy is almost five times slower on AMD Zen 3.
    pub(super) fn aligned_buffer(&self, len: usize) -> (Buffer, std::ops::Range<usize>) {
        let padding = if ALIGNED_LENS.contains(&len) { CACHE_LINE } else { 0 };
        let mut buffer = self.pool.take(len + padding);
        let start = buffer.as_mut().as_ptr().align_offset(CACHE_LINE).min(padding);
        (buffer, start..start + len)
    }

    /// Returns a bitmap of the blocks that hold data, lowest bit first, up to the last such block.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable.
    pub fn data_map(&self, id: ChunkId) -> Result<Vec<u8>> {
        let chunk = self.find(id)?;
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        let Some(body) = &state.body else { return Ok(Vec::new()) };
        let mut bits = vec![0; index(body.table.extent().div_ceil(8))];
        for block in (0..body.table.extent()).filter(|block| body.table.get(*block) != HOLE) {
            bits[index(block / 8)] |= 1 << (block % 8);
        }
        drop(state);
        self.limit_open_files();
        Ok(bits)
    }

    /// Returns the chunk's state with its file open, unless the chunk has no file yet.
    pub(super) fn with_body<'a>(
        &self,
        chunk: &'a Shared<D::File>,
        mode: ReadMode,
    ) -> Result<RwLockReadGuard<'a, State<D::File>>> {
        let state = match mode {
            ReadMode::MayBlock => chunk.read(),
            ReadMode::CachedOnly => chunk.state.try_read().ok_or(StoreError::WouldBlock)?,
        };
        state.usable()?;
        if state.body.is_some() || state.lifecycle == Lifecycle::Uncreated {
            if !chunk.used.load(Ordering::Relaxed) {
                chunk.used.store(true, Ordering::Relaxed);
            }
            return Ok(state);
        }
        if mode == ReadMode::CachedOnly {
            return Err(StoreError::WouldBlock);
        }
        drop(state);
        self.lock_open(chunk).map(RwLockWriteGuard::downgrade)
    }

    fn corrupt(&self, chunk: ChunkId, block: u32) -> StoreError {
        self.counters.corrupt_blocks.add(1);
        log::error!(
            chunk:%, block;
            "a block does not match its checksum; it will be repaired from another replica"
        );
        StoreError::Corrupt { chunk, block, damage: Damage::Checksum }
    }

    /// Rereads the blocks of a failed read one by one, because the error must name the unreadable block.
    fn find_unreadable(&self, chunk: ChunkId, body: &Body<D::File>, first: u32, end: u32) -> StoreError {
        let mut bytes = [0; BLOCK];
        let block = (first..end).find(|block| !read_blocking(body, *block, &mut bytes)).unwrap_or(first);
        self.counters.corrupt_blocks.add(1);
        log::error!(chunk:%, block; "a block is unreadable; it will be repaired from another replica");
        StoreError::Corrupt { chunk, block, damage: Damage::Unreadable }
    }

    /// Returns the offset at which the last block with data ends.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable.
    pub fn extent(&self, id: ChunkId) -> Result<u32> {
        let chunk = self.find(id)?;
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        Ok(state.body.as_ref().map_or(0, |body| body.table.extent() * BLOCK_SIZE))
    }

    /// Returns the table entries of the blocks in a range.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable.
    pub fn entries(&self, id: ChunkId, range: Range) -> Result<Vec<u32>> {
        let blocks = range.offset / BLOCK_SIZE..range.end() / BLOCK_SIZE;
        if blocks.end > self.config.chunk_size.blocks() {
            return Err(StoreError::Invalid);
        }
        let chunk = self.find(id)?;
        let state = self.with_unaltered_body(&chunk, ReadMode::MayBlock)?;
        let entry = |block| state.body.as_ref().map_or(HOLE, |body| body.table.get(block));
        Ok(blocks.map(entry).collect())
    }

    /// Returns the stored table and its digest.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable.
    pub fn table(&self, id: ChunkId) -> Result<TableCopy> {
        let chunk = self.find(id)?;
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        let none = Table::default();
        let table = state.body.as_ref().map_or(&none, |body| &body.table);
        Ok(TableCopy { entries: table.used().to_vec(), digest: table.digest() })
    }
}

/// Fills `buf` with the blocks from `first` on, unverified. Returns false if the device failed.
///
/// Holes read as zeros, regardless of the file's contents. Bytes beyond the end of the file also read as zeros, so lost
/// data fails its checksum.
pub(super) fn read_unverified<F: DiskFile>(
    body: &Body<F>,
    first: u32,
    buf: &mut [u8],
    mode: ReadMode,
) -> Result<bool> {
    let blocks = first..first + small(buf.len() / BLOCK);
    if blocks.clone().any(|block| body.table.get(block) != HOLE) {
        let n = match mode {
            ReadMode::MayBlock => body.file.read_at(buf, data_at(first)),
            ReadMode::CachedOnly => match body.file.read_cached_at(buf, data_at(first)) {
                Ok(Some(n)) => Ok(n),
                Ok(None) => return Err(StoreError::WouldBlock),
                Err(err) => Err(err),
            },
        };
        let Ok(n) = n else { return Ok(false) };
        buf[n..].fill(0);
    }
    for (block, bytes) in blocks.zip(buf.as_chunks_mut::<BLOCK>().0) {
        if body.table.get(block) == HOLE {
            bytes.fill(0);
        }
    }
    Ok(true)
}

/// Like [`read_unverified`], for a thread that may wait for the disk.
pub(super) fn read_blocking<F: DiskFile>(body: &Body<F>, first: u32, buf: &mut [u8]) -> bool {
    read_unverified(body, first, buf, ReadMode::MayBlock).unwrap_or(false)
}

/// Verifies blocks and returns their checksums. The error is the first block that does not match.
fn check<F>(body: &Body<F>, first: u32, bytes: &[u8]) -> Result<Vec<Option<Crc>>, u32> {
    let mut crcs = Vec::with_capacity(bytes.len() / BLOCK);
    for (block, crc) in (first..).zip(block_crcs(bytes)) {
        crcs.push(compare(body.table.get(block), || crc).map_err(|Mismatch| block)?);
    }
    Ok(crcs)
}

/// A block's data does not match its table entry.
#[derive(Debug)]
pub(super) struct Mismatch;

/// Verifies a block against its entry. Returns the checksum computed from the data, or `None` for a hole.
pub(super) fn matches(entry: u32, bytes: &[u8]) -> Result<Option<Crc>, Mismatch> {
    compare(entry, || crc32c(bytes))
}

fn compare(entry: u32, crc: impl FnOnce() -> Crc) -> Result<Option<Crc>, Mismatch> {
    if entry == HOLE {
        return Ok(None);
    }
    let crc = crc();
    if entry_of(crc) == entry { Ok(Some(crc)) } else { Err(Mismatch) }
}
