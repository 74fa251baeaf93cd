//! The clients' disk caches: the production store on simulated disks, which outlive their clients and lose power.
//!
//! `judge` checks what reads return. A further oracle checks the key itself, whether or not a stale entry is ever read.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::Bytes;
use dfs_cache::{Limits, Priority, Reader, Writer};
use dfs_client::Client;
use dfs_client::data_cache::{DataCache, Pending};
use dfs_proto::chunk::Range;
use dfs_proto::ids::ContentId;
use dfs_sim_disk::SimDisk;

use super::client::SimNet;
use super::fabric::Node;
use super::world::DISK_BYTES;
use super::{Shared, World};
use crate::model::stamp::SECTOR;

/// The longest time of a read from the disk, in which a recall can overtake it.
const READ_US_MAX: u64 = 5_000;

type Store = (Reader<SimDisk>, Writer<SimDisk>);

/// What the caches of a run have done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheUse {
    pub hits: u64,
    /// The hits of data that an earlier client had stored.
    pub inherited_hits: u64,
}

#[derive(Debug, Default)]
pub(super) struct Caches {
    /// Each disk with its last client and that client's cache.
    disks: Vec<(SimDisk, Node, Weak<SimCache>)>,
    /// The hash of each sector that any client has stored.
    sectors: BTreeMap<(ContentId, usize), u64>,
    pub(super) used: CacheUse,
}

#[derive(Debug)]
struct SimCache {
    shared: Arc<Shared>,
    /// `None` once another client has the disk.
    store: Mutex<Option<Store>>,
    /// The IDs that this client has stored.
    own: Mutex<Vec<ContentId>>,
}

/// Gives a client a cache, if the run has any. It gets the disk of its predecessor, or of a client that has stopped.
pub(super) fn attach(shared: &Arc<Shared>, node: Node, client: &Client<SimNet>) {
    let cache = shared.act(|world| world.shape.caches.then(|| world.open_cache(shared, node))?);
    cache.into_iter().for_each(|cache| client.cache_data_in(cache));
}

impl World {
    fn open_cache(&mut self, shared: &Arc<Shared>, node: Node) -> Option<Arc<SimCache>> {
        let free =
            self.caches.disks.iter().position(|(_, owner, _)| *owner == node || !self.is_alive(*owner));
        let disk = match free.map(|at| self.caches.disks.remove(at)) {
            Some((disk, _, last)) => {
                last.upgrade().into_iter().for_each(|last| *last.store() = None);
                if self.fabric.rng.coin() {
                    disk.power_cut()
                } else {
                    disk.crash_process()
                }
                disk.reopen()
            }
            None => SimDisk::new(self.fabric.rng.bits(), DISK_BYTES),
        };
        let file_bytes = self.shape.geometry.file_sectors() * SECTOR as u64;
        let limits =
            Limits { bytes: file_bytes * if self.fabric.one_in(4) { 1 } else { 16 }, memory: 1 << 20 };
        let opened = dfs_cache::open(disk.clone(), limits, || {});
        let store = opened
            .inspect_err(|error| self.violate("cache", format!("a cache does not open: {error}")))
            .ok()?;
        let cache = Arc::new(SimCache {
            shared: Arc::clone(shared),
            store: Mutex::new(Some(store)),
            own: Mutex::default(),
        });
        self.caches.disks.push((disk, node, Arc::downgrade(&cache)));
        Some(cache)
    }

    /// Checks that no two clients ever have different bytes for one content ID (C1 to C3).
    fn watch_contents(&mut self, content: ContentId, offset: usize, data: &[u8]) {
        let first = offset.div_ceil(SECTOR);
        let aligned = data.get(first * SECTOR - offset..).unwrap_or_default();
        for (bytes, sector) in aligned.as_chunks::<SECTOR>().0.iter().zip(first..) {
            let mut hasher = DefaultHasher::new();
            hasher.write(bytes);
            if *self.caches.sectors.entry((content, sector)).or_insert(hasher.finish()) != hasher.finish() {
                return self
                    .violate("cache", format!("content {content} has two versions of sector {sector}"));
            }
        }
    }
}

impl SimCache {
    fn store(&self) -> std::sync::MutexGuard<'_, Option<Store>> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put(&self, content: ContentId, offset: u32, data: &[u8], priority: Priority) -> bool {
        self.shared.act(|world| world.watch_contents(content, offset as usize, data));
        self.own.lock().unwrap_or_else(PoisonError::into_inner).push(content);
        self.store()
            .as_mut()
            .is_some_and(|(_, writer)| writer.insert(content, offset, data, priority).unwrap_or(false))
    }
}

impl DataCache for SimCache {
    fn read(&self, content: ContentId, range: Range) -> Pending<'_, Option<Bytes>> {
        Box::pin(async move {
            let hit = self.store().as_ref()?.0.find(content, range)?;
            self.shared.sleep_us(self.shared.act(|world| world.fabric.rng.below(READ_US_MAX))).await;
            let bytes = self.store().as_ref()?.0.read(&hit).ok()??;
            let is_own = self.own.lock().unwrap_or_else(PoisonError::into_inner).contains(&content);
            self.shared.act(|world| {
                world.watch_contents(content, range.offset as usize, &bytes);
                world.caches.used.hits += 1;
                world.caches.used.inherited_hits += u64::from(!is_own);
            });
            Some(bytes)
        })
    }

    fn offer(&self, content: ContentId, offset: u32, data: Bytes) {
        self.put(content, offset, &data, Priority::Miss);
    }

    fn insert(&self, content: ContentId, offset: u32, data: Bytes) -> Pending<'_, bool> {
        Box::pin(async move { self.put(content, offset, &data, Priority::Always) })
    }

    fn contains(&self, content: ContentId, range: Range) -> Pending<'_, bool> {
        Box::pin(async move {
            self.store().as_ref().is_some_and(|(reader, _)| reader.find(content, range).is_some())
        })
    }

    fn evict(&self, content: ContentId, range: Range) -> Pending<'_, bool> {
        Box::pin(async move {
            self.store().as_mut().is_some_and(|(_, writer)| writer.evict(content, range).is_ok())
        })
    }
}
