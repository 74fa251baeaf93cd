//! Removes replicas: to the trash, which is emptied later, or to quarantine, which only an operator empties. The caller
//! decides that a replica may be removed (I17); this module never infers it.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_disk::{Disk, DiskFile, Entry, Open, Space};
use dfs_proto::ids::ChunkId;
use parking_lot::Mutex;

use super::Store;
use super::chunk::{Lifecycle, blocks_of_len};
use super::error::{Result, StoreError};
use super::layout::{TRASH, chunk_dir, chunk_path, trash_name, trash_number};
use super::space::reserve_of;

/// The space of a disk, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreSpace {
    pub total: u64,
    /// Includes the reserve.
    pub free: u64,
    /// The space that emptying the trash would free.
    pub trash: u64,
    /// The space that the compactions which are due would free.
    pub garbage: u64,
    /// Reserved for headers and repairs. Writes stop when `free` falls to this.
    pub reserve: u64,
}

#[derive(Debug, Default)]
pub(super) struct Trash {
    pub(super) bytes: AtomicU64,
    /// Numbers the files that this process removes. Combined with the start counter, this makes their names unique.
    next: AtomicU64,
    /// Held while the trash is emptied, so that this occupies only one disk thread.
    emptying: Mutex<()>,
}

/// Returns the bytes that a file in the trash counts for.
pub(super) fn trashed_bytes<D: Disk>(disk: &D, entry: &Entry) -> u64 {
    if entry.name.ends_with(".pack") {
        entry.len
    } else {
        own_bytes(disk, &entry.name, blocks_of_len(entry.len))
    }
}

/// Returns the size of a chunk file in the trash, without the blocks that other files keep in use.
fn own_bytes<D: Disk>(disk: &D, name: &str, blocks: u32) -> u64 {
    let file = disk.traits().reflinks.then(|| disk.open(&format!("{TRASH}/{name}"), Open::Existing).ok());
    let shared =
        file.flatten().iter().flat_map(DiskFile::shared_ranges).map(|it| it.range.end - it.range.start).sum();
    let block = u64::from(dfs_proto::units::BLOCK_SIZE);
    (u64::from(blocks) * block).saturating_sub(shared).max(block * u64::from(blocks.min(1)))
}

impl<D: Disk> Store<D> {
    /// Moves the replica to the trash. `now_s` is the wall-clock time, recorded in the name for operators.
    ///
    /// A packed replica reaches the trash with its pack, when that is compacted. A power cut may bring the replica
    /// back, and the deletion is then ordered again.
    ///
    /// # Errors
    /// If the replica is missing or cannot be moved. In the second case it stays.
    pub fn trash(&self, id: ChunkId, now_s: u64) -> Result<()> {
        let name = self.new_name(now_s, id);
        let blocks = self.remove_replica(id, &format!("{TRASH}/{name}"), true)?.unwrap_or(0);
        self.trash.bytes.fetch_add(own_bytes(&self.disk, &name, blocks), Ordering::Relaxed);
        Ok(())
    }

    /// Unlinks the replica at once. For use when enough equally good replicas exist elsewhere.
    ///
    /// # Errors
    /// If the replica is missing or cannot be moved. In the second case it stays. A file that was moved but not
    /// unlinked is removed with the trash.
    pub fn discard(&self, id: ChunkId) -> Result<()> {
        let name = format!("{TRASH}/{}", self.new_name(0, id));
        if self.remove_replica(id, &name, false)?.is_none() {
            return Ok(());
        }
        // The move must be durable before the unlink, as in `empty_trash`.
        self.disk.sync_dir(TRASH).map_err(StoreError::io("cannot sync the trash"))?;
        self.disk.remove(&name).map_err(StoreError::io("cannot unlink a chunk"))
    }

    /// Returns a unique name for a removed file.
    fn new_name(&self, at_s: u64, id: ChunkId) -> String {
        trash_name(at_s, id, self.next_trash_number())
    }

    pub(super) fn next_trash_number(&self) -> u64 {
        self.hb_ctr() << 32 | self.trash.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a mark that is above the numbers of all files now in the trash. Files trashed later get this number or a
    /// higher one.
    #[must_use]
    pub fn trash_mark(&self) -> u64 {
        self.hb_ctr() << 32 | self.trash.next.load(Ordering::Relaxed)
    }

    /// Removes a replica, and moves its own file to `to`. Returns the file's block count, or `None` if it had no own
    /// file, as after an aborted backfill that wrote nothing.
    fn remove_replica(&self, id: ChunkId, to: &str, keep: bool) -> Result<Option<u32>> {
        let chunk = self.find_to_remove(id)?;
        let _one = chunk.syncing.lock();
        let mut state = chunk.write();
        if state.lifecycle == Lifecycle::Removed {
            return Err(StoreError::NoChunk(id));
        }
        if let Some(location) = state.location() {
            let deleted = self.packs.delete(id, location, keep);
            deleted.map_err(StoreError::full_or_io("cannot delete a packed chunk"))?;
        }
        let mut moved = state.packed.take().is_none() && state.lifecycle != Lifecycle::Uncreated;
        if moved {
            // A failing disk must still delete. If a record comes back, the deletion is ordered again.
            if let Err(error) = self.packs.sync_deferred() {
                log::warn!(chunk:% = id; "cannot sync the packs before a deletion: {error}");
                self.check_packs();
            }
            match self.disk.rename(&chunk_path(id), to) {
                // A lost file must not keep the chunk from getting a new replica here.
                Err(_) if matches!(self.disk.exists(&chunk_path(id)), Ok(false)) => moved = false,
                renamed => renamed.map_err(StoreError::full_or_io("cannot move a chunk file"))?,
            }
            self.removals.add(id);
            if state.indexed {
                self.index.forget(id);
            }
        }
        state.lifecycle = Lifecycle::Removed;
        state.body = None;
        state.synced = state.writes;
        self.replicas.shard(id).write().active.remove(&id);
        Ok(moved.then_some(state.blocks))
    }

    /// Unlinks the files that were trashed before [`Store::trash_mark`] returned `mark`, and returns their number.
    /// Leaves foreign files alone. Does nothing while another thread empties the trash.
    ///
    /// Age is not taken from the wall clock, because a clock that is set forward would empty the trash at once.
    ///
    /// # Errors
    /// The first failure. The remaining files are left for the next call.
    pub fn empty_trash(&self, mark: u64) -> Result<u64> {
        let Some(_emptying) = self.trash.emptying.try_lock() else { return Ok(0) };
        // The moves must be durable first, or a power cut could bring an unlinked file back under its old name.
        self.disk.sync_dir(TRASH).map_err(StoreError::io("cannot sync the trash"))?;
        let mut unlinked = 0;
        for entry in self.disk.list(TRASH).map_err(StoreError::io("cannot list the trash"))? {
            if trash_number(&entry.name).is_some_and(|number| number < mark) {
                let data = trashed_bytes(&self.disk, &entry);
                let path = format!("{TRASH}/{}", entry.name);
                self.disk.remove(&path).map_err(StoreError::io("cannot unlink a chunk"))?;
                let less = |bytes: u64| Some(bytes.saturating_sub(data));
                let _ = self.trash.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, less);
                unlinked += 1;
            } else if trash_number(&entry.name).is_some() && self.traits().reflinks {
                // A file's own bytes grow while it is in the trash. A count of 0 would keep a full disk from emptying it.
                self.trash.bytes.fetch_max(1, Ordering::Relaxed);
            }
        }
        Ok(unlinked)
    }

    /// Returns the disk's space.
    ///
    /// # Errors
    /// If the filesystem cannot report it.
    pub fn space(&self) -> Result<StoreSpace> {
        let space = self.disk.space().map_err(StoreError::io("cannot query free space"))?;
        self.disk.refresh(space);
        let Space { total, free } = space;
        Ok(StoreSpace {
            total,
            free,
            trash: self.trash.bytes.load(Ordering::Relaxed),
            garbage: self.packs.garbage.load(Ordering::Relaxed),
            reserve: reserve_of(space),
        })
    }

    /// Makes the removal of a replica durable.
    ///
    /// # Errors
    /// If a sync fails.
    pub fn sync_removal(&self, id: ChunkId) -> Result<()> {
        self.sync_moves(id).map_err(StoreError::io("cannot sync a chunk directory"))?;
        let deferred = self.packs.sync_deferred();
        self.check_packs();
        deferred.map_err(StoreError::full_or_io("cannot sync a pack"))?;
        self.sync_packs()
    }

    /// Makes the removal of files from a chunk's directory durable.
    pub(super) fn sync_moves(&self, id: ChunkId) -> io::Result<()> {
        self.disk.sync_dir(TRASH)?;
        self.disk.sync_dir(&chunk_dir(id))
    }
}
