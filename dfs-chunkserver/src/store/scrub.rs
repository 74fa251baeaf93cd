//! Scrubs a replica as it is on the device, bypassing the page cache. The header slots and the table are compared with
//! their copies in memory, and the blocks with their checksums.
//!
//! A part that is corrupt on disk but intact in memory is saved as evidence and then rewritten. Blocks that are corrupt
//! in both are reported, for repair from another member.
//!
//! Upholds I13: a rewritten block was verified immediately before. The table and the header were verified when they
//! were read, and have been in memory since.

use std::io;
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::{Body, Lifecycle, Shared, State};
use super::error::{Result, StoreError};
use super::evidence::{BadPart, Evidence};
use super::file::ChunkFile;
use super::header::{self, SlotContent};
use super::layout::{BLOCK, SECTOR, SECTOR_ENTRIES, SLOTS, TABLE_AT, chunk_path, data_at, index, pack_path};
use super::packed::Cause;
use super::read::{ReadMode, matches, read_blocking};
use super::repair::evidence_of;
use super::table::{HOLE, UNKNOWN};
use super::write::write_sectors;

/// The number of blocks (1 MiB) that one step verifies while it blocks the chunk's writers.
const STEP: u32 = 256;

/// The result of one scrub step.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Scrubbed {
    /// Bytes read from the disk.
    pub bytes: u64,
    /// Slots, sectors and blocks rewritten from memory.
    pub rewritten: u32,
    /// The blocks that mismatch or are unreadable.
    pub bad: Vec<u32>,
    /// The first block of the next step, or `None` after the last block.
    pub next: Option<u32>,
}

/// The corrupt header slots and table sectors of a file.
#[derive(Default)]
struct BadHead {
    slots: Vec<(usize, Vec<u8>)>,
    sectors: Vec<(usize, Vec<u8>)>,
}

impl BadHead {
    fn count(&self) -> usize {
        self.slots.len() + self.sectors.len()
    }
}

impl<D: Disk> Store<D> {
    /// Compares the header slots and the table on disk with their copies in memory, and rewrites those that differ.
    ///
    /// # Errors
    /// `NoChunk` if the file is gone. `Io` if it is entirely unreadable, or the replica has failed permanently.
    pub fn scrub_head(&self, id: ChunkId) -> Result<Scrubbed> {
        let chunk = self.find(id)?;
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        let Some(body) = &state.body else { return Ok(Scrubbed::default()) };
        let bytes = (SLOTS.len() + body.table.sectors()) * SECTOR;
        let bad = self.bad_head(&state, body)?;
        drop(state);
        self.limit_open_files();
        let mut scrubbed = Scrubbed { bytes: bytes as u64, next: Some(0), ..Scrubbed::default() };
        if bad.count() > 0 {
            scrubbed.rewritten = self.rewrite_head(&chunk)?;
        }
        Ok(scrubbed)
    }

    fn bad_head(&self, state: &State<D::File>, body: &Body<D::File>) -> Result<BadHead> {
        let id = state.header.chunk;
        let mut bad = BadHead::default();
        if let Some(location) = state.location() {
            let pack = self.open_past_cache(id, &pack_path(location.pack))?;
            for (slot, copy) in [(0, 0), (1, 1)] {
                bad.slots
                    .extend(self.packs.read_copy(&pack, id, location, copy).err().map(|bytes| (slot, bytes)));
            }
            return Ok(bad);
        }
        let file = self.open_past_cache(id, &chunk_path(id))?;
        for (slot, at) in SLOTS.into_iter().enumerate() {
            let bytes = read_or_none(&file, at, SECTOR);
            let decoded = bytes.as_deref().and_then(|bytes| bytes.try_into().ok());
            let decoded = decoded.map(|bytes| header::decode(bytes, self.label.cluster, id));
            let is_current = match decoded {
                Some(SlotContent::Valid { slot_gen, .. }) => !state.slots.is_lost(slot, slot_gen),
                _ => false,
            };
            if !is_current {
                bad.slots.push((slot, bytes.unwrap_or_default()));
            }
        }
        let table = read_or_none(&file, TABLE_AT, body.table.sectors() * SECTOR).unwrap_or_default();
        for number in 0..body.table.sectors() {
            let entries = number * SECTOR_ENTRIES..(number + 1) * SECTOR_ENTRIES;
            let lost = entries.clone().any(|block| body.table.get(super::layout::small(block)) == UNKNOWN);
            // Block repair restores the lost entries one by one.
            if lost {
                continue;
            }
            let mut expected = Vec::with_capacity(SECTOR);
            body.table.encode_sector(number, id, &mut expected);
            // If the table could not be read as a whole, its sectors are read separately.
            let found = table.get(number * SECTOR..(number + 1) * SECTOR).map(<[u8]>::to_vec);
            let found = found.or_else(|| read_or_none(&file, TABLE_AT + (number * SECTOR) as u64, SECTOR));
            if found.as_deref() != Some(&expected) {
                bad.sectors.push((number, found.unwrap_or_default()));
            }
        }
        Ok(bad)
    }

    /// Repeats the comparison with writers locked out, and rewrites the corrupt parts.
    fn rewrite_head(&self, chunk: &Shared<D::File>) -> Result<u32> {
        let mut state = self.lock_open(chunk)?;
        let Some(body) = &state.body else { return Ok(0) };
        let bad = self.bad_head(&state, body)?;
        let mut evidence: Vec<Evidence> = Vec::with_capacity(bad.count());
        for (slot, bytes) in &bad.slots {
            evidence.push(evidence_of(&state, BadPart::HeaderSlot, SLOTS[*slot], 0, bytes.clone()));
        }
        for (number, bytes) in &bad.sectors {
            let at = TABLE_AT + (number * SECTOR) as u64;
            evidence.push(evidence_of(&state, BadPart::TableSector, at, 0, bytes.clone()));
        }
        self.save_evidence(&mut evidence)?;
        self.counters.damaged_sectors.add(bad.sectors.len() as u64);
        let numbers: Vec<usize> = bad.sectors.iter().map(|(number, _)| *number).collect();
        if let Err(err) = write_sectors(&*body.file, chunk.id, &body.table, &numbers) {
            return Err(self.fail(&mut state, "cannot rewrite a chunk's checksums", err));
        }
        state.writes += 1;
        let seq = state.header.seq_synced;
        log::error!(
            chunk:% = chunk.id, slots = bad.slots.len(), sectors = bad.sectors.len();
            "rewrote corrupt header slots and checksum table sectors"
        );
        let slots = if state.packed.is_some() { 1 } else { SLOTS.len() };
        drop(state);
        // Each slot gets its own sync: until the first is durable, the other may be the only valid header.
        for _ in &SLOTS[..if bad.slots.is_empty() { 0 } else { slots }] {
            self.header_to_file(&mut chunk.write())?;
            self.sync(chunk.id, seq)?;
        }
        self.sync(chunk.id, seq)?;
        Ok(super::layout::small(bad.count()))
    }

    /// Verifies the next blocks from `first` on against their checksums.
    ///
    /// # Errors
    /// `NoChunk` if the file is gone. `Io` if its table is unreadable, or the replica has failed permanently.
    pub fn scrub_blocks(&self, id: ChunkId, first: u32) -> Result<Scrubbed> {
        let chunk = self.find(id)?;
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        let mut scrubbed = Scrubbed::default();
        let Some(body) = state.body.as_ref().filter(|body| first < body.table.extent()) else {
            return Ok(scrubbed);
        };
        let end = first.saturating_add(STEP).min(body.table.extent());
        let file = self.data_past_cache(id, body)?;
        let mut buffer = self.pool.take(index(end - first) * BLOCK);
        let whole = read_full(&file, data_at(first), buffer.as_mut());
        let mut intact_in_cache = Vec::new();
        for (block, bytes) in (first..end).zip(buffer.as_mut().as_chunks_mut::<BLOCK>().0) {
            let entry = body.table.get(block);
            if entry == HOLE {
                continue;
            }
            scrubbed.bytes += u64::from(BLOCK_SIZE);
            let read = whole || read_full(&file, data_at(block), bytes);
            if read && matches(entry, bytes).is_ok() {
                continue;
            }
            if cached_if_intact(body, block).is_some() {
                intact_in_cache.push((block, if read { bytes.to_vec() } else { Vec::new() }));
            } else {
                self.counters.corrupt_blocks.add(1);
                scrubbed.bad.push(block);
            }
        }
        scrubbed.next = (end < body.table.extent()).then_some(end);
        drop(state);
        scrubbed.rewritten = self.rewrite_blocks(&chunk, intact_in_cache)?;
        self.limit_open_files();
        Ok(scrubbed)
    }

    /// Rewrites blocks that are corrupt on disk from the page cache, before it evicts their intact copies.
    fn rewrite_blocks(&self, chunk: &Shared<D::File>, blocks: Vec<(u32, Vec<u8>)>) -> Result<u32> {
        let mut rewritten = 0;
        let mut seq = None;
        for (block, on_disk) in blocks {
            let mut state = chunk.write();
            state.usable()?;
            let Some(body) = state.body.as_ref().filter(|_| state.lifecycle == Lifecycle::Present) else {
                break;
            };
            // Skips the block if its cached copy is no longer intact.
            let Some(good) = cached_if_intact(body, block) else { continue };
            let entry = body.table.get(block);
            let saved = evidence_of(&state, BadPart::Block, data_at(block), entry, on_disk);
            self.save_evidence(&mut [saved])?;
            let written = body.file.write_at(&[io::IoSlice::new(&good)], data_at(block));
            if let Err(err) = written {
                return Err(self.fail(&mut state, "cannot rewrite a block", err));
            }
            state.writes += 1;
            self.commit(&mut state, Cause::Repair)?;
            rewritten += 1;
            seq = Some(state.header.seq_synced);
            log::error!(
                chunk:% = chunk.id, block;
                "rewrote a corrupt block from its intact copy in the page cache"
            );
        }
        if let Some(seq) = seq {
            self.sync(chunk.id, seq)?;
        }
        Ok(rewritten)
    }

    /// Scrubs a replica once if a killed process may have hidden a failed sync of it. The kernel treats the pages of such a sync as
    /// clean, so no later sync would write them.
    pub(super) fn rewrite_if_only_cached(&self, id: ChunkId) -> Result<()> {
        if std::mem::take(&mut self.find(id)?.write().may_be_only_cached) {
            let mut next = self.scrub_head(id)?.next;
            while let Some(first) = next {
                next = self.scrub_blocks(id, first)?.next;
            }
        }
        Ok(())
    }

    /// Opens a replica's data for reads that bypass the page cache.
    pub(super) fn data_past_cache(&self, id: ChunkId, body: &Body<D::File>) -> Result<ChunkFile<D::File>> {
        Ok(match body.file.view().map(|view| view.lock().data) {
            Some(data) => {
                ChunkFile::packed(Some(Arc::new(self.open_past_cache(id, &pack_path(data.pack))?)), data)
            }
            None => ChunkFile::Own(self.open_past_cache(id, &chunk_path(id))?),
        })
    }

    fn open_past_cache(&self, id: ChunkId, path: &str) -> Result<D::File> {
        self.disk.open_past_cache(path).map_err(|err| match err.kind() {
            io::ErrorKind::NotFound => StoreError::NoChunk(id),
            _ => StoreError::Io { what: "cannot open a chunk", source: err },
        })
    }
}

/// Reads a block through the page cache, and returns it if it matches its checksum.
fn cached_if_intact<F: DiskFile>(body: &Body<F>, block: u32) -> Option<Vec<u8>> {
    let mut bytes = vec![0; BLOCK];
    let read = read_blocking(body, block, &mut bytes);
    (read && matches(body.table.get(block), &bytes).is_ok()).then_some(bytes)
}

/// Fills `buf`, with zeros beyond the end of the file. Returns false if the device failed.
pub(super) fn read_full<F: DiskFile>(file: &F, at: u64, buf: &mut [u8]) -> bool {
    let Ok(n) = file.read_at(buf, at) else { return false };
    buf[n..].fill(0);
    true
}

fn read_or_none<F: DiskFile>(file: &F, at: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    read_full(file, at, &mut bytes).then_some(bytes)
}
