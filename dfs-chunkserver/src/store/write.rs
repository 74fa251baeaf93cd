//! The write path. Data is written before its checksums, and both are in the page cache when a write returns.
//!
//! A stored checksum is either the client's, or is computed from data that was verified immediately before: the
//! client's data against the client's checksum, and the old data of a merged block against the stored one (I13, rule
//! B2). A block is always written whole, so a torn write leaves each sector old or new (rule B1).

use std::io::{self, IoSlice};
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile, Open, Traits};
use dfs_proto::checksum::{Crc, crc32c};
use dfs_proto::chunk::Range;
use dfs_proto::ids::ChunkId;
use dfs_proto::planted;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::{Body, Holes, Lifecycle, Packed, Shared, State, Stream};
use super::error::{Damage, Result, StoreError};
use super::file::ChunkFile;
use super::header::{self, Slots};
use super::layout::{BLOCK, DATA_AT, SECTOR, SLOTS, TABLE_AT, chunk_path, data_at};
use super::pack::Data;
use super::packed::Cause;
use super::pieces::{Piece, Write};
use super::read::{ReadMode, matches, read_blocking};
use super::space::reserve_of;
use super::table::{HOLE, Table, entry_of, sector_of};

/// The largest preallocation step for a sequential writer: an eighth of a 64 MiB chunk.
const STEP_MAX: u32 = 8 << 20;
/// Writeback of a stream starts after this many bytes. That is enough for one long extent, and small enough that a
/// later sync finds most of the chunk on disk.
const WRITEBACK: u32 = 8 << 20;
/// Shorter writes belong to a stream only if they arrive in order.
const REORDERED_LEN_MIN: u32 = 512 << 10;
/// Several connections and the disk's threads reorder a stream. Writes that are farther apart count as random.
const REORDERED_DISTANCE_MAX: u32 = 16 << 20;
/// The buffers of one vectored write.
type Bufs<'a> = Vec<IoSlice<'a>>;

/// A partially written block: its old data with the new data applied.
struct Merged {
    block: u32,
    bytes: Box<[u8; BLOCK]>,
}

impl<D: Disk> Store<D> {
    /// Applies a write. Durable only after [`Store::sync`].
    ///
    /// # Errors
    /// `BadChecksum`, `Invalid`, `Corrupt` and `NoSpace` change nothing. `Io` means that the replica has failed.
    pub fn write(&self, id: ChunkId, write: &Write<'_>) -> Result<()> {
        let pieces = write.pieces(id, self.config.chunk_size.bytes())?;
        let chunk = self.find(id)?;
        {
            let mut state = self.lock_open(&chunk)?;
            let end = write.ranges.iter().map(|range| range.end()).max().unwrap_or(0);
            self.unpack_for(&mut state, end)?;
            // Updated first, because a new file's header is written together with its first data.
            let extent = state.header.extent;
            state.header.extent = extent.max(end);
            if let Err(error) = self.apply(&chunk, &mut state, &pieces) {
                state.header.extent = extent;
                return Err(error);
            }
            self.follow_stream(&mut state, write.ranges);
        }
        self.counters.writes.add(1);
        self.counters.written_bytes.add(write.data.len() as u64);
        self.limit_open_files();
        self.limit_unsealed();
        Ok(())
    }

    fn apply(&self, chunk: &Shared<D::File>, state: &mut State<D::File>, pieces: &[Piece<'_>]) -> Result<()> {
        let old = state.body.as_ref();
        let merged = self.merge(chunk.id, old, pieces)?;
        let (new, overwritten) = count(old.map(|body| &body.table), pieces);
        let new_bytes = u64::from(new) * u64::from(BLOCK_SIZE);
        self.space_budget.take(&self.disk, new_bytes).inspect_err(|_| self.counters.no_space.add(1))?;
        if let Some(body) = old.filter(|_| overwritten > 0 && state.packed.is_none()) {
            self.check_space_to_overwrite(body, overwritten)?;
        }
        self.before_data_change(state)?;
        let is_new = state.lifecycle == Lifecycle::Uncreated;
        if is_new {
            self.create_file(chunk, state, self.fits_pack(state.header.extent))?;
        } else if state.holes != Holes::Clean && fills_hole(state, pieces) {
            self.clean_holes(state)?;
        }
        if let Some(body) = &state.body
            && !is_new
            && new > 0
            && !self.traits().is_btrfs
        {
            preallocate_for_write(body, pieces, overwritten > 0)
                .inspect_err(|_| self.counters.no_space.add(1))?;
        }
        let Some(body) = &mut state.body else { return Err(StoreError::NoChunk(chunk.id)) };
        state.writes += 1;
        if let Err(err) = write_data(&*body.file, pieces, &merged) {
            // Holes are never read from the file, so data that reached only holes is invisible.
            if err.kind() == io::ErrorKind::StorageFull && overwritten == 0 {
                return Err(self.no_space(chunk, state, is_new));
            }
            return Err(self.fail(state, "cannot write a chunk's data", err));
        }
        let changed = set_entries(&mut body.table, pieces, &merged);
        let file = body.file.clone();
        let written = if is_new {
            self.write_initial_head(state, &file)
        } else {
            write_sectors(&*file, chunk.id, &body.table, &changed)
        };
        if let Err(err) = written {
            if err.kind() == io::ErrorKind::StorageFull && is_new {
                return Err(self.no_space(chunk, state, is_new));
            }
            return Err(self.fail(state, "cannot write a chunk's checksums", err));
        }
        let end = pieces.iter().map(|piece| piece.block() + piece.blocks()).max().unwrap_or(0);
        state.blocks = state.blocks.max(end);
        self.commit(state, Cause::Write)
    }

    /// Refuses an overwrite that would take new blocks from the last half of the reserve. Running out of space in the middle of
    /// it would fail the replica.
    fn check_space_to_overwrite(&self, body: &Body<D::File>, blocks: u32) -> Result<()> {
        let (ChunkFile::Own(file), Traits { reflinks: true, is_btrfs, .. }) = (&*body.file, self.traits())
        else {
            return Ok(());
        };
        let bytes = u64::from(blocks) * u64::from(BLOCK_SIZE);
        // The budget would not show that another program has just filled the disk.
        let space = self.disk.space().map_err(StoreError::io("cannot query free space"))?;
        let is_full = space.free < reserve_of(space) / 2 + bytes;
        if is_full && (is_btrfs || !file.shared_ranges().is_empty()) {
            self.counters.no_space.add(1);
            return Err(StoreError::NoSpace);
        }
        Ok(())
    }

    /// Builds the partially written blocks. Each block's old data is verified before the new data is applied.
    fn merge(
        &self,
        chunk: ChunkId,
        body: Option<&Body<D::File>>,
        pieces: &[Piece<'_>],
    ) -> Result<Vec<Merged>> {
        let mut merged: Vec<Merged> = Vec::new();
        for piece in pieces {
            let Piece::Part { block, start, bytes } = *piece else { continue };
            if merged.last().is_none_or(|last| last.block != block) {
                merged.push(Merged { block, bytes: self.old_block(chunk, body, block)? });
            }
            if let Some(last) = merged.last_mut() {
                last.bytes[start..start + bytes.len()].copy_from_slice(bytes);
            }
        }
        Ok(merged)
    }

    /// Reads and verifies a block. A hole reads as zeros.
    pub(super) fn old_block(
        &self,
        chunk: ChunkId,
        body: Option<&Body<D::File>>,
        block: u32,
    ) -> Result<Box<[u8; BLOCK]>> {
        let mut bytes = Box::new([0; BLOCK]);
        let Some(body) = body else { return Ok(bytes) };
        let damage = if !read_blocking(body, block, &mut bytes[..]) {
            Damage::Unreadable
        } else if matches(body.table.get(block), &bytes[..]).is_err() && !planted!(MergeUnverified) {
            Damage::Checksum
        } else {
            return Ok(bytes);
        };
        self.counters.corrupt_blocks.add(1);
        log::error!(
            chunk:%, block, damage:?;
            "rejecting partial writes to a corrupt block until it is repaired"
        );
        Err(StoreError::Corrupt { chunk, block, damage })
    }

    /// Creates the chunk's file, or the view of a packed replica. The header and the table follow in one write, after
    /// the data.
    pub(super) fn create_file(
        &self,
        chunk: &Shared<D::File>,
        state: &mut State<D::File>,
        packed: bool,
    ) -> Result<()> {
        let file = if packed {
            state.packed = Some(Packed::default());
            ChunkFile::packed(None, Data::default())
        } else {
            let prepared = self.index.before_create(&self.packs, chunk.id);
            let created = prepared.and_then(|()| self.disk.open(&chunk_path(chunk.id), Open::New));
            ChunkFile::Own(created.map_err(StoreError::full_or_io("cannot create a chunk"))?)
        };
        state.body = Some(Body::new(Arc::new(file), Table::default()));
        state.lifecycle = Lifecycle::Present;
        state.named = false;
        self.open.add(chunk);
        Ok(())
    }

    /// Cleans up after a write that found the disk fuller than reported. Removes the file if this write created it.
    pub(super) fn no_space(
        &self,
        chunk: &Shared<D::File>,
        state: &mut State<D::File>,
        is_new: bool,
    ) -> StoreError {
        self.counters.no_space.add(1);
        if is_new {
            self.remove_new_file(chunk, state);
        } else {
            state.holes = Holes::Dirty;
            // Space preallocated for the write may extend beyond the end of the file.
            state.has_preallocation = true;
            truncate_partial_write(state);
        }
        StoreError::NoSpace
    }

    fn remove_new_file(&self, chunk: &Shared<D::File>, state: &mut State<D::File>) {
        state.body = None;
        match self.disk.remove(&chunk_path(chunk.id)) {
            Ok(()) => {
                self.removals.add(chunk.id);
                state.lifecycle = Lifecycle::Uncreated;
                state.writes = state.synced;
            }
            Err(err) => log::error!(chunk:% = chunk.id; "{err}; an empty chunk file remains"),
        }
    }

    /// Writes both header slots and the table of a new file in one call, so that a small file costs three calls in all.
    pub(super) fn write_initial_head(
        &self,
        state: &mut State<D::File>,
        file: &ChunkFile<D::File>,
    ) -> io::Result<()> {
        let (Some(body), ChunkFile::Own(file)) = (&state.body, file) else { return Ok(()) };
        let head = index_of(TABLE_AT);
        let mut bytes = Vec::with_capacity(head + body.table.sectors() * SECTOR);
        bytes.resize(head, 0);
        // Does not use `state.slots`: after a sync in a pack, it would choose the same slot twice.
        let mut slots = Slots::NONE;
        for _ in SLOTS {
            let (slot, next) = slots.next();
            let at = index_of(SLOTS[slot]);
            let head = header::encode(&state.header, self.label.cluster, next.slot_gen);
            bytes[at..at + SECTOR].copy_from_slice(&head);
            slots = next;
        }
        for number in 0..body.table.sectors() {
            body.table.encode_sector(number, state.header.chunk, &mut bytes);
        }
        file.write_at(&[IoSlice::new(&bytes)], 0)?;
        state.slots = slots;
        state.slot_version = state.header.version;
        Ok(())
    }

    /// Preallocates space ahead of a sequential writer and starts writeback behind it. Both are optimizations, and may
    /// fail without harm.
    fn follow_stream(&self, state: &mut State<D::File>, ranges: &[Range]) {
        let (Some(body), [range], None) = (&mut state.body, ranges, state.packed) else { return };
        let stream = &mut body.stream;
        if let Some((offset, len)) = write_behind(stream, *range, self.config.chunk_size.bytes()) {
            // Only a hint. Writeback errors are reported by the next sync.
            let _ = body.file.start_writeback(DATA_AT + u64::from(offset), u64::from(len));
        }
        if range.offset != stream.next || stream.next == 0 {
            // This may start a stream. A file that takes only one write gets no preallocation.
            let end = range.end();
            *stream = Stream { next: end, allocated: end, attempted: end, step: range.len, ..*stream };
            return;
        }
        stream.next = range.end();
        if stream.next > stream.attempted && !self.traits().is_btrfs {
            stream.step = stream.step.saturating_mul(2).min(STEP_MAX);
            let upto = stream.next.saturating_add(stream.step).min(self.config.chunk_size.bytes());
            let len = u64::from(upto - stream.next);
            let has_space = len > 0 && self.space_budget.take(&self.disk, len).is_ok();
            stream.attempted = upto;
            if has_space {
                state.has_preallocation = true;
                match body.file.allocate(DATA_AT + u64::from(stream.next), len) {
                    Ok(()) => stream.allocated = upto,
                    Err(err) => log::debug!("chunk {}: cannot preallocate space: {err}", state.header.chunk),
                }
            }
        }
    }
}

/// Records a write in `stream.started`, and returns the offset and length of the data that is due for writeback.
///
/// A disk's threads reorder the writes of a stream, so a large write near the previous one continues it too.
fn write_behind(stream: &mut Stream, range: Range, chunk_bytes: u32) -> Option<(u32, u32)> {
    let slack = if range.len >= REORDERED_LEN_MIN { REORDERED_DISTANCE_MAX } else { 0 };
    let continues = stream.next > 0 && range.offset.abs_diff(stream.next) <= slack;
    let start = if continues { stream.started.min(range.offset) } else { range.offset };
    let len = range.end() - start;
    let is_due = len >= WRITEBACK || (continues && range.end() == chunk_bytes && chunk_bytes > WRITEBACK);
    stream.started = if is_due { range.end() } else { start };
    is_due.then_some((start, len))
}

/// Truncates the file after a partial write extended it. The next process would otherwise expect checksums up to the
/// new length.
fn truncate_partial_write<F: DiskFile>(state: &mut State<F>) {
    let Some(body) = &mut state.body else { return };
    let end = data_at(state.blocks.max(body.table.extent()));
    if body.file.len().is_ok_and(|len| len > end) {
        // If this fails, blocks that were never written later count as corrupt.
        let _ = body.file.set_len(end);
    }
    // Preallocated space is released by the truncation, or when the holes are cleaned.
    body.stream = Stream::default();
}

fn index_of(offset: u64) -> usize {
    usize::try_from(offset).expect("within a chunk file's head")
}

/// Returns how many blocks of `pieces` are holes, and how many are not.
fn count(table: Option<&Table>, pieces: &[Piece<'_>]) -> (u32, u32) {
    let (mut new, mut old) = (0, 0);
    let mut last = None;
    for block in pieces.iter().flat_map(|piece| piece.block()..piece.block() + piece.blocks()) {
        if last == Some(block) {
            continue;
        }
        last = Some(block);
        if table.is_none_or(|table| table.get(block) == HOLE) {
            new += 1;
        } else {
            old += 1;
        }
    }
    (new, old)
}

/// Preallocates the space whose lack could not be rolled back in the middle of a write:
/// - new table sectors, which are written after the data;
/// - new blocks, if the write also overwrites existing ones.
fn preallocate_for_write<F: DiskFile>(body: &Body<F>, pieces: &[Piece<'_>], overwrites: bool) -> Result<()> {
    let page = u64::from(BLOCK_SIZE);
    let end = pieces.iter().map(|piece| piece.block() + piece.blocks()).max().unwrap_or(0);
    let pages = |table_bytes: usize| (TABLE_AT + table_bytes as u64).next_multiple_of(page);
    let (has, needs) = (pages(body.table.sectors() * SECTOR), pages(Table::bytes_for(end)));
    if needs > has {
        try_preallocate(&*body.file, has, needs - has)?;
    }
    if !overwrites {
        return Ok(());
    }
    let blocks = pieces.iter().flat_map(|piece| piece.block()..piece.block() + piece.blocks());
    let holes: Vec<u32> = blocks.filter(|block| body.table.get(*block) == HOLE).collect();
    let Stream { next, allocated, .. } = body.stream;
    // Each run separately: the gaps in a scattered write can span the whole chunk, and must stay sparse.
    for run in holes.chunk_by(|left, right| *right <= left + 1) {
        let (first, after) = (run[0], run[run.len() - 1] + 1);
        if first * BLOCK_SIZE < next || after * BLOCK_SIZE > allocated {
            try_preallocate(&*body.file, data_at(first), u64::from(after - first) * page)?;
        }
    }
    Ok(())
}

/// Preallocates a range. Reports only a full disk: the write itself meets any other error.
fn try_preallocate<F: DiskFile>(file: &F, offset: u64, len: u64) -> Result<()> {
    match file.allocate(offset, len) {
        Err(err) if err.kind() == io::ErrorKind::StorageFull => Err(StoreError::NoSpace),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns whether a piece writes to a hole within the file's length.
fn fills_hole<F>(state: &State<F>, pieces: &[Piece<'_>]) -> bool {
    let Some(body) = &state.body else { return false };
    let mut blocks = pieces.iter().flat_map(|piece| piece.block()..piece.block() + piece.blocks());
    blocks.any(|block| block < state.blocks && body.table.get(block) == HOLE)
}

/// Writes all blocks, with one call for each run of adjacent blocks.
fn write_data<F: DiskFile>(file: &F, pieces: &[Piece<'_>], merged: &[Merged]) -> io::Result<()> {
    let mut merged = merged.iter().peekable();
    let mut run: Bufs<'_> = Vec::with_capacity(pieces.len());
    let (mut start, mut next) = (0, 0);
    for piece in pieces {
        let (block, bytes) = match *piece {
            Piece::Whole { block, bytes, .. } => (block, bytes),
            Piece::Part { block, .. } => match merged.next_if(|merged| merged.block == block) {
                Some(merged) => (block, &merged.bytes[..]),
                // An earlier piece has already supplied the whole merged block.
                None => continue,
            },
        };
        if block != next && !run.is_empty() {
            file.write_at(&run, data_at(start))?;
            run.clear();
        }
        if run.is_empty() {
            start = block;
        }
        run.push(IoSlice::new(bytes));
        next = block + piece.blocks();
    }
    file.write_at(&run, data_at(start))
}

/// Stores the checksums of the written blocks in the table. Returns the changed and the newly added sectors, in order.
fn set_entries(table: &mut Table, pieces: &[Piece<'_>], merged: &[Merged]) -> Vec<usize> {
    let had = table.sectors();
    let mut changed = Vec::new();
    let mut mark_changed = |block| {
        let sector = sector_of(block);
        if sector < had && changed.last() != Some(&sector) {
            changed.push(sector);
        }
    };
    for piece in pieces {
        if let Piece::Whole { block, crcs, .. } = *piece {
            for (block, crc) in (block..).zip(crcs) {
                table.set(block, entry_of(Crc(*crc)));
                mark_changed(block);
            }
        }
    }
    for merged in merged {
        table.set(merged.block, entry_of(crc32c(&merged.bytes[..])));
        mark_changed(merged.block);
    }
    changed.sort_unstable();
    changed.dedup();
    changed.extend(had..table.sectors());
    changed
}

/// Writes the table sectors in `changed`, with one call for each run of adjacent sectors.
pub(super) fn write_sectors<F: DiskFile>(
    file: &F,
    chunk: ChunkId,
    table: &Table,
    changed: &[usize],
) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(changed.len() * SECTOR);
    for run in changed.chunk_by(|left, right| left + 1 == *right) {
        bytes.clear();
        for number in run {
            table.encode_sector(*number, chunk, &mut bytes);
        }
        file.write_at(&[IoSlice::new(&bytes)], TABLE_AT + (run[0] * SECTOR) as u64)?;
    }
    Ok(())
}

impl<D: Disk> Store<D> {
    /// Checks that a write to `ranges` needs no new space, because all its blocks already hold data.
    ///
    /// # Errors
    /// `NoSpace` if it needs space.
    pub fn overwrites(&self, id: ChunkId, ranges: &[Range]) -> Result<()> {
        let chunk = self.find(id)?;
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        let table = state.body.as_ref().map(|body| &body.table);
        let first = |range: &Range| range.offset / BLOCK_SIZE;
        let mut blocks = ranges.iter().flat_map(|range| first(range)..first(range) + range.blocks());
        let adds = blocks.any(|block| table.is_none_or(|table| table.get(block) == HOLE));
        drop(state);
        self.limit_open_files();
        if adds { Err(StoreError::NoSpace) } else { Ok(()) }
    }

    /// Releases unused preallocated space of a chunk that is being finalized, even if an earlier process allocated it.
    /// Does no I/O for a chunk that cannot have any.
    ///
    /// # Errors
    /// If the replica is missing, or the truncation fails. The call may be repeated.
    pub fn trim(&self, id: ChunkId) -> Result<()> {
        let chunk = self.find(id)?;
        let mut state = chunk.write();
        // A full chunk has no preallocation beyond its end.
        if !state.has_preallocation || state.blocks >= self.config.chunk_size.blocks() {
            return Ok(());
        }
        state.usable()?;
        self.open_body(&chunk, &mut state)?;
        let Some(body) = &mut state.body else { return Ok(()) };
        // Punching has no effect beyond the end of a file. Only truncation releases that space.
        let truncated = body.file.len().and_then(|len| body.file.set_len(len));
        body.stream = Stream::default();
        truncated.map_err(StoreError::io("cannot truncate a chunk"))?;
        state.has_preallocation = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u32 = 1 << 20;

    /// Returns the writebacks, as offset and length in MiB, for writes of `len` bytes at these offsets in MiB.
    fn writebacks(offsets: impl IntoIterator<Item = u32>, len: u32) -> Vec<(u32, u32)> {
        let mut stream = Stream::default();
        let due = offsets.into_iter().filter_map(|offset| {
            let range = Range { offset: offset * MIB, len };
            let due = write_behind(&mut stream, range, 64 * MIB);
            stream.next = range.end();
            due
        });
        due.map(|(offset, len)| (offset / MIB, len / MIB)).collect()
    }

    #[test]
    fn ordered_stream_is_written_back_in_steps_and_at_the_end_of_the_chunk() {
        assert_eq!(writebacks(0..7, MIB), []);
        assert_eq!(writebacks(0..17, MIB), [(0, 8), (8, 8)]);
        assert_eq!(writebacks(53..64, MIB), [(53, 8), (61, 3)]);
    }

    #[test]
    fn reordered_stream_is_written_back_with_its_late_writes() {
        assert_eq!(writebacks((0..16).map(|offset| offset ^ 1), MIB), [(0, 8), (6, 8)]);
    }

    #[test]
    fn scattered_writes_start_no_writeback() {
        assert_eq!(writebacks(0..64, REORDERED_LEN_MIN - 1), []);
        assert_eq!(writebacks([0, 20, 40, 63, 1, 30], MIB), []);
    }
}
