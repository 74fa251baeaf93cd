//! Changes to a replica other than client writes: turning a block into a hole, resolving a torn block, and updating the
//! header.

use std::sync::atomic::Ordering;

use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::ChunkId;

use super::Store;
use super::chunk::{Holes, State};
use super::error::{Damage, Result, StoreError};
use super::evidence::BadPart;
use super::finalized::may_be_torn;
use super::header::{Header, HeaderChange};
use super::layout::{BLOCK, data_at};
use super::packed::Cause;
use super::read::{matches, read_blocking};
use super::repair::evidence_of;
use super::table::{HOLE, entry_of, sector_of};
use super::write::write_sectors;

/// Whether a change is durable when the call returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Durable with the chunk's next sync.
    Later,
    Synced,
}

impl<D: Disk> Store<D> {
    /// Writes the header, if the chunk has a file.
    pub(super) fn header_to_file(&self, state: &mut State<D::File>) -> Result<()> {
        if state.packed.is_some() {
            return self.commit(state, Cause::Update);
        }
        let Some(file) = state.file() else { return Ok(()) };
        self.write_slot(state, &file).map_err(|err| self.fail(state, "cannot write a header", err))
    }

    /// Turns a block into a hole, regardless of its local checksum, because other members have a hole there.
    ///
    /// # Errors
    /// `Io` if the replica has failed permanently.
    pub fn repair_hole(&self, id: ChunkId, block: u32) -> Result<()> {
        let chunk = self.find(id)?;
        let mut state = self.lock_open(&chunk)?;
        if state.body.as_ref().is_none_or(|body| body.table.get(block) == HOLE) {
            return Ok(());
        }
        state.holes = Holes::Dirty;
        self.set_entry(&mut state, block, HOLE)
    }

    /// Accepts a torn block's current bytes and recomputes its checksum, because no member has a matching copy (rule
    /// B3). The caller must know that the process crashed or restarted. The old checksum is saved as evidence first.
    ///
    /// Returns false if the block already matches, or if no write can have torn it. In the second case it stays
    /// corrupt.
    ///
    /// # Errors
    /// - `Corrupt` if the block is unreadable (rule B4).
    /// - `NoSpace` if the disk is full. Nothing has changed.
    /// - `Io` if the replica has failed permanently.
    pub fn resolve_torn(&self, id: ChunkId, block: u32) -> Result<bool> {
        let chunk = self.find(id)?;
        let mut state = self.lock_open(&chunk)?;
        let Some(body) = state.body.as_ref().filter(|_| may_be_torn(&state)) else { return Ok(false) };
        let mut bytes = [0; BLOCK];
        if !read_blocking(body, block, &mut bytes) {
            return Err(StoreError::Corrupt { chunk: id, block, damage: Damage::Unreadable });
        }
        if matches(body.table.get(block), &bytes).is_ok() {
            return Ok(false);
        }
        let stored = body.table.get(block);
        let evidence = evidence_of(&state, BadPart::Block, data_at(block), stored, bytes.to_vec());
        // The bytes stay, and the master lists the file, so a full disk need not hold up the recovery.
        if let Err(error) = self.save_evidence(&mut [evidence]) {
            log::warn!("chunk {id}: cannot save the old checksum of block {block}: {error}");
        }
        self.set_entry(&mut state, block, entry_of(crc32c(&bytes)))?;
        self.counters.torn_resolved.add(1);
        log::warn!(chunk:% = id, block; "found a torn block; keeping its current contents");
        Ok(true)
    }

    fn set_entry(&self, state: &mut State<D::File>, block: u32, entry: u32) -> Result<()> {
        let id = state.header.chunk;
        let Some(body) = &mut state.body else { return Ok(()) };
        let (had, before) = (body.table.sectors(), body.table.get(block));
        body.table.set(block, entry);
        let sector = sector_of(block);
        let changed: Vec<usize> = if sector < had { vec![sector] } else { (had..=sector).collect() };
        state.writes += 1;
        state.blocks = state.blocks.max(block + 1);
        match write_sectors(&*body.file, id, &body.table, &changed) {
            // A power cut lost this table sector together with its allocation.
            Err(err) if err.kind() == std::io::ErrorKind::StorageFull && sector < had => {
                body.table.set(block, before);
                Err(StoreError::NoSpace)
            }
            Err(err) => Err(self.fail(state, "cannot write a chunk's checksums", err)),
            Ok(()) => self.commit(state, Cause::Repair),
        }
    }

    /// Returns the replica's current header.
    ///
    /// # Errors
    /// If the replica is missing. The header of a failed replica can still be read.
    pub fn header(&self, id: ChunkId) -> Result<Header> {
        Ok(self.find(id)?.read().header.clone())
    }

    /// Changes the header in memory, and in the file if there is one.
    ///
    /// On a suspect disk, a change with [`Durability::Later`] stays in memory: writing it would require a sync, which
    /// would fail the replica.
    ///
    /// # Errors
    /// `Older` if the version or the configuration would decrease (I2). Nothing has changed.
    pub fn set_header(&self, id: ChunkId, change: &HeaderChange, durability: Durability) -> Result<Header> {
        let chunk = self.find(id)?;
        let header = {
            let mut state = chunk.write();
            state.usable()?;
            let mut header = state.header.clone();
            if !change.apply(&mut header) {
                let Header { version, config, .. } = header;
                return Err(StoreError::Older { chunk: id, version, config });
            }
            if header != state.header && durability == Durability::Later && self.suspect() {
                state.header = header.clone();
                state.unwritten = Some(Box::new(header.clone()));
            } else if header != state.header {
                self.open_body(&chunk, &mut state)?;
                header.extent = state.header.extent;
                state.header = header.clone();
                match self.header_to_file(&mut state) {
                    // The replica's next record carries it, and no sync succeeds without one.
                    Err(StoreError::NoSpace) => {
                        state.header = header.clone();
                        state.unwritten = Some(Box::new(header.clone()));
                        state.writes += 1;
                    }
                    written => written?,
                }
            }
            header
        };
        chunk.used.store(true, Ordering::Relaxed);
        if durability == Durability::Synced {
            self.sync(id, header.seq_synced)?;
        }
        self.limit_open_files();
        Ok(header)
    }
}
