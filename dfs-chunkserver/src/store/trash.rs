//! Taking replicas away: into the trash, from which they are unlinked later, or into quarantine, from
//! which only a person takes them. That they may go is the caller's knowledge (I17); nothing here infers.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, TryLockError};

use dfs_disk::{Disk, Entry, Space};
use dfs_proto::ids::ChunkId;

use super::Store;
use super::chunk::{Place, blocks_of_len, locked};
use super::error::StoreError;
use super::layout::{STRAYS, TRASH, chunk_dir, chunk_path, trash_name, trash_number};
use super::recover::make_strays;
use super::space::reserve_of;

/// Bytes of a disk as its owner sees them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreSpace {
    pub total: u64,
    /// Free now, the reserve included.
    pub free: u64,
    /// What the trash would give back.
    pub trash: u64,
    /// Kept for headers and repair: writes stop when `free` is down to this.
    pub reserve: u64,
}

#[derive(Debug, Default)]
pub(super) struct Trash {
    pub(super) bytes: AtomicU64,
    /// Files put there by this process: keeps its names apart, and the disk's boot counter keeps processes apart.
    next: AtomicU64,
    /// Held while the trash is emptied, so that this occupies only one disk thread.
    emptying: Mutex<()>,
}

/// Returns the bytes that a file in the trash counts for.
pub(super) fn trashed_bytes(entry: &Entry) -> u64 {
    let blocks = u64::from(blocks_of_len(entry.len));
    if entry.name.ends_with(".pack") { entry.len } else { blocks * u64::from(dfs_proto::units::BLOCK_SIZE) }
}

impl<D: Disk> Store<D> {
    /// Moves the replica into the trash. `now_s`, a wall-clock time, tells people when that was.
    /// A packed replica gets there with its pack, when that is compacted.
    /// After a power cut it may be back: the deletion is then ordered again.
    ///
    /// # Errors
    /// When it is not here, or could not be moved: it then stays.
    pub fn trash(&self, id: ChunkId, now_s: u64) -> Result<(), StoreError> {
        let blocks = self.take_away(id, &format!("{TRASH}/{}", self.new_name(now_s, id)), true)?.unwrap_or(0);
        self.trash
            .bytes
            .fetch_add(u64::from(blocks) * u64::from(dfs_proto::units::BLOCK_SIZE), Ordering::Relaxed);
        Ok(())
    }

    /// Unlinks the replica: others are as good, and enough.
    ///
    /// # Errors
    /// When it is not here, or could not be moved: it then stays. One that could be moved goes with the trash.
    pub fn discard(&self, id: ChunkId) -> Result<(), StoreError> {
        let name = format!("{TRASH}/{}", self.new_name(0, id));
        if self.take_away(id, &name, false)?.is_none() {
            return Ok(());
        }
        // As in `empty_trash`.
        self.disk.sync_dir(TRASH).map_err(StoreError::io("cannot sync the trash"))?;
        self.disk.remove(&name).map_err(StoreError::io("cannot unlink a chunk"))
    }

    /// Moves the replica into `strays`, durably.
    ///
    /// # Errors
    /// When it is not here, or could not be moved: it then stays.
    pub fn quarantine(&self, id: ChunkId) -> Result<(), StoreError> {
        let name = format!("{STRAYS}/{}", self.new_name(0, id));
        make_strays(&self.disk).map_err(StoreError::io("cannot create a directory"))?;
        let chunk = self.find_to_remove(id)?;
        let mut state = chunk.write();
        if state.packed.is_some() {
            state.usable()?;
            self.open_body(&chunk, &mut state)?;
            self.unpack(&mut state)?;
        }
        drop(state);
        self.take_away(id, &name, true)?;
        self.packs.sync().inspect_err(|_| self.distrust()).map_err(StoreError::io("cannot sync a pack"))?;
        log::warn!(chunk:% = id, file = name; "moved a replica to quarantine");
        self.disk.sync_dir(STRAYS).map_err(StoreError::io("cannot sync a directory"))
    }

    /// A name that no file that was taken away has.
    fn new_name(&self, at_s: u64, id: ChunkId) -> String {
        trash_name(at_s, id, self.next_trash_number())
    }

    pub(super) fn next_trash_number(&self) -> u64 {
        self.hb_ctr() << 32 | self.trash.next.fetch_add(1, Ordering::Relaxed)
    }

    /// What is put into the trash from now on has this number or a higher one; all that is there has a lower one.
    #[must_use]
    pub fn trash_mark(&self) -> u64 {
        self.hb_ctr() << 32 | self.trash.next.load(Ordering::Relaxed)
    }

    /// Its blocks, if it had its own file: a copy that was broken off may have brought nothing.
    fn take_away(&self, id: ChunkId, to: &str, keep: bool) -> Result<Option<u32>, StoreError> {
        let chunk = self.find_to_remove(id)?;
        let _one = locked(&chunk.syncing);
        let mut state = chunk.write();
        if state.place == Place::Gone {
            return Err(StoreError::NoChunk(id));
        }
        if let Some(location) = state.location() {
            self.packs
                .delete(id, location, keep)
                .map_err(StoreError::full_or_io("cannot delete a packed chunk"))?;
        }
        let mut moved = state.packed.take().is_none() && state.place != Place::Unborn;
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
        state.place = Place::Gone;
        state.body = None;
        state.synced = state.writes;
        self.replicas.shard(id).write().active.remove(&id);
        Ok(moved.then_some(state.blocks))
    }

    /// Unlinks what was put into the trash before [`Store::trash_mark`] said `mark`. No clock says how old that is: one
    /// that is set ahead would empty the trash at once. Names that are not ours are left alone. Says how many files
    /// went. Does nothing while another thread empties the trash.
    ///
    /// # Errors
    /// The first failure; the rest is left for the next time.
    pub fn empty_trash(&self, mark: u64) -> Result<u64, StoreError> {
        let emptying = self.trash.emptying.try_lock();
        if matches!(emptying, Err(TryLockError::WouldBlock)) {
            return Ok(0);
        }
        // The moves first: a name unlinked here must not come back elsewhere after a power cut.
        self.disk.sync_dir(TRASH).map_err(StoreError::io("cannot sync the trash"))?;
        let mut gone = 0;
        for entry in self.disk.list(TRASH).map_err(StoreError::io("cannot list the trash"))? {
            if trash_number(&entry.name).is_some_and(|number| number < mark) {
                self.disk
                    .remove(&format!("{TRASH}/{}", entry.name))
                    .map_err(StoreError::io("cannot unlink a chunk"))?;
                let data = trashed_bytes(&entry);
                let less = |bytes: u64| Some(bytes.saturating_sub(data));
                let _ = self.trash.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
                gone += 1;
            }
        }
        Ok(gone)
    }

    /// The disk's space.
    ///
    /// # Errors
    /// When the filesystem can't say.
    pub fn space(&self) -> Result<StoreSpace, StoreError> {
        let space = self.disk.space().map_err(StoreError::io("cannot query free space"))?;
        let Space { total, free } = space;
        Ok(StoreSpace {
            total,
            free,
            trash: self.trash.bytes.load(Ordering::Relaxed),
            reserve: reserve_of(space),
        })
    }

    /// Syncs the directory of a chunk that was moved away, for a caller that wants the move durable.
    ///
    /// # Errors
    /// When the sync fails.
    pub fn sync_removal(&self, id: ChunkId) -> Result<(), StoreError> {
        self.sync_moves(id).map_err(StoreError::io("cannot sync a chunk directory"))?;
        let deferred = self.packs.sync_deferred();
        self.check_packs();
        deferred.map_err(StoreError::full_or_io("cannot sync a pack"))?;
        self.packs.sync().inspect_err(|_| self.distrust()).map_err(StoreError::io("cannot sync a pack"))
    }

    /// Makes the removal of files from a chunk's directory durable.
    pub(super) fn sync_moves(&self, id: ChunkId) -> io::Result<()> {
        self.disk.sync_dir(TRASH)?;
        self.disk.sync_dir(&chunk_dir(id))
    }
}
