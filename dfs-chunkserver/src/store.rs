//! The chunk store: the replicas on one disk. It owns all files under the disk's root, verifies all data that enters or
//! leaves, and tracks which data is durable. It checks no permissions, orders nothing between servers, and deletes no
//! replica on its own.
//!
//! All calls are synchronous and may be made from any number of threads. Calls on different chunks run in parallel, and
//! so do reads of one chunk. Any call may block on the disk, except a read with [`ReadMode::CachedOnly`].
//!
//! Lock order: `maintaining`, a chunk's `syncing`, the fence log, a chunk's `state`, the evidence log, the index, the
//! packs, then the leaf locks (a shard of the replica table, the list of open files, the buffer pool). A leaf lock is
//! held briefly, and no other lock is taken under it.
//!
//! Invariants enforced here: I2 (versions), I12 and I13 (checksums), I22 (failed syncs).

mod zero;
mod block_ops;
mod chunk;
mod build;
mod clone;
mod finalize;
mod compact;
mod compare;
mod conflicts;
mod contents;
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
mod migrate;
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
mod sharing;
mod space;
mod summary;
mod scan;
mod scrub;
mod header_scan;
mod sync;
mod table;
mod transfer;
mod trash;
mod syncfs;
mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use dfs_disk::{Disk, DiskFile};
use dfs_proto::ids::{ChunkId, OsBootId};
use dfs_proto::units::ChunkSize;
use parking_lot::Mutex;

pub use self::block_ops::Durability;
pub use self::contents::Verified;
pub use self::disk_set::{LoadedDisks, load_all};
pub use self::error::{Damage, OpenError, StoreError};
pub use self::evidence::{BadPart, Evidence};
pub use self::finalize::{Contents, ToFinalize};
pub use self::header::{Header, HeaderChange};
pub use self::header_scan::{DiskIdentity, Survey, survey, survey_label};
pub use self::layout::chunk_path as chunk_file;
pub(crate) use self::layout::{DRAINING, LABEL};
pub use self::metrics::Metrics;
pub use self::packed::Stored;
pub use self::pieces::Write;
pub(crate) use self::progress::DAMAGED_SAVED;
pub use self::progress::ScrubMark;
pub use self::read::{ReadBlocks, ReadMode, TableCopy};
pub use self::record::{Label, Mhwm};
pub use self::recover::{Expect, Opened};
pub use self::repair::{RepairData, RepairOutcome};
pub use self::scan::{ScanOptions, Unfit};
pub use self::scrub::Scrubbed;
pub(crate) use self::space::{SHORT_RESERVES, reserve_of};
pub use self::transfer::Exported;
pub use self::trash::StoreSpace;

use self::chunk::{Chunk, Lifecycle};
pub(crate) use self::error::{Result, is_resource_exhaustion};
use self::evidence::Ring;
use self::fence::Fences;
use self::file::ChunkFile;
use self::header::Slots;
use self::index::Index;
use self::metrics::Counters;
use self::open_files::OpenFiles;
use self::pack::Packs;
use self::packed::Removals;
use self::pool::Pool;
use self::replicas::Replicas;
use self::space::SpaceBudget;
use self::syncfs::WholeSync;
use self::trash::Trash;

/// The settings of a store.
#[derive(Clone, Copy, Debug)]
pub struct StoreConfig {
    pub chunk_size: ChunkSize,
    /// The most chunk files to keep open. The count can briefly reach twice this, so the descriptor limit needs that
    /// much headroom.
    pub open_files: usize,
    /// A replica whose bytes end within this limit is stored in a pack. At most 64 KiB; 0 creates no packed replicas.
    pub pack_limit: u32,
    /// The size at which a pack is full, from 32 KiB to 64 MiB.
    pub pack_size: u32,
}

impl Default for StoreConfig {
    fn default() -> StoreConfig {
        // A checksum table takes 512 bytes for a small chunk and 64 KiB for a full one, so 8,192 open files take 4 to
        // 512 MiB. With fewer, creating many small files would sync the disk more often than the kernel does.
        StoreConfig {
            chunk_size: ChunkSize::DEFAULT,
            open_files: 8192,
            pack_limit: 64 << 10,
            pack_size: 16 << 20,
        }
    }
}

/// The replicas on one disk.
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
    was_clean: bool,
    space_budget: SpaceBudget,
    pool: Arc<Pool>,
    counters: Counters,
    trash: Trash,
    /// The partial copies under `incoming`. A leaf lock.
    staged: Mutex<BTreeMap<ChunkId, Arc<ChunkFile<D::File>>>>,
    evidence: Mutex<Ring<D::File>>,
    /// A sync has failed, so data that the disk reports as durable may not be.
    suspect: AtomicBool,
    /// A sync failed before this process started. The kernel reports an error only once, so no later sync can be
    /// trusted.
    suspect_at_start: bool,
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
    /// Initializes an empty disk with its label, directories and counters. Call [`Store::open`] next.
    ///
    /// # Errors
    /// If the directory is or was a dfs disk.
    pub fn init(disk: &D, label: &Label) -> Result<(), OpenError> {
        recover::init(disk, label)
    }

    /// Opens the disk for use: [`Store::load`], then [`Store::begin`].
    ///
    /// # Errors
    /// After any error the disk is not in use, and no chunk has changed.
    pub fn open(disk: D, expect: Expect, config: StoreConfig) -> Result<(Store<D>, Opened), OpenError> {
        let (store, opened) = Store::load(disk, expect, config, ScanOptions::SERIAL)?;
        store.begin(0)?;
        Ok((store, opened))
    }

    /// Locks the disk, checks its identity and lists its replicas. The store may be read, but not written until
    /// [`Store::begin`].
    ///
    /// Without an index this can take long. If the process is killed meanwhile, the clean-shutdown marker stays valid.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn load(
        disk: D,
        expect: Expect,
        config: StoreConfig,
        scan_options: ScanOptions<'_>,
    ) -> Result<(Store<D>, Opened), OpenError> {
        recover::load(disk, expect, config, scan_options)
    }

    /// Increments the start counter, or raises it to `at_least` if that is higher. From now on, an exit without
    /// [`Store::mark_clean_shutdown`] counts as unclean.
    ///
    /// # Errors
    /// If the counter cannot be written.
    pub fn begin(&self, at_least: u64) -> Result<(), OpenError> {
        let mut hb_ctr = self.hb_ctr.lock();
        let next = at_least.max(*hb_ctr + 1);
        record::write_hb_ctr(&self.disk, next).map_err(OpenError::io("cannot write the start counter"))?;
        *hb_ctr = next;
        drop(hb_ctr);
        transfer::clear_incoming(&self.disk);
        self.fences.lock().preallocate();
        Ok(())
    }

    #[must_use]
    pub fn label(&self) -> &Label {
        &self.label
    }

    /// Registers a replica in memory. Its file is created by the first write.
    ///
    /// # Errors
    /// `Exists` if the replica is already here.
    pub fn create(&self, header: Header) -> Result<()> {
        let id = header.chunk;
        let mut entries = self.replicas.shard(id).write();
        if entries.contains(id) {
            return Err(StoreError::Exists(id));
        }
        entries.active.insert(id, Arc::new(Chunk::new(header, Lifecycle::Uncreated, Slots::NONE, 0)));
        Ok(())
    }

    /// Returns whether the replica is registered, with or without a file.
    #[must_use]
    pub fn contains(&self, id: ChunkId) -> bool {
        self.replicas.shard(id).read().contains(id)
    }

    /// Returns whether the replica has a file, which it gets with its first write.
    ///
    /// # Errors
    /// If the replica is missing or has failed.
    pub fn has_file(&self, id: ChunkId) -> Result<bool> {
        let chunk = self.find(id)?;
        let state = chunk.read();
        state.usable()?;
        Ok(state.lifecycle == Lifecycle::Present)
    }

    /// Checks with the filesystem that the replica's file exists. An open descriptor of an unlinked file does not
    /// count. A replica whose file was never created, because it holds only zeros, passes.
    #[must_use]
    pub fn is_on_disk(&self, id: ChunkId) -> bool {
        let is_there = |path: &str| self.disk.exists(path).unwrap_or(false);
        let location = match self.replicas.active(id) {
            Some(chunk) => {
                let state = chunk.read();
                if state.lifecycle != Lifecycle::Present {
                    return state.lifecycle == Lifecycle::Uncreated;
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

    /// Returns the number of replicas.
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

    /// Returns the ids of all replicas, sorted.
    #[must_use]
    pub fn ids(&self) -> Vec<ChunkId> {
        self.replicas.ids(ChunkId(0), usize::MAX)
    }

    /// Returns the metadata high-water mark: the highest term and log index that a leader has reported.
    #[must_use]
    pub fn mhwm(&self) -> Mhwm {
        *self.mhwm.lock()
    }

    /// Raises the high-water mark durably. Within a generation, neither the term nor the index decreases.
    ///
    /// # Errors
    /// If the mark cannot be written. The old one stays in effect.
    pub fn set_mhwm(&self, to: Mhwm) -> Result<()> {
        let mut mhwm = self.mhwm.lock();
        let new = mhwm.raised_to(to);
        if new != *mhwm {
            record::write_mhwm(&self.disk, new)
                .map_err(StoreError::full_or_io("cannot write the metadata high-water mark"))?;
            *mhwm = new;
        }
        Ok(())
    }

    /// Returns whether the previous process shut down with everything synced.
    #[must_use]
    pub fn was_clean(&self) -> bool {
        self.was_clean
    }

    /// Returns the start counter, which [`Store::begin`] raises. It decreases only if the disk is restored from an old image.
    #[must_use]
    pub fn hb_ctr(&self) -> u64 {
        *self.hb_ctr.lock()
    }

    /// Syncs everything and writes the clean-shutdown marker. Nothing may be written afterwards.
    ///
    /// # Errors
    /// If a sync fails now or has failed before. The shutdown is then unclean.
    pub fn mark_clean_shutdown(&self) -> Result<()> {
        if self.suspect() {
            let source = std::io::ErrorKind::ReadOnlyFilesystem.into();
            return Err(StoreError::Io { what: "cannot mark a clean shutdown after a failed sync", source });
        }
        self.sync_packs()?;
        self.sync_open_files()?;
        self.prepare_next_start()?;
        record::mark_clean(&self.disk, self.hb_ctr())
            .map_err(StoreError::io("cannot update the clean-shutdown marker"))
    }

    /// Returns whether the disk is suspect, as after a failed sync. Callers must stop writing to it.
    #[must_use]
    pub fn suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    /// Marks the disk as suspect, after a failed sync or too many other errors. A marker file passes this on to later
    /// processes under the same kernel.
    pub fn mark_suspect(&self) {
        if self.suspect.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Err(error) = record::mark_suspect(&self.disk, self.os_boot) {
            log::error!("cannot record a failed sync: {error}; reboot before restarting this server");
        }
    }

    /// Returns whether the disk has the mark of a drain.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.disk.exists(DRAINING).unwrap_or(false)
    }

    /// Sets or removes the mark of a drain, durably.
    ///
    /// # Errors
    /// If the disk's root directory cannot be written.
    pub fn mark_draining(&self, is_draining: bool) -> std::io::Result<()> {
        match (self.disk.exists(DRAINING)?, is_draining) {
            (false, true) => drop(self.disk.open(DRAINING, dfs_disk::Open::OrNew)?),
            (true, false) => self.disk.remove(DRAINING)?,
            _ => {}
        }
        self.disk.sync_dir("")
    }

    /// Reads a block past the page cache, so that the caller can time the device.
    ///
    /// # Errors
    /// If the block cannot be read.
    pub fn probe(&self) -> std::io::Result<()> {
        // btrfs keeps a file as small as the label in its cached metadata, so the lock file gets a second block.
        let (path, at) =
            if self.traits().is_btrfs { (dfs_disk::LOCK_FILE, layout::BLOCK as u64) } else { (LABEL, 0) };
        if self.disk.open_past_cache(path)?.read_at(&mut [0; layout::BLOCK], at)? == 0 && at > 0 {
            self.disk.open(path, dfs_disk::Open::Existing)?.write_at(&[std::io::IoSlice::new(b"\n")], at)?;
        }
        Ok(())
    }

    /// Returns the counters, which start at zero when the disk is opened.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        self.counters.snapshot()
    }
}
