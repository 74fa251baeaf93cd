//! Block repair: reads repair data for another member, and replaces corrupt blocks with another member's.
//!
//! Only corrupt blocks are replaced, and only after their bytes are saved as evidence. A repaired block has the other
//! member's checksum, with that member's bytes or with the local bytes if they match it (I13).

use std::io::IoSlice;

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile};
use dfs_proto::checksum::{LOST, crc32c};
use dfs_proto::chunk::has_bytes;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::{Body, Holes, State};
use super::error::{Result, StoreError};
use super::evidence::{BadPart, Evidence};
use super::layout::{BLOCK, data_at, index, small};
use super::packed::Cause;
use super::read::{ReadMode, matches, read_blocking};
use super::table::{HOLE, UNKNOWN, entry_of, sector_of};
use super::write::write_sectors;

const _: () = assert!(LOST == UNKNOWN);

/// A replica's checksums and data for a range of blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RepairData {
    /// The table entry of each block, or 1 for a corrupt block.
    pub entries: Vec<u32>,
    /// The data of the blocks that are neither corrupt nor holes, in order.
    pub data: Bytes,
}

/// The result of a block repair.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RepairOutcome {
    pub repaired: u32,
    /// Corrupt blocks for which the other member supplied no intact copy.
    pub bad: Vec<u32>,
    /// Corrupt blocks for which the other member's checksum differs from the local one.
    pub differ: Vec<u32>,
}

/// One block to be replaced.
struct Patch<'a> {
    block: u32,
    entry: u32,
    /// `None` for a hole, or if the local data is intact and only its checksum needs replacing.
    bytes: Option<&'a [u8]>,
}

impl<D: Disk> Store<D> {
    /// Reads and verifies `blocks` blocks from `first` on, for another member's repair.
    ///
    /// # Errors
    /// If the replica is missing or its table is unreadable. Corrupt blocks are not an error.
    pub fn repair_data(&self, id: ChunkId, first: u32, blocks: u32) -> Result<RepairData> {
        let end = first.checked_add(blocks).filter(|end| *end <= self.config.chunk_size.blocks());
        let end = end.ok_or(StoreError::Invalid)?;
        let chunk = self.find(id)?;
        let state = self.with_unaltered_body(&chunk, ReadMode::MayBlock)?;
        let mut entries = vec![HOLE; index(blocks)];
        let mut data = Bytes::new();
        if let Some(body) = &state.body {
            let end = end.min(body.table.extent()).max(first);
            let (mut buffer, used) = self.aligned_buffer(index(end - first) * BLOCK);
            let all = &mut buffer.as_mut()[used.clone()];
            let whole = read_blocking(body, first, all);
            let mut kept = 0;
            for ((block, at), entry) in (first..end).zip((0..).step_by(BLOCK)).zip(&mut entries) {
                let (own, bytes) = (body.table.get(block), &mut all[at..at + BLOCK]);
                let read = whole || read_blocking(body, block, bytes);
                *entry = if read && matches(own, bytes).is_ok() { own } else { UNKNOWN };
                if has_bytes(*entry) {
                    // Blocks move only after a hole or a corrupt block, so an intact range is sent without a copy.
                    if kept != at {
                        all.copy_within(at..at + BLOCK, kept);
                    }
                    kept += BLOCK;
                }
            }
            data = buffer.freeze().slice(used.start..used.start + kept);
        }
        drop(state);
        self.limit_open_files();
        Ok(RepairData { entries, data })
    }

    /// Replaces the corrupt blocks from `first` on with another member's, and syncs. A block whose local checksum is
    /// known and differs from the other member's is replaced only if `insist` is set.
    ///
    /// # Errors
    /// - `BadChecksum` if the supplied data does not match its checksums. Nothing has changed.
    /// - `NoSpace` or `EvidenceNotSaved` if the evidence cannot be saved. Nothing has changed.
    /// - `Io` if the replica has failed permanently.
    pub fn repair_blocks(
        &self,
        id: ChunkId,
        first: u32,
        supplied: &RepairData,
        insist: bool,
    ) -> Result<RepairOutcome> {
        let blocks = small(supplied.entries.len());
        if first.checked_add(blocks).is_none_or(|end| end > self.config.chunk_size.blocks()) {
            return Err(StoreError::Invalid);
        }
        let good = good_blocks(id, first, supplied)?;
        let chunk = self.find(id)?;
        let mut state = self.lock_open(&chunk)?;
        let mut outcome = RepairOutcome::default();
        let Some(body) = &state.body else { return Ok(outcome) };
        let mut patches: Vec<Patch<'_>> = Vec::new();
        let mut evidence = Vec::new();
        for ((block, entry), bytes) in (first..).zip(&supplied.entries).zip(good) {
            let Some(found) = damaged(body, block) else { continue };
            let own = body.table.get(block);
            if *entry == UNKNOWN {
                outcome.bad.push(block);
            } else if own != UNKNOWN && own != *entry && !insist {
                outcome.differ.push(block);
            } else {
                if own != UNKNOWN && own != *entry {
                    log::error!(
                        chunk:% = id, block;
                        "replacing a block with one from a replica that has a different checksum"
                    );
                }
                let local_is_intact = has_bytes(*entry) && matches(*entry, &found).is_ok();
                if !local_is_intact {
                    evidence.push(evidence_of(&state, BadPart::Block, data_at(block), own, found));
                }
                patches.push(Patch { block, entry: *entry, bytes: bytes.filter(|_| !local_is_intact) });
            }
        }
        self.save_evidence(&mut evidence)?;
        self.apply_patches(&mut state, &patches)?;
        outcome.repaired = small(patches.len());
        let seq = state.header.seq_synced;
        drop(state);
        if outcome.repaired > 0 {
            let saved = evidence.first().zip(evidence.last());
            let saved = saved.map(|(first, last)| format!(", evidence {} to {}", first.number, last.number));
            log::warn!(
                chunk:% = id, blocks = outcome.repaired, block = patches.first().map_or(first, |patch| patch.block);
                "repaired corrupt blocks from another replica{}", saved.unwrap_or_default()
            );
            self.sync(id, seq)?;
        }
        self.limit_open_files();
        Ok(outcome)
    }

    fn apply_patches(&self, state: &mut State<D::File>, patches: &[Patch<'_>]) -> Result<()> {
        if patches.is_empty() {
            return Ok(());
        }
        let id = state.header.chunk;
        state.writes += 1;
        let Some(body) = &mut state.body else { return Ok(()) };
        let had = body.table.sectors();
        let mut changed: Vec<usize> = Vec::new();
        for Patch { block, entry, bytes } in patches {
            if let Some(bytes) = bytes
                && let Err(err) = body.file.write_at(&[IoSlice::new(bytes)], data_at(*block))
            {
                return Err(self.fail(state, "cannot repair a block", err));
            }
            body.table.set(*block, *entry);
            changed.push(sector_of(*block));
        }
        changed.extend(had..body.table.sectors());
        changed.sort_unstable();
        changed.dedup();
        if let Err(err) = write_sectors(&*body.file, id, &body.table, &changed) {
            return Err(self.fail(state, "cannot write a chunk's checksums", err));
        }
        let end = patches.iter().map(|patch| patch.block + 1).max().unwrap_or(0);
        state.blocks = state.blocks.max(end);
        if patches.iter().any(|patch| patch.entry == HOLE) {
            state.holes = Holes::Dirty;
        }
        self.commit(state, Cause::Repair)
    }
}

/// Returns a block's bytes if they do not match their checksum, or an empty vector if they are unreadable.
fn damaged<F: DiskFile>(body: &Body<F>, block: u32) -> Option<Vec<u8>> {
    let entry = body.table.get(block);
    if entry == HOLE {
        return None;
    }
    let mut bytes = vec![0; BLOCK];
    if !read_blocking(body, block, &mut bytes) {
        return Some(Vec::new());
    }
    matches(entry, &bytes).is_err().then_some(bytes)
}

pub(super) fn evidence_of<F>(
    state: &State<F>,
    part: BadPart,
    at: u64,
    stored: u32,
    bytes: Vec<u8>,
) -> Evidence {
    let header = &state.header;
    let (chunk, version, config) = (header.chunk, header.version, header.config);
    Evidence { number: 0, chunk, version, config, part, at, stored, bytes }
}

/// Verifies the supplied data and returns the bytes of each block. `None` stands for a hole, or for a block that is
/// corrupt on the other member too.
fn good_blocks(id: ChunkId, first: u32, supplied: &RepairData) -> Result<Vec<Option<&[u8]>>> {
    let mut data = supplied.data.as_chunks::<BLOCK>().0.iter().map(|block| &block[..]);
    let mut good = Vec::with_capacity(supplied.entries.len());
    for (block, entry) in (first..).zip(&supplied.entries) {
        let bytes = if has_bytes(*entry) { Some(data.next().ok_or(StoreError::Invalid)?) } else { None };
        if bytes.is_some_and(|bytes| entry_of(crc32c(bytes)) != *entry) {
            return Err(StoreError::BadChecksum { chunk: id, offset: block.saturating_mul(BLOCK_SIZE) });
        }
        good.push(bytes);
    }
    if data.next().is_some() { Err(StoreError::Invalid) } else { Ok(good) }
}
