//! The chunk store: one disk's replicas. It owns every byte under the disk's root, verifies whatever
//! enters or leaves, and knows what of it is durable. It does not know who may read or write, orders
//! nothing between servers, and deletes nothing on its own.
//!
//! All calls are synchronous and may be made from any number of threads; calls on different chunks run
//! in parallel, reads of one chunk too. Calls may wait for the disk, but for a read with
//! [`ReadMode::CachedOnly`].
//!
//! Lock order: a chunk's `syncing`, the fence log, a chunk's `state`, the evidence, the index, the packs, then any of the
//! small ones (a shard of the replica table, the list of open files, the pool), which are held for a moment and under
//! which nothing is locked. `maintaining` comes before all of them.
//!
//! Invariants kept here: I2 (versions), I12 and I13 (checksums), I22 (failed syncs).

mod zero;
mod block_ops;
mod chunk;
mod clone;
mod close;
mod compact;
mod compare;
mod error;
mod evidence;
mod fence;
mod file;
mod finalized;
mod disk_set;
mod header;
mod index;
mod layout;
mod repair;
mod metrics;
mod open_files;
mod pack;
mod packed;
mod pieces;
mod pool;
mod progress;
mod punch;
mod read;
mod record;
mod recover;
mod replicas;
mod resting;
mod space;
mod summary;
mod scan;
mod scrub;
mod header_scan;
mod sync;
mod table;
mod trash;
mod syncfs;
mod write;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use dfs_disk::Disk;
use dfs_proto::ids::{ChunkId, OsBootId};
use dfs_proto::units::ChunkSize;

pub use self::block_ops::Durability;
pub use self::close::{Contents, ToClose};
pub use self::disk_set::{Fleet, load_all};
pub use self::error::{Damage, OpenError, StoreError};
pub use self::evidence::{BadPart, Evidence};
pub use self::header::{Header, HeaderChange};
pub use self::header_scan::{Survey, Whose, survey, survey_label};
pub(crate) use self::layout::LABEL;
pub use self::layout::chunk_path as chunk_file;
pub use self::metrics::Metrics;
pub use self::packed::Stored;
pub use self::pieces::Write;
pub use self::progress::Progress;
pub use self::read::{ReadBlocks, ReadMode, TableCopy, Verified};
pub use self::record::{Label, Mhwm};
pub use self::recover::{Expect, Opened};
pub use self::repair::{Mended, Stock};
pub use self::scan::{Pace, Unfit};
pub use self::scrub::Scrubbed;
pub(crate) use self::space::reserve_of;
pub use self::trash::StoreSpace;

use self::chunk::{Chunk, Place, locked};
pub(crate) use self::error::is_ours;
use self::evidence::Ring;
use self::fence::Fences;
use self::header::Slots;
use self::index::Index;
use self::metrics::Counters;
use self::open_files::OpenFiles;
use self::pack::Packs;
use self::packed::Removals;
use self::pool::Pool;
use self::replicas::Replicas;
use self::space::Room;
use self::syncfs::WholeSync;
use self::trash::Trash;

/// What an operator can choose about a store.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    pub chunk_size: ChunkSize,
    /// Chunk files kept open. For a moment there may be twice as many: leave room under the limit of
    /// descriptors.
    pub open_files: usize,
    /// A replica whose bytes end within this limit is stored in a pack. At most 64 KiB; 0 creates no packed replicas.
    pub pack_limit: u32,
    /// The size at which a pack is full, from 32 KiB to 64 MiB.
    pub pack_size: u32,
}

impl Default for StoreConfig {
    fn default() -> StoreConfig {
        // A table of a small chunk is 512 bytes and of a full one 64 KiB: between 4 and 512 MiB. Fewer would
        // have the disk synced more often than the kernel would by itself, while many small files are made.
        StoreConfig {
            chunk_size: ChunkSize::DEFAULT,
            open_files: 8192,
            pack_limit: 64 << 10,
            pack_size: 16 << 20,
        }
    }
}

/// One disk's replicas.
pub struct Store<D: Disk> {
    disk: D,
    label: Label,
    config: StoreConfig,
    replicas: Replicas<D::File>,
    packs: Packs<D>,
    index: Index<D>,
    removals: Removals,
    /// Held during maintenance. Counts its rounds.
    maintaining: Mutex<u64>,
    /// Wall-clock seconds at the last maintenance.
    now_s: AtomicU32,
    open: OpenFiles<D::File>,
    fences: Mutex<Fences<D::File>>,
    mhwm: Mutex<Mhwm>,
    hb_ctr: Mutex<u64>,
    room: Room,
    pool: Arc<Pool>,
    counters: Counters,
    trash: Trash,
    evidence: Mutex<Ring<D::File>>,
    /// A sync failed: what this disk says is durable may not be.
    suspect: AtomicBool,
    /// One failed before this process began. The kernel tells nobody twice: no sync can be believed any more.
    cache_alone: bool,
    os_boot: OsBootId,
    whole_sync: WholeSync,
}

impl<D: Disk> std::fmt::Debug for Store<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("label", &self.label)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl<D: Disk> Store<D> {
    /// Makes an empty disk: label, directories, counters. [`Store::open`] follows.
    ///
    /// # Errors
    /// When the directory is a dfs disk already, or was one.
    pub fn init(disk: &D, label: &Label) -> Result<(), OpenError> {
        recover::init(disk, label)
    }

    /// Takes the disk into use: [`Store::load`] and [`Store::begin`] in one.
    ///
    /// # Errors
    /// Every one refuses the disk; none has changed a chunk.
    pub fn open(disk: D, expect: Expect, config: StoreConfig) -> Result<(Store<D>, Opened), OpenError> {
        let (store, opened) = Store::load(disk, expect, config, Pace::ALONE)?;
        store.begin(0)?;
        Ok((store, opened))
    }

    /// Takes the disk's lock, checks whose it is, and lists its replicas. Without an index that can take long, and
    /// whoever is killed meanwhile leaves the disk as clean as it was: it may be read, and not written before
    /// [`Store::begin`].
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn load(
        disk: D,
        expect: Expect,
        config: StoreConfig,
        pace: Pace<'_>,
    ) -> Result<(Store<D>, Opened), OpenError> {
        recover::load(disk, expect, config, pace)
    }

    /// Raises the boot counter, to `at_least` if that is more: an end without [`Store::mark_clean_shutdown`] is an unclean
    /// one from here on.
    ///
    /// # Errors
    /// When it could not be written.
    pub fn begin(&self, at_least: u64) -> Result<(), OpenError> {
        let mut hb_ctr = locked(&self.hb_ctr);
        let next = at_least.max(*hb_ctr + 1);
        record::write_hb_ctr(&self.disk, next).map_err(OpenError::io("cannot write the start counter"))?;
        *hb_ctr = next;
        drop(hb_ctr);
        locked(&self.fences).keep_room();
        Ok(())
    }

    #[must_use]
    pub fn label(&self) -> &Label {
        &self.label
    }

    /// Makes a replica known. Its file comes with the first write, or not at all.
    ///
    /// # Errors
    /// `Exists` when there is one.
    pub fn create(&self, header: Header) -> Result<(), StoreError> {
        let id = header.chunk;
        let mut entries = self.replicas.shard(id).write();
        if entries.contains(id) {
            return Err(StoreError::Exists(id));
        }
        entries.active.insert(id, Arc::new(Chunk::new(header, Place::Unborn, Slots::NONE, 0)));
        Ok(())
    }

    /// Whether the replica is known here, with or without a file.
    #[must_use]
    pub fn contains(&self, id: ChunkId) -> bool {
        self.replicas.shard(id).read().contains(id)
    }

    /// Whether the replica has a file: something was written to it.
    ///
    /// # Errors
    /// When the chunk is not here, or failed.
    pub fn has_file(&self, id: ChunkId) -> Result<bool, StoreError> {
        let chunk = self.find(id)?;
        let state = chunk.read();
        state.usable()?;
        Ok(state.place == Place::Here)
    }

    /// Whether the replica's file is where it has to be, asked of the filesystem: an open descriptor of a file
    /// that somebody removed does not count. One that only zeros were written to needs none.
    #[must_use]
    pub fn is_on_disk(&self, id: ChunkId) -> bool {
        let is_there = |path: &str| self.disk.exists(path).unwrap_or(false);
        let location = match self.replicas.active(id) {
            Some(chunk) => {
                let state = chunk.read();
                if state.place != Place::Here {
                    return state.place == Place::Unborn;
                }
                state.location()
            }
            None if self.contains(id) => self.location_of(id),
            None => return false,
        };
        let Some(location) = location else { return is_there(&layout::chunk_path(id)) };
        let packs_exist =
            [location.pack, location.data_pack].iter().all(|pack| is_there(&layout::pack_path(*pack)));
        // A compaction may have moved the replica meanwhile.
        packs_exist || (self.location_of(id) != Some(location) && self.is_on_disk(id))
    }

    /// How many replicas there are.
    #[must_use]
    pub fn count(&self) -> u64 {
        let (active, resting) = self.replicas.counts();
        active + resting
    }

    /// Returns how many replicas have only a compact entry in memory.
    #[must_use]
    pub fn resting(&self) -> u64 {
        self.replicas.counts().1
    }

    /// The ids of all replicas, in order.
    #[must_use]
    pub fn ids(&self) -> Vec<ChunkId> {
        self.replicas.ids(ChunkId(0), usize::MAX)
    }

    /// Highest term and index heard of.
    #[must_use]
    pub fn mhwm(&self) -> Mhwm {
        *locked(&self.mhwm)
    }

    /// Raises the marks, durably; within a generation none ever goes down.
    ///
    /// # Errors
    /// When they could not be written: the old ones are still there.
    pub fn set_mhwm(&self, to: Mhwm) -> Result<(), StoreError> {
        let mut mhwm = locked(&self.mhwm);
        let new = mhwm.raised_to(to);
        if new != *mhwm {
            record::write_mhwm(&self.disk, new)
                .map_err(StoreError::full_or_io("cannot write the metadata high-water mark"))?;
            *mhwm = new;
        }
        Ok(())
    }

    /// The boot counter: raised by [`Store::begin`] and by [`Store::next_hb_ctr`], never lower than before
    /// unless the disk was restored from an old image.
    #[must_use]
    pub fn hb_ctr(&self) -> u64 {
        *locked(&self.hb_ctr)
    }

    /// Raises the boot counter, durably, for another registration of the same process.
    ///
    /// # Errors
    /// When it could not be written.
    pub fn next_hb_ctr(&self) -> Result<u64, StoreError> {
        let mut hb_ctr = locked(&self.hb_ctr);
        record::write_hb_ctr(&self.disk, *hb_ctr + 1)
            .map_err(StoreError::full_or_io("cannot write the start counter"))?;
        *hb_ctr += 1;
        Ok(*hb_ctr)
    }

    /// Syncs everything and says so on the disk. Nothing may be written afterwards.
    ///
    /// # Errors
    /// When something could not be synced, or a sync failed before: the end is then not a clean one.
    pub fn mark_clean_shutdown(&self) -> Result<(), StoreError> {
        if self.suspect() {
            let source = std::io::ErrorKind::ReadOnlyFilesystem.into();
            return Err(StoreError::Io { what: "cannot mark a clean shutdown after a failed sync", source });
        }
        self.packs.sync().inspect_err(|_| self.distrust()).map_err(StoreError::io("cannot sync a pack"))?;
        self.sync_open_files()?;
        self.prepare_next_start()?;
        record::mark_clean(&self.disk, self.hb_ctr())
            .map_err(StoreError::io("cannot update the clean-shutdown marker"))
    }

    /// Whether a sync has failed on this disk: nothing more is to be written to it.
    #[must_use]
    pub fn suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    /// A sync failed, or too much else: nothing more is written. The next process under this kernel must know as well.
    pub fn distrust(&self) {
        if self.suspect.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Err(error) = record::mark_suspect(&self.disk, self.os_boot) {
            log::error!("cannot record a failed sync: {error}; reboot before restarting this server");
        }
    }

    /// The counters since the disk was opened.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        self.counters.snapshot()
    }
}
