//! The table of a disk's replicas. One in use has its full state; an idle one has only a compact entry, from which its
//! first use rebuilds the state by reading the header.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use dfs_disk::Disk;
use dfs_proto::ids::ChunkId;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Store;
use super::chunk::{Chunk, Holes, Lifecycle, Shared, State};
use super::error::{Result, StoreError, is_resource_exhaustion};
use super::header::Header;
use super::pack::Location;
use super::resting::{Home, Resting};
use super::scan::Scan;
use super::summary::{self, Summary};

/// The number of separately locked shards, which keeps contention low.
const SHARDS: usize = 64;
/// The most headers that one call of [`Store::sync_idle`] writes, and the most replicas in each of its syncs.
const FENCED_MAX: usize = 4096;
const SYNC_BATCH: usize = 4096;

/// A replica is in exactly one of the two.
#[derive(Debug)]
pub(super) struct Entries<F> {
    pub(super) active: BTreeMap<ChunkId, Shared<F>>,
    pub(super) resting: Resting,
}

#[derive(Debug)]
pub(super) struct Shard<F> {
    entries: RwLock<Entries<F>>,
    /// Held while a resting replica's header is read. Only its holder removes resting entries.
    waking: Mutex<()>,
}

impl<F> Shard<F> {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Entries<F>> {
        self.entries.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Entries<F>> {
        self.entries.write()
    }

    fn active(&self) -> Vec<Shared<F>> {
        self.read().active.values().cloned().collect()
    }
}

impl<F> Entries<F> {
    pub(super) fn contains(&self, id: ChunkId) -> bool {
        self.active.contains_key(&id) || self.resting.get(id).is_some()
    }
}

#[derive(Debug)]
pub(super) struct Replicas<F>(Vec<Shard<F>>);

impl<F> Replicas<F> {
    pub(super) fn new() -> Replicas<F> {
        let entries = || RwLock::new(Entries { active: BTreeMap::new(), resting: Resting::default() });
        Replicas((0..SHARDS).map(|_| Shard { entries: entries(), waking: Mutex::new(()) }).collect())
    }

    pub(super) fn shard(&self, id: ChunkId) -> &Shard<F> {
        &self.0[usize::from(id.0.to_le_bytes()[0]) % SHARDS]
    }

    /// Returns the first `most` ids from `first` on, in order.
    pub(super) fn ids(&self, first: ChunkId, most: usize) -> Vec<ChunkId> {
        let mut ids = Vec::new();
        for shard in &self.0 {
            let entries = shard.read();
            ids.extend(entries.active.range(first..).map(|(id, _)| *id).take(most));
            ids.extend(entries.resting.from(first).map(|(id, _)| id).take(most));
        }
        ids.sort_unstable();
        ids.truncate(most);
        ids
    }

    /// Returns the numbers of active and of resting replicas.
    pub(super) fn counts(&self) -> (u64, u64) {
        self.0.iter().map(Shard::read).fold((0, 0), |(active, resting), entries| {
            (active + entries.active.len() as u64, resting + entries.resting.len() as u64)
        })
    }

    /// Returns the replica if it has its full state.
    pub(super) fn active(&self, id: ChunkId) -> Option<Shared<F>> {
        self.shard(id).read().active.get(&id).cloned()
    }
}

impl Location {
    pub(super) fn is_in(self, pack: u32) -> bool {
        self.pack == pack || self.data_pack == pack
    }
}

/// Returns whether the disk has all that is known of a replica.
fn can_rest<F>(state: &State<F>) -> bool {
    let durable = state.named && !state.dirty() && state.durable_version == state.header.version;
    state.lifecycle == Lifecycle::Present
        && summary::is_idle(&state.header)
        && durable
        && state.unwritten.is_none()
}

impl<D: Disk> Store<D> {
    /// Returns the replica, reading its header if it rests.
    pub(super) fn find(&self, id: ChunkId) -> Result<Shared<D::File>> {
        self.find_with(id, true, |home| self.read_resting(id, home))
    }

    /// Like [`Store::find`], but leaves an idle replica in the compact table of resting ones. Use the result only to read its state.
    pub(super) fn peek(&self, id: ChunkId) -> Result<Shared<D::File>> {
        self.find_with(id, false, |home| self.read_resting(id, home))
    }

    /// Like [`Store::find`], but a replica with an unreadable header is returned as failed.
    pub(super) fn find_to_remove(&self, id: ChunkId) -> Result<Shared<D::File>> {
        self.find_with(id, true, |home| match self.read_resting(id, home) {
            Err(error) if !is_resource_exhaustion(&error) => {
                Ok(Chunk::unreadable(id, if let Home::Pack(location) = home { Some(location) } else { None }))
            }
            read => read,
        })
    }

    fn find_with(
        &self,
        id: ChunkId,
        wake: bool,
        read: impl FnOnce(Home) -> io::Result<Chunk<D::File>>,
    ) -> Result<Shared<D::File>> {
        if let Some(chunk) = self.replicas.active(id) {
            return Ok(chunk);
        }
        let shard = self.replicas.shard(id);
        let _one = shard.waking.lock();
        let home = {
            let entries = shard.read();
            if let Some(chunk) = entries.active.get(&id) {
                return Ok(Arc::clone(chunk));
            }
            entries.resting.get(id).ok_or(StoreError::NoChunk(id))?
        };
        let chunk = Arc::new(read(home).map_err(|source| {
            log::error!(chunk:% = id; "cannot read the replica's header: {source}");
            StoreError::Io { what: "cannot read a chunk's header", source }
        })?);
        if wake {
            let mut entries = shard.write();
            entries.resting.remove(id);
            entries.active.insert(id, Arc::clone(&chunk));
        }
        Ok(chunk)
    }

    fn read_resting(&self, id: ChunkId, home: Home) -> io::Result<Chunk<D::File>> {
        let fingerprint = match home {
            Home::Pack(location) => {
                let (record, _) = self.packs.read(id, location)?;
                // Only a failure under an earlier kernel lets a replica rest.
                return Ok(Chunk::packed(Header { failed: false, ..record.header }, location));
            }
            Home::File { fingerprint } => fingerprint,
        };
        let scan = Scan { disk: &self.disk, cluster: self.label.cluster, os_boot: Some(self.os_boot) };
        let problem = match scan.read_header(id, &mut 0)? {
            Ok(chunk) => {
                let mut state = chunk.write();
                if summary::is_idle(&state.header) && Summary::of(&state.header).fingerprint() == fingerprint
                {
                    // Whether a crash left bytes in its holes was not remembered.
                    (state.indexed, state.holes) = (true, Holes::Dirty);
                    drop(state);
                    return Ok(chunk);
                }
                "the header differs from the index".to_owned()
            }
            Err(unfit) => unfit.to_string(),
        };
        // The next start reads the file itself.
        self.index.forget(id);
        Err(io::Error::new(io::ErrorKind::InvalidData, problem))
    }

    /// Indexes idle chunk files, and drops the full state of idle replicas that are not open.
    pub(super) fn rest_idle(&self) {
        self.counters.closed.add(self.open.close_unused_packed());
        for shard in &self.replicas.0 {
            for chunk in shard.active() {
                let Some(mut state) = chunk.state.try_write() else { continue };
                if !can_rest(&state) {
                    continue;
                }
                let summary = Summary::of(&state.header);
                if state.packed.is_none() && !state.indexed {
                    // The header of a suspect disk may exist only in the page cache.
                    if self.suspect() {
                        continue;
                    }
                    self.index.add(summary);
                    state.indexed = true;
                }
                let home =
                    state.location().map_or(Home::File { fingerprint: summary.fingerprint() }, Home::Pack);
                let mut entries = shard.write();
                // The table and this loop hold the only references, and the lock keeps others from taking one.
                if state.body.is_none() && Arc::strong_count(&chunk) == 2 {
                    entries.active.remove(&chunk.id);
                    entries.resting.insert(chunk.id, home);
                }
            }
        }
    }

    /// Syncs idle replicas whose header changed after they were finalized. No client would, and they could not rest.
    pub(super) fn sync_idle(&self) {
        let (mut unsynced, mut headers) = (Vec::new(), 0);
        for chunk in self.replicas.0.iter().flat_map(Shard::active) {
            let Some(mut state) = chunk.state.try_write() else { continue };
            if state.lifecycle != Lifecycle::Present || !summary::is_idle(&state.header) || can_rest(&state) {
                continue;
            }
            // A new record would make one that may be outdated look current to the next start.
            if state.location().is_some_and(|location| self.packs.precedes_lost(location.pack)) {
                continue;
            }
            if state.slot_version != state.header.version && headers < FENCED_MAX {
                headers += 1;
                if let Err(error) =
                    self.open_body(&chunk, &mut state).and_then(|()| self.header_to_file(&mut state))
                {
                    log::warn!(chunk:% = chunk.id; "cannot write a fenced replica's header: {error}");
                }
            }
            unsynced.extend(state.dirty().then_some((chunk.id, None)));
            drop(state);
            self.limit_open_files();
        }
        for batch in unsynced.chunks(SYNC_BATCH) {
            // A replica whose sync fails reports that at its next use.
            drop(self.sync_each(batch));
            self.limit_open_files();
        }
    }

    /// Returns whether the replica's newest record may be in a pack that the start could not read.
    #[must_use]
    pub fn may_be_outdated(&self, id: ChunkId) -> bool {
        self.location_of(id).is_some_and(|location| self.packs.precedes_lost(location.pack))
    }

    /// Returns where a replica is packed, without reading the disk.
    pub(super) fn location_of(&self, id: ChunkId) -> Option<Location> {
        let entries = self.replicas.shard(id).read();
        if let Some(Home::Pack(location)) = entries.resting.get(id) {
            return Some(location);
        }
        let chunk = entries.active.get(&id).cloned();
        drop(entries);
        chunk?.read().location()
    }

    /// Returns the replicas whose record or data is in a pack, in id order.
    pub(super) fn packed_in(&self, pack: u32) -> Vec<ChunkId> {
        let mut ids = Vec::new();
        for shard in &self.replicas.0 {
            let entries = shard.read();
            let resting = entries.resting.from(ChunkId(0));
            let inside = resting.filter(|(_, home)| matches!(home, Home::Pack(at) if at.is_in(pack)));
            ids.extend(inside.map(|(id, _)| id));
            let active: Vec<_> = entries.active.values().cloned().collect();
            drop(entries);
            let inside = |chunk: &&Shared<_>| chunk.read().location().is_some_and(|at| at.is_in(pack));
            ids.extend(active.iter().filter(inside).map(|chunk| chunk.id));
        }
        ids.sort_unstable();
        ids
    }
}
