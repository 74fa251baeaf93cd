//! The names of a directory's saved entries, which a listing of a snapshot merges with the live ones.
//!
//! The listing looks each name up in the snapshot, so a surplus name only costs time. A sweep therefore need not pause the master
//! to remove many names: later changes remove them in passing.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;

use super::directory::cookies_of;
use super::history::{OldEntry, Past};
use super::{Directory, Namespace};

/// A sweep that leaves at most this many entries collects their names again.
const REBUILT_MAX: usize = 4096;
/// The names that each new entry examines. They follow its hash, so they are a random sample, and at most half of the names stay
/// surplus in the long run.
const EXAMINED: usize = 2;

/// Adds a name. One that has had several kinds becomes a symlink, which has the keys of all.
fn add(names: &mut Directory, OldEntry { name, kind, .. }: &OldEntry) {
    match names.find(name).map(|found| found.kind) {
        None => names.insert_unindexed(name, Ino(0), *kind),
        Some(other) if other != *kind => names.replace(name, Ino(0), FileKind::Symlink),
        Some(_) => {}
    }
}

impl Past {
    /// Saves an entry under a key that has none.
    pub(super) fn save_entry(&mut self, key: (u64, u64), old: Option<OldEntry>) {
        if let Some(old) = &old {
            let names = self.names.get_or_insert_default();
            let is_saved = |name: &[u8]| {
                let (first, last) = cookies_of(name).into_inner();
                let mut saved =
                    self.entries.range((first, 0)..=(last, u64::MAX)).filter_map(|(_, old)| old.as_ref());
                saved.any(|old| old.name.as_slice() == name)
            };
            let surplus = names.from(key.0).take(EXAMINED).filter(|found| !is_saved(found.name));
            for name in Vec::from_iter(surplus.map(|found| found.name.to_vec())) {
                names.remove(&name);
            }
            add(names, old);
            names.build_index();
        }
        self.entries.insert(key, old);
    }

    /// Drops saved entries.
    pub(super) fn drop_entries(&mut self, keys: &[(u64, u64)]) {
        keys.iter().for_each(|key| _ = self.entries.remove(key));
        if !keys.is_empty() && self.entries.len() <= REBUILT_MAX {
            self.collect_names();
        }
    }

    fn collect_names(&mut self) {
        let mut names = Directory::default();
        self.entries.values().flatten().for_each(|old| add(&mut names, old));
        names.build_index();
        self.names = (!names.is_empty()).then(|| Box::new(names));
    }
}

impl Namespace {
    /// Collects the names of the saved entries of a checkpoint.
    pub(crate) fn collect_saved_names(&mut self) {
        let dirs = self.history.pasts.iter().filter(|(_, past)| !past.entries.is_empty());
        for dir in Vec::from_iter(dirs.map(|(dir, _)| dir)) {
            self.history.pasts.get_mut(dir).into_iter().for_each(|past| Arc::make_mut(past).collect_names());
        }
    }
}
