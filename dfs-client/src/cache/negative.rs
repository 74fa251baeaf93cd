//! The negative dentry cache. It covers directories that this client created, for which the master reports other
//! clients' changes.
//!
//! It stores hashes of the names that *may* exist: every name that this client tried to create. Any other name is
//! absent. A name in the set needs a lookup, so a hash collision costs only a request.
//!
//! Invariant: an entry is used only while the link that created the directory is up and has delivered a reply within
//! one metadata lease. Another client's change waits that long for this client.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::Ino;
use dfs_proto::protect::SNAPSHOTS_DIR;
use dfs_proto::units::NAME_MAX;

use crate::cache::Caches;
use crate::lease::Told;
use crate::net::Net;

/// The most names in all directories, about 16 MiB. Beyond that, the whole cache is cleared.
const NAMES_MAX: usize = 1 << 20;

/// The directories whose complete set of possible names is known.
#[derive(Debug, Default)]
pub(super) struct NegativeCache {
    /// Hashes of the names that may exist.
    dirs: BTreeMap<Ino, BTreeSet<u64>>,
    names: usize,
    /// The number of mkdir requests in flight. A reply can arrive after a callback for the new directory, or after a
    /// local process has found it and created a name in it.
    mkdirs: usize,
    changed: BTreeSet<Ino>,
}

/// Counts a mkdir as in flight until it is dropped.
pub(crate) struct PendingMkdir<'a, N: Net>(&'a Caches<N>);

impl<N: Net> Drop for PendingMkdir<'_, N> {
    fn drop(&mut self) {
        let mut negative = self.0.negative.lock();
        negative.mkdirs -= 1;
        if negative.mkdirs == 0 {
            negative.changed.clear();
        }
    }
}

/// Hashes a name with FNV-1a. Names are short, and an attacker gains nothing from a collision.
fn hash(name: &[u8]) -> u64 {
    name.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

impl NegativeCache {
    fn clear(&mut self) {
        self.dirs.clear();
        self.names = 0;
    }

    fn invalidate(&mut self, dir: Ino) {
        if let Some(names) = self.dirs.remove(&dir) {
            self.names -= names.len();
        }
    }
}

impl<N: Net> Caches<N> {
    /// Registers a mkdir that is about to be sent.
    pub(crate) fn begin_mkdir(&self) -> PendingMkdir<'_, N> {
        self.negative.lock().mkdirs += 1;
        PendingMkdir(self)
    }

    /// Starts caching a new, empty directory, whose changes the master reports over the current link.
    pub(crate) fn mark_complete(&self, dir: Ino) {
        let mut negative = self.negative.lock();
        if !negative.changed.contains(&dir) {
            negative.dirs.insert(dir, BTreeSet::new());
        }
    }

    /// Records that the name may exist from now on.
    pub(crate) fn note_may_exist(&self, parent: Ino, name: &[u8]) {
        let mut negative = self.negative.lock();
        let Some(names) = negative.dirs.get_mut(&parent) else {
            if negative.mkdirs > 0 {
                negative.changed.insert(parent);
            }
            return;
        };
        if names.insert(hash(name)) {
            negative.names += 1;
            if negative.names > NAMES_MAX {
                negative.clear();
            }
        }
    }

    /// Drops a directory in which another client has changed a name.
    pub(super) fn dir_changed(&self, dir: Ino) {
        let mut negative = self.negative.lock();
        negative.invalidate(dir);
        if negative.mkdirs > 0 {
            negative.changed.insert(dir);
        }
    }

    /// Drops a directory that was removed.
    pub(crate) fn dir_removed(&self, dir: Ino) {
        self.negative.lock().invalidate(dir);
    }

    /// Clears the cache. Without the link, the master no longer reports changes.
    pub(crate) fn clear_negative(&self) {
        self.negative.lock().clear();
    }

    /// Returns the directory's lease if the name is known not to exist.
    pub(crate) fn told_absent(&self, parent: Ino, name: &[u8]) -> Option<Told> {
        // An overlong name has its own error, and `.snapshots` appears without being created.
        if name.len() > NAME_MAX || name == SNAPSHOTS_DIR {
            return None;
        }
        let negative = self.negative.lock();
        negative.dirs.get(&parent).filter(|names| !names.contains(&hash(name)))?;
        let (life, told) = {
            let leases = self.leases.lock();
            (leases.life(), leases.nothing_found(parent, leases.count()))
        };
        self.session.replied_within(self.env.now(), life).then_some(told)
    }
}
