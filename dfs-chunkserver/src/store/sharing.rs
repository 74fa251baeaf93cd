//! Lets the versions of a chunk share their common blocks after they were copied to this disk.
//!
//! The other version is only a hint. Hashes, a comparison of the bytes, or the kernel decide which blocks are equal.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile, SharedRange, Traits};
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::error::{Result, StoreError};
use super::file::ChunkFile;
use super::header::Header;
use super::layout::{BLOCK, data_at};
use super::read::ReadMode;
use super::table::{HOLE, Table};

/// Most blocks that are shared in one call, which locks both files and fails as a whole if one byte differs.
const STEP: usize = 256;

/// Splits ascending block numbers into runs of at most [`STEP`] adjacent ones.
fn runs(blocks: &[u32]) -> impl Iterator<Item = Range<u32>> {
    let runs = blocks.chunk_by(|left, right| left + 1 == *right).flat_map(|run| run.chunks(STEP));
    runs.map(|run| run[0]..run[run.len() - 1] + 1)
}

/// Returns the location of a block, if it is shared.
fn location(shared: &[SharedRange], block: u32) -> Option<u64> {
    let found = shared.get(shared.partition_point(|it| it.range.end <= data_at(block)))?;
    (found.range.start <= data_at(block)).then_some(found.location)
}

impl<D: Disk> Store<D> {
    /// Returns the features of the disk's filesystem, without blocking.
    pub fn traits(&self) -> Traits {
        self.disk.traits()
    }

    /// Creates a learner's replica as a clone of `seed`. Returns false, and leaves no replica, if that fails.
    pub fn seed(&self, seed: ChunkId, header: Header) -> bool {
        let id = header.chunk;
        let cloned = self.clone_chunk(seed, header).and_then(|()| self.find(id));
        let Ok(chunk) =
            cloned.inspect_err(|error| log::debug!(chunk:% = id, seed:%; "unusable seed: {error}"))
        else {
            let _ = self.discard(id);
            return false;
        };
        // The seed's exact end says nothing about this chunk.
        let extent = &mut chunk.write().header.extent;
        *extent = extent.next_multiple_of(BLOCK_SIZE);
        true
    }

    pub(super) fn file_and_table(&self, id: ChunkId) -> Option<(Arc<ChunkFile<D::File>>, Table)> {
        let chunk = self.find(id).ok()?;
        let state = self.with_body(&chunk, ReadMode::MayBlock).ok()?;
        state.body.as_ref().map(|body| (Arc::clone(&body.file), body.table.clone()))
    }

    /// Shares each block of the replica with the first of `versions` that has the same.
    ///
    /// # Errors
    /// If the replica is missing, or the filesystem fails. Its contents are unchanged in any case.
    pub fn share(&self, id: ChunkId, versions: &[ChunkId]) -> Result<()> {
        let (file, table) = self.file_and_table(id).ok_or(StoreError::NoChunk(id))?;
        let ChunkFile::Own(file) = &*file else { return Ok(()) };
        let (mut own, mut moved) = (file.shared_ranges(), 0);
        let mut left: Vec<u32> = (0..table.extent()).filter(|block| table.get(*block) != HOLE).collect();
        for (other, other_table) in versions.iter().filter_map(|version| self.file_and_table(*version)) {
            let ChunkFile::Own(other) = &*other else { continue };
            let (mut equal, different): (Vec<u32>, _) =
                left.iter().partition(|block| table.get(**block) == other_table.get(**block));
            let theirs = other.shared_ranges();
            equal.retain(|block| {
                location(&own, *block).is_none_or(|at| location(&theirs, *block) != Some(at))
            });
            // A later version may have rewritten a block, whose new location is unknown until it is written back.
            (own, left) = (Vec::new(), different);
            for run in runs(&equal) {
                let (at, end) = (data_at(run.start), data_at(run.end));
                if other.share_with(file, at, end - at).map_err(StoreError::io("cannot share blocks"))? {
                    moved += run.len();
                } else {
                    left.extend(run);
                }
            }
            left.sort_unstable();
        }
        self.limit_open_files();
        // btrfs frees an extent only when none of its blocks is left in use.
        if self.traits().is_btrfs && left.len() <= moved { self.rewrite(id, &left) } else { Ok(()) }
    }

    /// Writes blocks again with their verified contents. This needs no sync, because a crash leaves the same bytes either way.
    fn rewrite(&self, id: ChunkId, blocks: &[u32]) -> Result<()> {
        let chunk = self.find(id)?;
        for &block in blocks {
            let state = chunk.write();
            let Some(body) = state.body.as_ref().filter(|body| body.table.get(block) != HOLE) else {
                continue;
            };
            let bytes = self.old_block(id, Some(body), block)?;
            let written = body.file.write_at(&[IoSlice::new(&bytes[..])], data_at(block));
            written.map_err(StoreError::full_or_io("cannot rewrite a block"))?;
        }
        Ok(())
    }
}

/// Writes whole blocks to a file that nothing else uses yet. Those that `seed` has too are shared instead.
pub(super) fn write_beside<F: DiskFile>(
    file: &F,
    seed: Option<&F>,
    first: u32,
    bytes: &[u8],
) -> io::Result<()> {
    let (at, mut own) = (data_at(first), Vec::new());
    if seed.is_some_and(|seed| seed.copy_to(file, at, bytes.len() as u64).is_ok()) {
        own.resize(bytes.len(), 0);
        let len = file.read_at(&mut own, at).unwrap_or(0);
        own.truncate(len);
    }
    let offset = |block: u32| (block - first) as usize * BLOCK;
    let differs = |(block, bytes): &(u32, &[u8])| own.get(offset(*block)..offset(block + 1)) != Some(*bytes);
    let different: Vec<u32> =
        (first..).zip(bytes.chunks(BLOCK)).filter(differs).map(|(block, _)| block).collect();
    runs(&different).try_for_each(|run| {
        file.write_at(&[IoSlice::new(&bytes[offset(run.start)..offset(run.end)])], data_at(run.start))
    })
}
