//! The files of share links. A link's key passes to the file that replaces its own, by a rename or a publication.
//!
//! Only the master sees every replacement, and can tell it from a deletion that is followed by a new file of that name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::status::Status;

/// The most keys, which take about 20 MiB. The gateways remove a key with its link, and limit each account's links.
const KEYS_MAX: usize = 1 << 18;

#[derive(Clone, Debug, Default)]
pub(crate) struct TrackedFiles {
    /// An inode may have been freed. Its number is not used again.
    pub(crate) by_key: Arc<BTreeMap<u64, Ino>>,
    by_ino: Arc<BTreeSet<(Ino, u64)>>,
}

impl TrackedFiles {
    /// Checks that there is space for another key.
    pub(crate) fn check_space(&self) -> Result<(), Status> {
        if self.by_key.len() < KEYS_MAX { Ok(()) } else { Err(Status::TooBig) }
    }

    /// Adds a key unless it exists, or for `None` removes it.
    pub(crate) fn set(&mut self, key: u64, ino: Option<Ino>) {
        let (by_key, by_ino) = (Arc::make_mut(&mut self.by_key), Arc::make_mut(&mut self.by_ino));
        if let Some(ino) = ino {
            by_ino.insert((*by_key.entry(key).or_insert(ino), key));
        } else if let Some(old) = by_key.remove(&key) {
            by_ino.remove(&(old, key));
        }
    }

    /// Passes the keys of a replaced file to its successor. A file that still has a name keeps them, because another of
    /// its names may be the shared one.
    pub(crate) fn pass_on(&mut self, replaced: Option<dfs_proto::meta::Removed>, successor: Ino) {
        let Some(old) = replaced.filter(|old| old.nlink == 0) else { return };
        while let Some(&(_, key)) = self.by_ino.range((old.ino, 0)..=(old.ino, u64::MAX)).next() {
            self.set(key, None);
            self.set(key, Some(successor));
        }
    }
}
