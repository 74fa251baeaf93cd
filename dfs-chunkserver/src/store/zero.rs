//! Zeroes a truncated range, and manages the file's contents under holes.
//!
//! A hole is never read from the file, so the bytes under it matter in only one case. If a write fills the hole and a
//! power cut tears that write, the unwritten sectors expose those bytes. The file must therefore have durable zeros
//! there before a hole is filled. This costs I/O only after a crash, a full disk or a truncation, and never for a file
//! that only grows.

use std::io::{self, IoSlice};
use std::ops::Range;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ChunkId, SizeEpoch};
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::{Body, Holes, Lifecycle, Shared, State};
use super::error::Result;
use super::layout::{BLOCK, chunk_dir, data_at, index};
use super::pack::is_full;
use super::table::{HOLE, entry_of, sector_of};
use super::write::write_sectors;

impl<D: Disk> Store<D> {
    /// Zeroes the bytes `from..to` in size epoch `epoch`. Blocks entirely inside the range become holes and release
    /// their space. Returns false and does nothing if the chunk is already at `epoch` or a later one.
    ///
    /// The zeros are durable on return. The epoch in the header makes a retry a no-op, so it must never reach the disk
    /// without them.
    ///
    /// # Errors
    /// `Corrupt` if a partial block at either end is corrupt and must be repaired first. `Io` if the replica has failed
    /// permanently.
    pub fn zero(&self, id: ChunkId, from: u32, to: u32, epoch: SizeEpoch) -> Result<bool> {
        let to = to.min(self.config.chunk_size.bytes());
        let chunk = self.find(id)?;
        let _one = chunk.syncing.lock();
        let mut state = chunk.write();
        state.usable()?;
        if epoch <= state.header.size_epoch {
            return Ok(false);
        }
        self.open_body(&chunk, &mut state)?;
        if state.lifecycle == Lifecycle::Present {
            self.zero_blocks(&chunk, &mut state, from, to)?;
        }
        state.header.size_epoch = epoch;
        if to >= state.header.extent {
            state.header.extent = state.header.extent.min(from);
        }
        self.header_to_file(&mut state)?;
        // A packed replica's zeros and epoch are one record.
        if let Some(packed) = &mut state.packed {
            packed.sync_begun = true;
            if let Err(error) = self.sync_packed(id, state.named) {
                return Err(self.fail(&mut state, "cannot zero a truncated range", error));
            }
        }
        Ok(true)
    }

    fn zero_blocks(
        &self,
        chunk: &Shared<D::File>,
        state: &mut State<D::File>,
        from: u32,
        to: u32,
    ) -> Result<()> {
        self.before_data_change(state)?;
        let Some(body) = &mut state.body else { return Ok(()) };
        let mut merged = Vec::new();
        for (block, start, end) in partial_ends(from, to) {
            if body.table.get(block) != HOLE {
                let mut bytes = self.old_block(chunk.id, Some(body), block)?;
                bytes[start..end].fill(0);
                merged.push((block, bytes));
            }
        }
        state.writes += 1;
        let holes = holes_within(body, from, to);
        let written = write_zeros(chunk.id, body, std::slice::from_ref(&holes), &merged);
        if state.packed.is_some() {
            let staged =
                written.and_then(|()| if holes.is_empty() { Ok(()) } else { punch(&*body.file, holes) });
            return staged.map_err(|err| self.fail(state, "cannot zero a truncated range", err));
        }
        // If a power cut loses the file's directory entry, the packed replica that it came from must not return.
        let mut moved = if state.named { Ok(()) } else { self.packs.sync_deferred() };
        if is_full(&moved) {
            // Without space for the deletion record, the directory entry is made durable instead.
            let named = self.sync_file(&body.file).and_then(|()| self.disk.sync_dir(&chunk_dir(chunk.id)));
            moved = named.inspect_err(|_| self.mark_suspect());
        }
        self.check_packs();
        if let Err(err) = written.and(moved).and_then(|()| self.sync_file(&body.file)) {
            return Err(self.fail(state, "cannot zero a truncated range", err));
        }
        state.mark_synced();
        if !holes.is_empty() {
            // The table must be durable first, so that a power cut cannot leave checksums without their data.
            self.punch_holes(state, holes)?;
        }
        Ok(())
    }

    /// Punches the new holes in the file. Durable with the next sync.
    fn punch_holes(&self, state: &mut State<D::File>, holes: Range<u32>) -> Result<()> {
        let Some(body) = &state.body else { return Ok(()) };
        if let Err(err) = punch(&*body.file, holes) {
            return Err(self.fail(state, "cannot punch a hole", err));
        }
        state.writes += 1;
        state.holes = match state.holes {
            Holes::Clean | Holes::Punched { .. } => Holes::Punched { writes: state.writes },
            Holes::Dirty => Holes::Dirty,
        };
        Ok(())
    }

    /// Ensures that the file has durable zeros wherever the table has holes.
    pub(super) fn clean_holes(&self, state: &mut State<D::File>) -> Result<()> {
        // A record is never partly written.
        let (Some(body), None) = (&state.body, state.packed) else { return Ok(()) };
        let dirty = match state.holes {
            Holes::Clean => return Ok(()),
            Holes::Punched { writes } if writes <= state.synced => false,
            Holes::Punched { .. } => true,
            Holes::Dirty => {
                let holes: Vec<u32> =
                    (0..state.blocks).filter(|block| body.table.get(*block) == HOLE).collect();
                for run in holes.chunk_by(|left, right| left + 1 == *right) {
                    if let Err(err) = punch(&*body.file, run[0]..run[run.len() - 1] + 1) {
                        return Err(self.fail(state, "cannot punch a hole", err));
                    }
                }
                true
            }
        };
        if dirty && let Err(err) = self.sync_file(&body.file) {
            return Err(self.fail(state, "cannot sync a chunk", err));
        }
        state.holes = Holes::Clean;
        Ok(())
    }
}

/// Writes the merged blocks, then the table with the new holes.
pub(super) fn write_zeros<F: DiskFile>(
    chunk: ChunkId,
    body: &mut Body<F>,
    holes: &[Range<u32>],
    merged: &[(u32, Box<[u8; BLOCK]>)],
) -> io::Result<()> {
    let mut changed = Vec::new();
    for block in holes.iter().cloned().flatten() {
        if body.table.get(block) != HOLE {
            body.table.set(block, HOLE);
            changed.push(sector_of(block));
        }
    }
    for (block, bytes) in merged {
        body.table.set(*block, entry_of(crc32c(&bytes[..])));
        changed.push(sector_of(*block));
        body.file.write_at(&[IoSlice::new(&bytes[..])], data_at(*block))?;
    }
    changed.sort_unstable();
    changed.dedup();
    write_sectors(&*body.file, chunk, &body.table, &changed)
}

/// Zeroes blocks of the file. Writes zeros if the filesystem cannot punch holes.
pub(super) fn punch<F: DiskFile>(file: &F, blocks: Range<u32>) -> io::Result<()> {
    match file.punch(data_at(blocks.start), data_at(blocks.end) - data_at(blocks.start)) {
        Err(err) if err.kind() == io::ErrorKind::Unsupported => {
            let zeros = [0; BLOCK];
            blocks.into_iter().try_for_each(|block| file.write_at(&[IoSlice::new(&zeros)], data_at(block)))
        }
        other => other,
    }
}

/// Returns the blocks entirely inside `from..to` and below the table's extent. Later blocks are holes already.
pub(super) fn holes_within<F>(body: &Body<F>, from: u32, to: u32) -> Range<u32> {
    whole_blocks(from, to.min(body.table.extent().saturating_mul(BLOCK_SIZE)))
}

/// Returns the blocks entirely inside the byte range `from..to`.
fn whole_blocks(from: u32, to: u32) -> Range<u32> {
    from.div_ceil(BLOCK_SIZE)..(to / BLOCK_SIZE).max(from.div_ceil(BLOCK_SIZE))
}

/// Returns the partial blocks at the ends of `from..to`, each as its number and the start and end within it.
pub(super) fn partial_ends(from: u32, to: u32) -> Vec<(u32, usize, usize)> {
    let whole = whole_blocks(from, to);
    let mut ends = Vec::with_capacity(2);
    if from < to && !from.is_multiple_of(BLOCK_SIZE) {
        let block = from / BLOCK_SIZE;
        let end = (to - block * BLOCK_SIZE).min(BLOCK_SIZE);
        ends.push((block, index(from % BLOCK_SIZE), index(end)));
    }
    if from < to && !to.is_multiple_of(BLOCK_SIZE) && to / BLOCK_SIZE >= whole.start {
        ends.push((to / BLOCK_SIZE, 0, index(to % BLOCK_SIZE)));
    }
    ends
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_splits_into_whole_blocks_and_partial_ends() {
        assert_eq!((whole_blocks(0, 8192), partial_ends(0, 8192)), (0..2, vec![]));
        assert_eq!((whole_blocks(1, 8193), partial_ends(1, 8193)), (1..2, vec![(0, 1, 4096), (2, 0, 1)]));
        assert_eq!((whole_blocks(5, 10), partial_ends(5, 10)), (1..1, vec![(0, 5, 10)]));
        assert_eq!((whole_blocks(4096, 4100), partial_ends(4096, 4100)), (1..1, vec![(1, 0, 4)]));
        assert_eq!((whole_blocks(4000, 4096), partial_ends(4000, 4096)), (1..1, vec![(0, 4000, 4096)]));
        assert_eq!((whole_blocks(7, 7), partial_ends(7, 7)), (1..1, vec![]));
    }
}
