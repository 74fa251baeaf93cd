//! Compares part of a replica with another replica's checksum table, for a backfill that starts from a stale replica.

use dfs_disk::Disk;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::Lifecycle;
use super::error::StoreError;
use super::layout::{BLOCK, index, small};
use super::read::{ReadMode, matches, read_unverified};
use super::table::HOLE;

impl<D: Disk> Store<D> {
    /// Returns, for each block from `offset` on, whether it differs from `entries`, which come from another replica's
    /// table.
    ///
    /// The data is read, because an equal table entry proves nothing if the data does not match it. Holes of the other
    /// replica become holes here. The other replica has a file, so one is created here even if it holds only holes:
    /// members are checked for their files.
    ///
    /// # Errors
    /// If the replica is missing, its table is unreadable, or a hole cannot be made. An unreadable block is not an
    /// error: it counts as different.
    pub fn compare(&self, id: ChunkId, offset: u32, entries: &[u32]) -> Result<Vec<bool>, StoreError> {
        let first = offset / BLOCK_SIZE;
        let blocks = first..first.saturating_add(small(entries.len()));
        if blocks.end > self.config.chunk_size.blocks() {
            return Err(StoreError::Invalid);
        }
        let chunk = self.find(id)?;
        if chunk.read().lifecycle == Lifecycle::Uncreated {
            let mut state = chunk.write();
            if state.lifecycle == Lifecycle::Uncreated {
                self.create_empty_file(&chunk, &mut state)?;
            }
        }
        let mut differ: Vec<bool> = entries.iter().map(|entry| *entry != HOLE).collect();
        let mut holes = Vec::new();
        let state = self.with_body(&chunk, ReadMode::MayBlock)?;
        if let Some(body) = &state.body {
            let end = blocks.end.min(body.table.extent()).max(first);
            let mut buffer = self.pool.take(index(end - first) * BLOCK);
            let whole = read_unverified(body, first, buffer.as_mut(), ReadMode::MayBlock).unwrap_or(false);
            let here = (first..end).zip(buffer.as_mut().chunks_exact_mut(BLOCK));
            for ((block, bytes), (entry, differs)) in here.zip(entries.iter().zip(&mut differ)) {
                let own = body.table.get(block);
                if *entry == HOLE && own != HOLE {
                    holes.push(block);
                } else if own == *entry && own != HOLE {
                    let read =
                        whole || read_unverified(body, block, bytes, ReadMode::MayBlock).unwrap_or(false);
                    *differs = !read || matches(own, bytes).is_err();
                }
            }
        }
        drop(state);
        for block in holes {
            self.repair_hole(id, block)?;
        }
        self.limit_open_files();
        Ok(differ)
    }
}
