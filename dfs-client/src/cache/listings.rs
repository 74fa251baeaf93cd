//! Caches complete listings under their lease, so that listing a directory again needs no request. The kernel has its
//! own cache, but cannot use it after files were read, because it must refresh their atimes.
//!
//! Invariant: a listing is served only if the master would return the same. The directory and its inodes are unchanged
//! since the request, and this client writes none of them. Block counts are exempt: the master changes them without a
//! callback.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::DirEntry;
use dfs_proto::units::Micros;

use crate::cache::Caches;
use crate::cache::page::Page;
use crate::net::Net;

/// The lease time that a cached listing must have left to be served: enough for an application to walk the directory.
pub const LISTING_LEFT: Duration = Duration::from_secs(2);
/// The most entries in all listings, about 16 MiB. Beyond that, the oldest listings are evicted.
const ENTRIES_MAX: usize = 64 << 10;

/// The cached listings by directory.
#[derive(Debug, Default)]
pub(super) struct Listings {
    pages: BTreeMap<Ino, Page>,
    /// Oldest first. Includes listings that have been replaced.
    order: VecDeque<Added>,
    /// The sum of the entries in `order`.
    entries: usize,
}

#[derive(Debug)]
struct Added {
    dir: Ino,
    requested: Micros,
    entries: usize,
}

impl Listings {
    fn add(&mut self, dir: Ino, page: Page) {
        // An empty directory uses memory too.
        let entries = page.entries.len() + 1;
        self.order.push_back(Added { dir, requested: page.requested, entries });
        self.entries += entries;
        self.pages.insert(dir, page);
        while self.entries > ENTRIES_MAX {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let Some(Added { dir, requested, entries }) = self.order.pop_front() else { return };
        self.entries -= entries;
        if self.pages.get(&dir).is_some_and(|page| page.requested == requested) {
            self.pages.remove(&dir);
        }
    }
}

impl<N: Net> Caches<N> {
    /// Caches a directory's first page if it is the complete listing and its lease is long enough.
    pub(crate) fn cache_listing(&self, dir: Ino, page: &Page) {
        let is_complete = page.end && page.entries.iter().all(|entry| entry.attr.is_some());
        if is_complete && self.trust(dir, page.told) >= LISTING_LEFT {
            self.listings.lock().add(dir, page.clone());
        }
    }

    /// Returns the entries that [`Caches::cached_listing`] would probably return, without validating each one.
    pub(crate) fn cached_entries(&self, dir: Ino) -> Option<Arc<[DirEntry]>> {
        let page = self.listings.lock().pages.get(&dir)?.clone();
        (self.trust(dir, page.told) >= LISTING_LEFT).then_some(page.entries)
    }

    /// Returns the cached listing if the master would return the same now.
    pub(crate) fn cached_listing(&self, dir: Ino) -> Option<Page> {
        let page = self.listings.lock().pages.get(&dir)?.clone();
        let now = self.env.now();
        let inos = || page.entries.iter().map(|entry| entry.ino);
        // Checked first, because a writer is noted in the leases before it leaves the inode.
        if inos().any(|ino| self.inodes.get(ino).is_some_and(|inode| inode.lock().is_written())) {
            return None;
        }
        let leases = self.leases.lock();
        let is_valid = inos().chain([dir]).all(|ino| leases.unwritten(ino, page.told, now) >= LISTING_LEFT);
        is_valid.then_some(Page { requested: now, ..page })
    }

    /// Evicts the listings whose lease has expired.
    pub(crate) fn sweep_listings(&self) {
        let (now, life) = (self.env.now(), self.leases.lock().life());
        let is_over = |added: &Added| Duration::from_micros(now.0.saturating_sub(added.requested.0)) > life;
        let mut listings = self.listings.lock();
        while listings.order.front().is_some_and(is_over) {
            listings.drop_oldest();
        }
    }
}
