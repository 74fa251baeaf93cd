//! Clones a replica on the same disk. The data is not verified here: its checksums are copied with it, so corruption
//! remains detectable. If the filesystem supports reflinks, the two replicas share their blocks until one is written.

use std::io;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::error::{Result, StoreError};
use super::header::Header;
use super::layout::data_at;
use super::packed::Cause;
use super::read::ReadMode;
use super::table::{HOLE, Table};

impl<D: Disk> Store<D> {
    /// Creates the replica that `header` names, with the data of `from`. The caller must keep writers away from `from`
    /// meanwhile. The clone is durable with its next sync.
    ///
    /// # Errors
    /// - `Exists` if the replica is already here.
    /// - `NoSpace` if the disk is full. The new file is removed.
    /// - `Io` if the new replica has failed permanently.
    pub fn clone_chunk(&self, from: ChunkId, header: Header) -> Result<()> {
        let source = self.find(from)?;
        // A packed replica's view follows its compaction.
        let (file, table, extent) = {
            let state = self.with_unaltered_body(&source, ReadMode::MayBlock)?;
            // A source without a file holds only zeros.
            let Some(body) = &state.body else { return self.create(header) };
            (body.file.clone(), body.table.clone(), state.header.extent)
        };
        let blocks = table.used().iter().filter(|entry| **entry != HOLE).count();
        let bytes =
            (if self.traits().reflinks { blocks.min(1) } else { blocks }) as u64 * u64::from(BLOCK_SIZE);
        self.space_budget.take(&self.disk, bytes).inspect_err(|_| self.counters.no_space.add(1))?;
        let id = header.chunk;
        self.create(Header { extent, ..header })?;
        let chunk = self.find(id)?;
        {
            let mut state = chunk.write();
            state.usable()?;
            self.create_file(&chunk, &mut state, file.view().is_some())?;
            let Some(body) = &mut state.body else { return Err(StoreError::NoChunk(id)) };
            let (to, end) = (body.file.clone(), table.extent());
            state.writes += 1;
            let copied = copy_data(&*file, &*to, &table);
            if let Some(body) = &mut state.body {
                body.table = table;
            }
            match copied.and_then(|()| self.write_initial_head(&mut state, &to)) {
                Ok(()) => state.blocks = end,
                Err(err) if err.kind() == io::ErrorKind::StorageFull => {
                    return Err(self.no_space(&chunk, &mut state, true));
                }
                Err(err) => return Err(self.fail(&mut state, "cannot copy a chunk", err)),
            }
            self.commit(&mut state, Cause::Write)?;
        }
        self.limit_open_files();
        Ok(())
    }
}

/// Copies all blocks that are not holes, with one call for each run of adjacent blocks.
fn copy_data<F: DiskFile>(from: &F, to: &F, table: &Table) -> io::Result<()> {
    let mut block = 0;
    for run in table.used().chunk_by(|left, right| (*left == HOLE) == (*right == HOLE)) {
        let blocks = u32::try_from(run.len()).unwrap_or(u32::MAX);
        if run[0] != HOLE {
            from.copy_to(to, data_at(block), u64::from(blocks) * u64::from(BLOCK_SIZE))?;
        }
        block += blocks;
    }
    Ok(())
}
