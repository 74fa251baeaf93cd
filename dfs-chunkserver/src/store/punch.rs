//! Writes of zeros. Whole blocks become holes and release their space. Partial blocks at the ends are zero-filled.
//!
//! As with any write, nothing is synced here. The table marks a hole before its data is punched, so a process crash in
//! between leaves zeros. A power cut may keep either change without the other:
//! - Data under a hole is never read.
//! - A checksum whose data is gone makes a torn block, in which each sector is old or zeros (rule B3).
//!
//! [`Holes`](super::chunk::Holes) therefore stays unchanged. A torn write into such a hole may expose the old data,
//! which is allowed because the zeros were never synced. A truncation's zeros are durable, so its holes need more care:
//! see [`super::zero`].

use std::io;

use dfs_disk::Disk;
use dfs_proto::chunk::Range;
use dfs_proto::ids::ChunkId;

use super::Store;
use super::chunk::{Lifecycle, Shared, State};
use super::error::{Result, StoreError};
use super::layout::BLOCK;
use super::packed::Cause;
use super::table::HOLE;
use super::zero::{holes_within, partial_ends, punch, write_zeros};

impl<D: Disk> Store<D> {
    /// Zeroes ascending, disjoint ranges. Durable only after [`Store::sync`].
    ///
    /// # Errors
    /// `Invalid`, `Corrupt` and `NoSpace` change nothing. `Io` means that the replica has failed.
    pub fn punch(&self, id: ChunkId, ranges: &[Range]) -> Result<()> {
        if ranges.last().is_none_or(|range| range.end() > self.config.chunk_size.bytes()) {
            return Err(StoreError::Invalid);
        }
        let chunk = self.find(id)?;
        {
            let mut state = self.lock_open(&chunk)?;
            if state.lifecycle == Lifecycle::Uncreated {
                // From a chunk's first write on, its members are checked for their files.
                self.create_empty_file(&chunk, &mut state)?;
            } else {
                self.punch_ranges(&chunk, &mut state, ranges)?;
            }
        }
        self.limit_open_files();
        Ok(())
    }

    fn punch_ranges(
        &self,
        chunk: &Shared<D::File>,
        state: &mut State<D::File>,
        ranges: &[Range],
    ) -> Result<()> {
        self.before_data_change(state)?;
        let Some(body) = &mut state.body else { return Ok(()) };
        let mut merged: Vec<(u32, Box<[u8; BLOCK]>)> = Vec::new();
        for (block, start, end) in ranges.iter().flat_map(|range| partial_ends(range.offset, range.end())) {
            if body.table.get(block) == HOLE {
                continue;
            }
            if merged.last().is_none_or(|(last, _)| *last != block) {
                merged.push((block, self.old_block(chunk.id, Some(body), block)?));
            }
            if let Some((_, bytes)) = merged.last_mut() {
                bytes[start..end].fill(0);
            }
        }
        let holes: Vec<_> =
            ranges.iter().map(|range| holes_within(body, range.offset, range.end())).collect();
        state.writes += 1;
        if let Err(err) = write_zeros(chunk.id, body, &holes, &merged) {
            return Err(self.fail(state, "cannot write zeros", err));
        }
        for run in holes.into_iter().filter(|run| !run.is_empty()) {
            if let Err(err) = punch(&*body.file, run) {
                return Err(self.fail(state, "cannot punch a hole", err));
            }
        }
        self.commit(state, Cause::Update)
    }

    pub(super) fn create_if_uncreated(
        &self,
        chunk: &Shared<D::File>,
        state: &mut State<D::File>,
    ) -> Result<()> {
        if state.lifecycle == Lifecycle::Uncreated { self.create_empty_file(chunk, state) } else { Ok(()) }
    }

    /// Creates the file of a chunk that has only holes.
    fn create_empty_file(&self, chunk: &Shared<D::File>, state: &mut State<D::File>) -> Result<()> {
        self.create_file(chunk, state, self.fits_pack(state.header.extent))?;
        let Some(file) = state.file() else { return Ok(()) };
        state.writes += 1;
        match self.write_initial_head(state, &file) {
            Err(err) if err.kind() == io::ErrorKind::StorageFull => Err(self.no_space(chunk, state, true)),
            Err(err) => Err(self.fail(state, "cannot write a header", err)),
            Ok(()) => self.commit(state, Cause::Write),
        }
    }
}
