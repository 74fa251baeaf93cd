//! Decides whether the kernel may list a directory again from its readdir cache. A cached listing is valid while the
//! directory's metadata lease lasts and the directory is unchanged.
//!
//! The kernel must also still have the attributes that came with the listing. Otherwise it would fetch them one by one,
//! whereas a new listing brings them all. They expire with the lease. A file's attributes also expire when it is read
//! or copied, because the kernel assumes that its atime has changed.
//!
//! The kernel caches one listing per directory, and every descriptor that reads at its end extends it. A descriptor
//! that started before a change could thus add stale entries to a listing that another one started after it. Only one
//! descriptor at a time may therefore use the cache.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dfs_client::{LISTING_LEFT as LEFT, LeaseStamp};
use dfs_proto::ids::Ino;
use parking_lot::Mutex;

/// The most directories to track, about 4 MiB. At the limit, expired entries are evicted. If those are too few, all
/// are.
const DIRS_MAX: usize = 1 << 16;
/// The number of file opens, anywhere in the mount, that a cached listing survives. Each may cost one getattr.
const OPENS_MAX: u64 = 32;

/// The state at the time when the kernel began to cache a listing.
#[derive(Clone, Copy, Debug)]
struct CachedListing {
    stamp: LeaseStamp,
    /// The count of file opens at that time.
    opens: u64,
}

/// How a new descriptor uses the kernel's readdir cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CacheUse {
    /// Reads from the cache.
    Reuse,
    /// Discards the cache and fills it again.
    Refill,
    /// Leaves the cache untouched.
    Bypass,
}

/// The state of the kernel's readdir cache for all directories.
#[derive(Debug, Default)]
pub(crate) struct ReaddirCache {
    state: Mutex<State>,
    opens: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    cached: HashMap<Ino, CachedListing>,
    /// Directories whose cache a descriptor has claimed, and whether that cache is still empty.
    claimed: HashMap<Ino, bool>,
}

impl ReaddirCache {
    /// Claims the cache for a new descriptor. `left` returns the remaining lease of a listing. Unless the result is
    /// `Bypass`, [`ReaddirCache::release`] must follow.
    pub(super) fn take(&self, dir: Ino, left: impl Fn(Ino, LeaseStamp) -> Duration) -> CacheUse {
        let State { cached, claimed } = &mut *self.state.lock();
        if claimed.contains_key(&dir) {
            return CacheUse::Bypass;
        }
        let opens = self.opens.load(Ordering::Relaxed);
        let is_valid =
            |cached: &CachedListing| opens - cached.opens <= OPENS_MAX && left(dir, cached.stamp) >= LEFT;
        let reuses = cached.get(&dir).is_some_and(is_valid);
        claimed.insert(dir, !reuses);
        if reuses {
            return CacheUse::Reuse;
        }
        cached.remove(&dir);
        CacheUse::Refill
    }

    /// Restores the claim of a predecessor's descriptor. What that has put into the cache is never reused.
    pub(super) fn inherit_claim(&self, dir: Ino) {
        self.state.lock().claimed.insert(dir, false);
    }

    /// Ends the claim of a descriptor that was released.
    pub(super) fn release(&self, dir: Ino) {
        self.state.lock().claimed.remove(&dir);
    }

    /// Records that the claiming descriptor reads from the start.
    pub(super) fn fill_begins(
        &self,
        dir: Ino,
        stamp: LeaseStamp,
        left: impl Fn(Ino, LeaseStamp) -> Duration,
    ) {
        let State { cached, claimed } = &mut *self.state.lock();
        // The kernel keeps the start of an incomplete listing across a rewind, so a rewind must not renew the stamp.
        if !claimed.get_mut(&dir).is_some_and(std::mem::take) {
            return;
        }
        if cached.len() >= DIRS_MAX {
            cached.retain(|dir, cached| left(*dir, cached.stamp) >= LEFT);
            if cached.len() >= DIRS_MAX / 2 {
                cached.clear();
            }
        }
        cached.insert(dir, CachedListing { stamp, opens: self.opens.load(Ordering::Relaxed) });
    }

    /// Counts a file open.
    pub(super) fn opened(&self) {
        self.opens.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(2);

    fn long(_: Ino, _: LeaseStamp) -> Duration {
        LEFT
    }

    fn list(dirs: &ReaddirCache, dir: Ino, left: impl Fn(Ino, LeaseStamp) -> Duration) -> CacheUse {
        let cache = dirs.take(dir, &left);
        dirs.fill_begins(dir, LeaseStamp::default(), left);
        dirs.release(dir);
        cache
    }

    #[test]
    fn cached_listing_is_reused_while_its_lease_lasts() {
        let dirs = ReaddirCache::default();
        let again = || list(&dirs, DIR, long);
        assert_eq!(
            [again(), again(), list(&dirs, Ino(3), long)],
            [CacheUse::Refill, CacheUse::Reuse, CacheUse::Refill]
        );
        assert_eq!(list(&dirs, DIR, |_, _| LEFT - Duration::from_millis(1)), CacheUse::Refill);
        (0..OPENS_MAX).for_each(|_| dirs.opened());
        assert_eq!(again(), CacheUse::Reuse);
        dirs.opened();
        assert_eq!(
            [again(), again()],
            [CacheUse::Refill, CacheUse::Reuse],
            "too many atimes would need a getattr"
        );
    }

    #[test]
    fn one_descriptor_claims_the_cache_and_rewind_does_not_renew_it() {
        let dirs = ReaddirCache::default();
        assert_eq!([dirs.take(DIR, long), dirs.take(DIR, long)], [CacheUse::Refill, CacheUse::Bypass]);
        dirs.fill_begins(DIR, LeaseStamp::default(), long);
        assert_eq!(dirs.take(DIR, long), CacheUse::Bypass);
        (0..=OPENS_MAX).for_each(|_| dirs.opened());
        dirs.fill_begins(DIR, LeaseStamp::default(), long);
        dirs.release(DIR);
        assert_eq!(dirs.take(DIR, long), CacheUse::Refill);
    }

    #[test]
    fn tracked_directories_are_bounded() {
        let dirs = ReaddirCache::default();
        for ino in 0..=DIRS_MAX as u64 {
            list(&dirs, Ino(ino), |ino, _| if ino.0 < 9 { LEFT } else { Duration::ZERO });
        }
        let state = dirs.state.lock();
        assert_eq!((state.cached.len(), state.claimed.len()), (10, 0));
    }
}
