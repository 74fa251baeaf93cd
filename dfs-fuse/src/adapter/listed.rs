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
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_client::{LISTING_LEFT as LEFT, Told};
use dfs_proto::ids::Ino;

/// The most directories to track, about 4 MiB. At the limit, expired entries are evicted. If those are too few, all
/// are.
const DIRS_MAX: usize = 1 << 16;
/// The number of file opens, anywhere in the mount, that a cached listing survives. Each may cost one getattr.
const OPENS_MAX: u64 = 32;

/// The state at the time when the kernel began to cache a listing.
#[derive(Clone, Copy, Debug)]
struct Last {
    told: Told,
    /// The count of file opens at that time.
    opens: u64,
}

/// How a new descriptor uses the kernel's readdir cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cache {
    /// Reads from the cache.
    Kept,
    /// Discards the cache and fills it again.
    Fresh,
    /// Leaves the cache untouched.
    Passed,
}

/// The state of the kernel's readdir cache for all directories.
#[derive(Debug, Default)]
pub(crate) struct Listed {
    state: Mutex<State>,
    opens: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    last: HashMap<Ino, Last>,
    /// Directories whose cache a descriptor has claimed, and whether that cache is still empty.
    taken: HashMap<Ino, bool>,
}

impl Listed {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Claims the cache for a new descriptor. `left` returns the remaining lease of a listing. Unless the result is
    /// `Bypass`, [`ReaddirCache::release`] must follow.
    pub(super) fn take(&self, dir: Ino, left: impl Fn(Ino, Told) -> Duration) -> Cache {
        let State { last, taken } = &mut *self.lock();
        if taken.contains_key(&dir) {
            return Cache::Passed;
        }
        let opens = self.opens.load(Ordering::Relaxed);
        let stands = |last: &Last| opens - last.opens <= OPENS_MAX && left(dir, last.told) >= LEFT;
        let is_kept = last.get(&dir).is_some_and(stands);
        taken.insert(dir, !is_kept);
        if is_kept {
            return Cache::Kept;
        }
        last.remove(&dir);
        Cache::Fresh
    }

    /// Ends the claim of a descriptor that was released.
    pub(super) fn give_back(&self, dir: Ino) {
        self.lock().taken.remove(&dir);
    }

    /// Records that the claiming descriptor reads from the start.
    pub(super) fn begins(&self, dir: Ino, told: Told, left: impl Fn(Ino, Told) -> Duration) {
        let State { last, taken } = &mut *self.lock();
        // The kernel keeps the start of an incomplete listing across a rewind, so a rewind must not renew the stamp.
        if !taken.get_mut(&dir).is_some_and(std::mem::take) {
            return;
        }
        if last.len() >= DIRS_MAX {
            last.retain(|dir, last| left(*dir, last.told) >= LEFT);
            if last.len() >= DIRS_MAX / 2 {
                last.clear();
            }
        }
        last.insert(dir, Last { told, opens: self.opens.load(Ordering::Relaxed) });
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

    fn long(_: Ino, _: Told) -> Duration {
        LEFT
    }

    fn list(listed: &Listed, dir: Ino, left: impl Fn(Ino, Told) -> Duration) -> Cache {
        let cache = listed.take(dir, &left);
        listed.begins(dir, Told::default(), left);
        listed.give_back(dir);
        cache
    }

    #[test]
    fn a_listing_stands_while_it_is_promised() {
        let listed = Listed::default();
        let again = || list(&listed, DIR, long);
        assert_eq!(
            [again(), again(), list(&listed, Ino(3), long)],
            [Cache::Fresh, Cache::Kept, Cache::Fresh]
        );
        assert_eq!(list(&listed, DIR, |_, _| LEFT - Duration::from_millis(1)), Cache::Fresh);
        (0..OPENS_MAX).for_each(|_| listed.opened());
        assert_eq!(again(), Cache::Kept);
        listed.opened();
        assert_eq!(
            [again(), again()],
            [Cache::Fresh, Cache::Kept],
            "more times of access were to be asked for"
        );
    }

    #[test]
    fn one_descriptor_has_the_list_which_a_rewind_makes_no_younger() {
        let listed = Listed::default();
        assert_eq!([listed.take(DIR, long), listed.take(DIR, long)], [Cache::Fresh, Cache::Passed]);
        listed.begins(DIR, Told::default(), long);
        assert_eq!(listed.take(DIR, long), Cache::Passed);
        (0..=OPENS_MAX).for_each(|_| listed.opened());
        listed.begins(DIR, Told::default(), long);
        listed.give_back(DIR);
        assert_eq!(listed.take(DIR, long), Cache::Fresh);
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let listed = Listed::default();
        for ino in 0..=DIRS_MAX as u64 {
            list(&listed, Ino(ino), |ino, _| if ino.0 < 9 { LEFT } else { Duration::ZERO });
        }
        let state = listed.lock();
        assert_eq!((state.last.len(), state.taken.len()), (10, 0));
    }
}
