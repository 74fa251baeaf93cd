//! Directories that the kernel may list again by itself. It keeps what it read of an open directory; here is known whether that
//! is still so: while the directory is promised, and nobody has changed it.
//!
//! And only while the kernel has the attributes that came along as well: it would ask for them one by one, while a listing
//! brings them all. They end with the promise, and when a file is read or copied, which moves its time of access for all that the
//! kernel knows.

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

/// How a directory was listed last.
#[derive(Clone, Copy, Debug)]
struct Last {
    told: Told,
    /// How many files had been opened.
    opens: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Listed {
    dirs: Mutex<HashMap<Ino, Last>>,
    opens: AtomicU64,
}

impl Listed {
    fn lock(&self) -> MutexGuard<'_, HashMap<Ino, Last>> {
        self.dirs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kernel begins to read the directory. `left`: how long one may still be believed.
    pub(super) fn begins(&self, dir: Ino, told: Told, left: impl Fn(Ino, Told) -> Duration) {
        let mut dirs = self.lock();
        if dirs.len() >= DIRS_MAX {
            dirs.retain(|dir, last| left(*dir, last.told) >= LEFT);
            if dirs.len() >= DIRS_MAX / 2 {
                dirs.clear();
            }
        }
        dirs.insert(dir, Last { told, opens: self.opens.load(Ordering::Relaxed) });
    }

    /// A file is opened.
    pub(super) fn opened(&self) {
        self.opens.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the kernel may use what it has of the directory.
    pub(super) fn stands(&self, dir: Ino, left: impl Fn(Ino, Told) -> Duration) -> bool {
        let last = self.lock().get(&dir).copied();
        let opens = self.opens.load(Ordering::Relaxed);
        last.is_some_and(|last| opens - last.opens <= OPENS_MAX && left(dir, last.told) >= LEFT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_stands_while_it_is_promised() {
        let listed = Listed::default();
        let (long, short) = (|_, _| LEFT, |_, _| LEFT - Duration::from_millis(1));
        assert!(!listed.stands(Ino(2), long));
        listed.begins(Ino(2), Told::default(), long);
        assert!(listed.stands(Ino(2), long) && !listed.stands(Ino(2), short) && !listed.stands(Ino(3), long));
        (0..OPENS_MAX).for_each(|_| listed.opened());
        assert!(listed.stands(Ino(2), long));
        listed.opened();
        assert!(!listed.stands(Ino(2), long), "the times of access of more files are to be asked for");
        listed.begins(Ino(2), Told::default(), long);
        assert!(listed.stands(Ino(2), long));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let listed = Listed::default();
        for ino in 0..=DIRS_MAX as u64 {
            listed.begins(Ino(ino), Told::default(), |ino, _| if ino.0 < 9 { LEFT } else { Duration::ZERO });
        }
        assert_eq!(listed.lock().len(), 10);
    }
}
