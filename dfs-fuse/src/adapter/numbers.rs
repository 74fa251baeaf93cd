//! Translates between the cluster's inode numbers and those that the kernel and applications see.
//!
//! Live inodes keep their number, except that the root of the mount is 1. Inodes in snapshots get the numbers of
//! [`snapshots`]. An *alias* is a further number, under which the kernel takes an inode for another one ([`super::renames`]).

mod snapshots;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use fuser::{Generation, INodeNo};
use parking_lot::Mutex;

use self::snapshots::SnapshotNumbers;
use super::Shared;
use crate::inodes::NameHash;
use crate::saved::{Entry, Record, Saved};

/// The bits of a number that is not an alias.
const NUMBER_BITS: u32 = 53;

/// The numbers of one mount. Only inodes in snapshots take the lock, and no lock but that of the saved records under it.
#[derive(Clone, Debug)]
pub(crate) struct Numbers {
    /// The directory that is mounted.
    pub(crate) root: Ino,
    snapshots: Arc<Mutex<SnapshotNumbers>>,
}

impl Numbers {
    pub(crate) fn new(root: Ino, saved: Option<Saved>) -> Numbers {
        Numbers { root, snapshots: Arc::new(Mutex::new(SnapshotNumbers::new(root, saved))) }
    }

    /// Restores a predecessor's number.
    pub(super) fn inherit(&self, entry: Entry, record: Record) {
        self.snapshots.lock().inherit(entry, record);
    }

    /// Returns the cluster's number for one of the kernel's. An unknown number gives inode 0, which is always stale.
    pub(crate) fn inode(&self, number: INodeNo) -> Ino {
        let number = INodeNo(number.0 % (1 << NUMBER_BITS));
        match Ino(number.0) {
            Ino::ROOT => self.root,
            ino if ino.is_in_snapshot() => self.snapshots.lock().inode(number.0).unwrap_or(Ino(0)),
            ino => ino,
        }
    }

    /// Returns the kernel's number.
    pub(crate) fn number(&self, ino: Ino) -> INodeNo {
        match ino {
            _ if ino == self.root => INodeNo::ROOT,
            _ if ino.is_in_snapshot() => INodeNo(self.snapshots.lock().number(ino)),
            _ => INodeNo(ino.0),
        }
    }

    /// Returns an alias that differs from the last 1,023.
    pub(super) fn alias(&self, ino: Ino) -> INodeNo {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        INodeNo(1 << 63 | COUNT.fetch_add(1, Ordering::Relaxed) << NUMBER_BITS | self.number(ino).0)
    }

    /// Records a directory entry before it is shown, because the name of a snapshot decides its numbers.
    pub(crate) fn note_entry(&self, dir: Ino, name: &[u8], ino: Ino) {
        if snapshots::is_snapshots_dir(dir) {
            self.snapshots.lock().note_snapshot(name, ino);
        }
    }
}

impl Shared {
    /// Records an entry reply before it is sent, and returns its generation and whether its name may be cached. Only then is the inode's number final.
    pub(super) fn note_reference(&self, attr: &Attr, name: NameHash) -> (Generation, bool) {
        let (generation, may_cache) = self.inodes.entry(attr, name);
        if !attr.ino.is_in_snapshot() || attr.ino == self.numbers.root {
            return (Generation(generation), may_cache);
        }
        let mut open = self.numbers.snapshots.lock().predecessors(attr.ino);
        open.retain(|ino| self.inodes.is_open(*ino));
        let binding = self.numbers.snapshots.lock().bind(attr, open);
        if let Some((old, lookups)) = binding.replaced {
            self.inodes.forget(old, lookups);
        }
        (Generation(binding.generation), true)
    }

    /// Records that the kernel returns references, or that it never got one.
    pub(super) fn drop_references(&self, number: INodeNo, lookups: u64) {
        if number.0 >> NUMBER_BITS != 0 {
            return;
        }
        let (ino, lookups) = if Ino(number.0).is_in_snapshot() {
            self.numbers.snapshots.lock().forget(number.0, lookups)
        } else {
            (self.numbers.inode(number), lookups)
        };
        self.inodes.forget(ino, lookups);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounted_subdirectory_has_inode_number_one() {
        let numbers = Numbers::new(Ino(40), None);
        assert_eq!(numbers.inode(INodeNo(1)), Ino(40));
        assert_eq!(numbers.number(Ino(40)), INodeNo(1));
        assert_eq!(numbers.inode(INodeNo(41)), Ino(41));
    }
}
