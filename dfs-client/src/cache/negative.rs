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
use crate::mutex::lock;
use crate::net::{LinkId, Net};

/// Names remembered in all, some 16 MiB; beyond, everything is forgotten and learned anew.
const NAMES_MAX: usize = 1 << 20;

/// The directories whose complete set of possible names is known.
#[derive(Debug, Default)]
pub(super) struct Absent {
    /// Hashes of the names that may be there.
    dirs: BTreeMap<Ino, BTreeSet<u64>>,
    names: usize,
    /// Directories being made, whose answer may come after the news that they changed, or after a program of ours has found
    /// them and made a name there.
    making: usize,
    changed: BTreeSet<Ino>,
}

/// Counts a directory as being made.
pub(crate) struct Making<'a, N: Net>(&'a Caches<N>);

impl<N: Net> Drop for Making<'_, N> {
    fn drop(&mut self) {
        let mut absent = lock(&self.0.absent);
        absent.making -= 1;
        if absent.making == 0 {
            absent.changed.clear();
        }
    }
}

/// FNV-1a: short names, no adversary that could gain by a collision.
fn hash(name: &[u8]) -> u64 {
    name.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

impl Absent {
    fn forget_all(&mut self) {
        self.dirs.clear();
        self.names = 0;
    }

    fn forget(&mut self, dir: Ino) {
        if let Some(names) = self.dirs.remove(&dir) {
            self.names -= names.len();
        }
    }
}

impl<N: Net> Caches<N> {
    /// A directory is going to be made.
    pub(crate) fn make_dir(&self) -> Making<'_, N> {
        lock(&self.absent).making += 1;
        Making(self)
    }

    /// It was made, is empty, and the master tells us over this link when that changes.
    pub(crate) fn made_dir(&self, dir: Ino, link: LinkId) {
        let mut absent = lock(&self.absent);
        // Under the lock: a link that goes later forgets what is put in now.
        if self.session.view().link == Some(link) && !absent.changed.contains(&dir) {
            absent.dirs.insert(dir, BTreeSet::new());
        }
    }

    /// The name may be there from now on.
    pub(crate) fn may_come(&self, parent: Ino, name: &[u8]) {
        let mut absent = lock(&self.absent);
        let Some(names) = absent.dirs.get_mut(&parent) else {
            if absent.making > 0 {
                absent.changed.insert(parent);
            }
            return;
        };
        if names.insert(hash(name)) {
            absent.names += 1;
            if absent.names > NAMES_MAX {
                absent.forget_all();
            }
        }
    }

    /// Somebody else made a name there.
    pub(super) fn dir_changed(&self, dir: Ino) {
        let mut absent = lock(&self.absent);
        absent.forget(dir);
        if absent.making > 0 {
            absent.changed.insert(dir);
        }
    }

    /// The directory is gone.
    pub(crate) fn dir_gone(&self, dir: Ino) {
        lock(&self.absent).forget(dir);
    }

    /// The link is gone: nobody tells us of changes any more.
    pub(crate) fn forget_absent(&self) {
        lock(&self.absent).forget_all();
    }

    /// Returns the directory's lease if the name is known not to exist.
    pub(crate) fn told_absent(&self, parent: Ino, name: &[u8]) -> Option<Told> {
        // An overlong name has its own error, and `.snapshots` appears without being created.
        if name.len() > NAME_MAX || name == SNAPSHOTS_DIR {
            return None;
        }
        let absent = lock(&self.absent);
        absent.dirs.get(&parent).filter(|names| !names.contains(&hash(name)))?;
        let (life, told) = {
            let leases = lock(&self.leases);
            (leases.life(), leases.nothing_found(parent, leases.count()))
        };
        self.session.heard_within(self.env.now(), life).then_some(told)
    }
}
