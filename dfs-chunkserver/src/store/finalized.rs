//! Tells corruption from torn writes (rule B3), and notices a finalized file that has lost its end or a write.
//!
//! Finalization stores the table's digest in the header. The digest survives recoveries and reopening, and is erased
//! durably before the first change to the data of an own file. No write can have torn a replica that still has it.

use std::io;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::checksum::{Digest, crc32c};
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;
use parking_lot::RwLockReadGuard;

use super::Store;
use super::chunk::{Body, Lifecycle, Shared, State, read_table};
use super::error::{Result, StoreError};
use super::header::Header;
use super::layout::{BLOCK, SECTOR_ENTRIES, SECTORS_MAX, chunk_path, small};
use super::migrate;
use super::read::{ReadMode, read_unverified};
use super::table::{HOLE, Table, UNKNOWN, entry_of};
use super::write::write_sectors;

/// The header's digest while the data may differ from the finalized contents.
const NO_DIGEST: Digest = Digest(0);

pub(super) const LOST_WRITE: &str = "the disk has lost a write to a chunk";

/// Returns whether a crash can have left a block and its checksum from different writes.
pub(super) fn may_be_torn<F>(state: &State<F>) -> bool {
    // A start drops a torn record as a whole.
    let (Some(body), None) = (&state.body, state.packed) else { return false };
    let digest = state.header.digest;
    digest == NO_DIGEST || migrate::digest_is_outdated(digest, &body.table)
}

/// Returns whether the table of an own file differs from the one that was finalized, although it passes its own checksums.
pub(super) fn is_altered(header: &Header, table: &Table) -> bool {
    !header.open && header.digest != NO_DIGEST && differs(table, Some(header.digest))
}

/// Returns whether a table passes its own checksums, but lacks the digest that it is known to have had.
pub(super) fn differs(table: &Table, known: Option<Digest>) -> bool {
    known.is_some_and(|known| !table.has_lost_entries() && table.digest() != known)
}

impl<F> State<F> {
    /// Returns whether the replica is still finalized, and was loaded with another table than it had then.
    pub(super) fn has_altered_table(&self) -> bool {
        self.is_altered && !self.header.open
    }
}

/// Prepares a packed replica's header for a file of its own. In a pack, the digest outlives changes to the data. A file with that
/// digest and a punched end would seem truncated.
pub(super) fn erase_outdated_digest(header: &mut Header, table: &Table) {
    if header.digest != NO_DIGEST && header.digest != table.digest() && !table.has_lost_entries() {
        (header.digest, header.open) = (NO_DIGEST, true);
    }
}

/// Reads the table of a file whose length covers `blocks`. Returns its bytes and the blocks that it describes.
///
/// The length decides how much of the table exists, so a truncated file would pass for a shorter chunk. If the digest
/// shows that, the header's extent decides instead, and the missing blocks are corrupt.
pub(super) fn read_whole_table<F: DiskFile>(
    file: &F,
    header: &Header,
    blocks: u32,
) -> Result<(Vec<u8>, u32)> {
    let bytes = read_table(file, blocks)?;
    let written = header.extent.div_ceil(BLOCK_SIZE).min(small(SECTORS_MAX * SECTOR_ENTRIES));
    if header.digest == NO_DIGEST
        || written <= blocks
        || Table::load(&bytes, header.chunk, blocks).0.digest() == header.digest
    {
        return Ok((bytes, blocks));
    }
    Ok((read_table(file, written)?, written))
}

/// Returns the table with its lost entries computed from the data, if the result has the digest.
fn recomputed<F: DiskFile>(body: &Body<F>, digest: Digest) -> Option<Table> {
    // A block of zeros may have been a hole or data.
    let (mut dense, mut sparse) = (body.table.clone(), body.table.clone());
    let mut bytes = [0; BLOCK];
    for block in (0..body.table.extent()).filter(|block| body.table.get(*block) == UNKNOWN) {
        read_unverified(body, block, &mut bytes, ReadMode::MayBlock).ok().filter(|read| *read)?;
        let entry = entry_of(crc32c(&bytes));
        dense.set(block, entry);
        sparse.set(block, if bytes == [0; BLOCK] { HOLE } else { entry });
    }
    [dense, sparse].into_iter().find(|table| table.digest() == digest)
}

impl<D: Disk> Store<D> {
    /// Works like [`Store::with_body`] for a caller that serves or copies the data. Fails a replica whose disk has lost a write.
    ///
    /// A crash of an earlier release can leave the same mismatch. The master has such a chunk as open, and its recovery opens the header
    /// before any read.
    pub(super) fn with_unaltered_body<'a>(
        &self,
        chunk: &'a Shared<D::File>,
        mode: ReadMode,
    ) -> Result<RwLockReadGuard<'a, State<D::File>>> {
        let state = self.with_body(chunk, mode)?;
        if !state.has_altered_table() {
            return Ok(state);
        }
        drop(state);
        if mode == ReadMode::CachedOnly {
            return Err(StoreError::WouldBlock);
        }
        Err(self.fail_altered(&mut chunk.write()))
    }

    pub(super) fn fail_altered(&self, state: &mut State<D::File>) -> StoreError {
        self.fail(state, LOST_WRITE, io::Error::other("its checksums differ from those at its finalization"))
    }

    /// Fails a finalized replica whose disk has lost a write. This must precede a reopening, after which the loss would not show.
    ///
    /// # Errors
    /// If the replica is missing, has failed, or its table is unreadable.
    pub fn check_unaltered(&self, id: ChunkId) -> Result<()> {
        let chunk = self.find(id)?;
        if chunk.read().header.open {
            return Ok(());
        }
        self.with_unaltered_body(&chunk, ReadMode::MayBlock).map(drop)
    }

    /// Returns whether the table in memory shows that a finalized replica's disk has lost a write.
    #[must_use]
    pub fn is_altered(&self, id: ChunkId) -> bool {
        self.replicas.active(id).is_some_and(|chunk| chunk.read().has_altered_table())
    }

    /// Reads a table from the device, and returns whether it shows a lost write. Changes nothing. Returns `None` without reading
    /// if the replica is packed or unsynced, and after an error.
    #[must_use]
    pub fn has_lost_write(&self, id: ChunkId) -> Option<bool> {
        // A record cannot be older than its head, which holds the table.
        let chunk = self.location_of(id).is_none().then(|| self.peek(id))?.ok()?;
        let state = chunk.read();
        if state.lifecycle != Lifecycle::Present || state.dirty() {
            return None;
        }
        let file = self.disk.open_past_cache(&chunk_path(id)).ok()?;
        let (bytes, blocks) = read_whole_table(&file, &state.header, state.blocks).ok()?;
        let (table, _) = Table::load(&bytes, id, blocks);
        Some(is_altered(&state.header, &table) || differs(&table, state.known_digest()))
    }

    /// Marks the replica as open, and erases the digest of an own file durably. Costs such a file one sync for each reopening that
    /// leads to a write.
    pub(super) fn before_data_change(&self, state: &mut State<D::File>) -> Result<()> {
        // The header may still be finalized, if the master has lost that record and continues the write epoch. In a pack, one record
        // holds the header and the changed data.
        state.header.open |= state.packed.is_some();
        if state.header.digest == NO_DIGEST || state.packed.is_some() {
            return Ok(());
        }
        let Some(file) = state.file() else { return Ok(()) };
        (state.header.digest, state.header.open) = (NO_DIGEST, true);
        if let Err(error) = self.write_slot(state, &file).and_then(|()| self.sync_file(&file)) {
            return Err(self.fail(state, "cannot reopen a finalized chunk", error));
        }
        state.mark_synced();
        Ok(())
    }

    /// Restores the lost checksums of a finalized replica, if its digest proves that the data is intact (I13). Returns
    /// whether it did. Durable with the next sync.
    ///
    /// # Errors
    /// When the chunk is not here or its table is unreadable. After a write error the replica has failed.
    pub fn restore_table(&self, id: ChunkId) -> Result<bool> {
        let chunk = self.find(id)?;
        let mut state = self.lock_open(&chunk)?;
        let digest = state.header.digest;
        let damaged = |body: &&mut Body<_>| digest != NO_DIGEST && body.table.has_lost_entries();
        let Some(body) = state.body.as_mut().filter(damaged) else { return Ok(false) };
        let Some(table) = recomputed(body, digest) else { return Ok(false) };
        let sectors: Vec<usize> = (0..table.sectors()).collect();
        body.table = table;
        let written = write_sectors(&*body.file, id, &body.table, &sectors);
        state.writes += 1;
        written.map_err(|error| self.fail(&mut state, "cannot write a chunk's checksums", error))?;
        log::warn!(chunk:% = id; "restored a corrupt checksum table from the data and the header's digest");
        Ok(true)
    }
}
