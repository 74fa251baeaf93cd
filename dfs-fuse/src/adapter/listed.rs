//! Directories that the kernel may list again by itself. It keeps what it read of an open directory; here is known whether that
//! is still so: while the directory is promised, and nobody has changed it.
//!
//! And only while the kernel has the attributes that came along as well: it would ask for them one by one, while a listing
//! brings them all. They end with the promise, and when a file is read or copied, which moves its time of access for all that the
//! kernel knows.
//!
//! What it keeps of a directory is one list, to which every descriptor adds that reads on where the list ends: one that began before a
//! change would put entries of before into a list that another began after it. So one descriptor at a time has that list.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_client::{LISTING_LEFT as LEFT, Told};
use dfs_proto::ids::Ino;

/// Directories remembered, some 4 MiB; beyond, those that have ended are forgotten, and if that is too few, all.
const DIRS_MAX: usize = 1 << 16;
/// Files opened, anywhere, that a listing outlives: as many may have to be asked for.
const OPENS_MAX: u64 = 32;

/// How the kernel's list of a directory was begun.
#[derive(Clone, Copy, Debug)]
struct Last {
    told: Told,
    /// How many files had been opened.
    opens: u64,
}

/// What a new descriptor does with the list that the kernel keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cache {
    /// Reads from it.
    Kept,
    /// Begins it anew.
    Fresh,
    /// Leaves it to another.
    Passed,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Listed {
    state: Mutex<State>,
    opens: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    last: HashMap<Ino, Last>,
    /// Directories whose list a descriptor has, and whether that is still empty.
    taken: HashMap<Ino, bool>,
}

impl Listed {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The directory is being opened. `left`: how long one may still be believed. Unless the list is passed, [`Listed::give_back`]
    /// is to follow.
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

    /// The descriptor that had the list was released.
    pub(super) fn give_back(&self, dir: Ino) {
        self.lock().taken.remove(&dir);
    }

    /// The descriptor that has the list reads from the start.
    pub(super) fn begins(&self, dir: Ino, told: Told, left: impl Fn(Ino, Told) -> Duration) {
        let State { last, taken } = &mut *self.lock();
        // The kernel keeps the beginning of a list that is not whole, also at a rewind: that gets no younger.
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

    /// A file is opened.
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
