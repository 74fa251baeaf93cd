//! Copies a replica from one disk's store to another's, with its header and checksums.
//!
//! The copy appears at once, complete and durable. A large one is written under `incoming` and then renamed, and a packed
//! one is a single record. The caller must keep all changes away from the source meanwhile.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::chunk::{Body, Chunk, Lifecycle};
use super::error::{Result, StoreError};
use super::file::ChunkFile;
use super::finalized::erase_outdated_digest;
use super::header::{Header, Slots};
use super::layout::{BLOCK, INCOMING, chunk_dir, chunk_path, data_at, index, small};
use super::packed::{Cause, write_blocks};
use super::read::{ReadMode, matches};
use super::sharing::write_beside;
use super::table::{HOLE, Table};

/// A replica as its copy must be.
#[derive(PartialEq, Eq, Debug)]
pub struct Exported {
    header: Header,
    /// The block table: one entry for each block that the file's length covers.
    entries: Vec<u32>,
    /// The verified data of a packed replica.
    packed: Option<Bytes>,
    /// The time of the last change. A rebuild of the namespace takes a file's path from its newest replica.
    modified: Option<SystemTime>,
    /// Other files use some of its blocks.
    pub is_shared: bool,
}

impl Exported {
    #[must_use]
    pub fn chunk(&self) -> ChunkId {
        self.header.chunk
    }

    /// Returns the size of its data.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.entries.iter().filter(|entry| **entry != HOLE).count() as u64 * u64::from(BLOCK_SIZE)
    }

    /// Returns whether its data must go through [`Store::stage`].
    #[must_use]
    pub fn needs_staging(&self) -> bool {
        self.packed.is_none()
    }

    /// Returns the offset of the first block with data at or after `offset`.
    #[must_use]
    pub fn next_data(&self, offset: u32) -> Option<u32> {
        let blocks = (0..).zip(&self.entries).skip(index(offset / BLOCK_SIZE));
        blocks.filter(|(_, entry)| **entry != HOLE).map(|(block, _)| block * BLOCK_SIZE).next()
    }
}

fn staged_path(id: ChunkId) -> String {
    format!("{INCOMING}/{id}")
}

/// Removes the partial copies that an earlier process left. Their sources are untouched.
pub(super) fn clear_incoming<D: Disk>(disk: &D) {
    for entry in disk.names(INCOMING).unwrap_or_default() {
        if let Err(error) = disk.remove(&format!("{INCOMING}/{}", entry.name)) {
            log::warn!(file = entry.name; "cannot remove a partial copy: {error}");
        }
    }
}

impl<D: Disk> Store<D> {
    /// Describes a replica for a copy.
    ///
    /// # Errors
    /// If the replica has no file, is unreadable or may be outdated, or if it is packed and corrupt.
    pub fn export(&self, id: ChunkId) -> Result<Exported> {
        if self.may_be_outdated(id) {
            return Err(StoreError::Invalid);
        }
        let chunk = self.find(id)?;
        let state = self.with_unaltered_body(&chunk, ReadMode::MayBlock)?;
        let Body { file, table, .. } = state.body.as_ref().ok_or(StoreError::NoChunk(id))?;
        let modified = match &**file {
            ChunkFile::Own(file) => file.modified(),
            ChunkFile::Packed(_) => {
                Some(SystemTime::UNIX_EPOCH + Duration::from_secs(state.header.written_s.into()))
            }
        };
        let is_shared = matches!(&**file, ChunkFile::Own(file) if !file.shared_ranges().is_empty());
        let entries = (0..state.blocks.max(table.extent())).map(|block| table.get(block)).collect();
        let len = table.extent() * BLOCK_SIZE;
        let (mut header, is_packed) = (state.header.clone(), state.packed.is_some() && len > 0);
        if state.packed.is_some() && !is_packed {
            erase_outdated_digest(&mut header, table);
        }
        drop(state);
        self.limit_open_files();
        let packed = is_packed.then(|| self.read(id, 0, len, ReadMode::MayBlock)).transpose()?;
        Ok(Exported { header, entries, modified, is_shared, packed: packed.map(|blocks| blocks.data) })
    }

    /// Writes runs of whole blocks, each with its offset, to the partial copy. The first call creates it, and a later one
    /// without runs syncs it. Blocks that the replica `seed` has too are shared with it.
    ///
    /// # Errors
    /// `BadChecksum` if a block is not the replica's. After any error, the caller must call [`Store::unstage`].
    pub fn stage<'a>(
        &self,
        replica: &Exported,
        seed: Option<ChunkId>,
        runs: impl Iterator<Item = (u32, &'a [u8])>,
    ) -> Result<()> {
        let (id, cannot) = (replica.chunk(), StoreError::full_or_io("cannot write a replica's copy"));
        let known = self.staged.lock().get(&id).cloned();
        let mut runs = runs.peekable();
        if let Some(file) = known.as_ref().filter(|_| runs.peek().is_none()) {
            return self.sync_file(file).map_err(&cannot);
        }
        let file = known.map_or_else(|| self.begin_staging(id), Ok).map_err(&cannot)?;
        let seed = seed.and_then(|seed| self.file_and_table(seed)).filter(|(file, _)| file.view().is_none());
        for (offset, bytes) in runs {
            let first = offset / BLOCK_SIZE;
            let is_right = |(block, bytes): (u32, &[u8])| {
                replica.entries.get(index(block)).is_some_and(|entry| matches(*entry, bytes).is_ok())
            };
            if !(first..).zip(bytes.chunks(BLOCK)).all(is_right) {
                return Err(StoreError::BadChecksum { chunk: id, offset });
            }
            self.space_budget.take(&self.disk, bytes.len() as u64)?;
            write_beside(&*file, seed.as_ref().map(|(file, _)| &**file), first, bytes).map_err(&cannot)?;
            // Only a hint, which keeps the final sync short.
            let _ = file.start_writeback(data_at(first), bytes.len() as u64);
        }
        Ok(())
    }

    /// Creates the partial copy. Its descriptor stays open, so that the final sync reports every failed writeback.
    fn begin_staging(&self, id: ChunkId) -> io::Result<Arc<ChunkFile<D::File>>> {
        if !self.disk.exists(INCOMING)? {
            self.disk.create_dir_all(INCOMING)?;
            self.disk.sync_dir("")?;
        }
        let file = self.disk.open(&staged_path(id), Open::OrNew)?;
        file.set_len(0)?;
        let file = Arc::new(ChunkFile::Own(file));
        self.staged.lock().insert(id, Arc::clone(&file));
        Ok(file)
    }

    /// Removes the partial copy, if there is one. The next start removes any that stays.
    pub fn unstage(&self, id: ChunkId) {
        let _closed = self.staged.lock().remove(&id);
        let _ = self.disk.remove(&staged_path(id));
    }

    /// Makes the copy a durable replica of this store.
    ///
    /// # Errors
    /// `Exists` if the chunk has another replica here. After any error, the caller must call [`Store::evict`].
    pub fn import(&self, replica: &Exported) -> Result<()> {
        let id = replica.chunk();
        if self.contains(id) {
            return Err(StoreError::Exists(id));
        }
        if replica.header.is_fragment() {
            self.allow_fragments()?;
        }
        let imported = match &replica.packed {
            Some(data) => self.import_packed(replica, data),
            None => self.import_file(replica),
        };
        self.limit_open_files();
        imported
    }

    fn import_packed(&self, replica: &Exported, data: &[u8]) -> Result<()> {
        let id = replica.chunk();
        self.space_budget.take(&self.disk, replica.bytes())?;
        self.create(replica.header.clone())?;
        let chunk = self.find(id)?;
        let mut state = chunk.write();
        self.create_file(&chunk, &mut state, true)?;
        let body = state.body.as_mut().ok_or(StoreError::NoChunk(id))?;
        body.table = Table::of(&replica.entries);
        write_blocks(&*body.file, &body.table, data).map_err(StoreError::io("cannot copy a packed chunk"))?;
        state.writes += 1;
        self.commit(&mut state, Cause::Import)?;
        drop(state);
        self.sync(id, replica.header.seq_synced)
    }

    fn import_file(&self, replica: &Exported) -> Result<()> {
        let (id, blocks) = (replica.chunk(), small(replica.entries.len()));
        let cannot = StoreError::full_or_io("cannot complete a replica's copy");
        let file = self.staged.lock().remove(&id).ok_or(StoreError::NoChunk(id))?;
        let header = Header { written_s: 0, ..replica.header.clone() };
        let chunk = Chunk::new(header, Lifecycle::Present, Slots::NONE, blocks);
        let mut state = chunk.write();
        state.body = Some(Body::new(Arc::clone(&file), Table::of(&replica.entries)));
        self.write_initial_head(&mut state, &file)
            .and_then(|()| file.set_len(data_at(blocks)))
            .map_err(&cannot)?;
        if let (ChunkFile::Own(file), Some(time)) = (&*file, replica.modified) {
            // It is not worth failing the move for.
            let _ = file.set_modified(time);
        }
        self.sync_file(&file).map_err(&cannot)?;
        let slot_gen = state.slots.slot_gen;
        state.slots.synced(slot_gen);
        (state.body, state.has_preallocation) = (None, false);
        drop(state);
        self.index.before_create(&self.packs, id).map_err(&cannot)?;
        self.disk.rename(&staged_path(id), &chunk_path(id)).map_err(&cannot)?;
        self.replicas.shard(id).write().active.insert(id, Arc::new(chunk));
        let named = self.disk.sync_dir(&chunk_dir(id)).and_then(|()| self.disk.sync_dir(INCOMING));
        named.inspect_err(|_| self.mark_suspect()).map_err(&cannot)
    }

    /// Durably removes a replica that another disk has, if it is here. With a wall-clock time in seconds, it goes to the trash.
    ///
    /// # Errors
    /// If the replica may still be there after a power cut.
    pub fn evict(&self, id: ChunkId, trashed_s: Option<u64>) -> Result<()> {
        self.unstage(id);
        match trashed_s.map_or_else(|| self.discard(id), |now_s| self.trash(id, now_s)) {
            Ok(()) | Err(StoreError::NoChunk(_)) => self.sync_removal(id),
            Err(error) => Err(error),
        }
    }
}
