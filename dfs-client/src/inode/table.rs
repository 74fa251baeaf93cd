//! The inode table: the live inodes of the current session.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use parking_lot::{Mutex, MutexGuard};

use crate::inode::Inode;

#[derive(Debug, Default)]
pub(crate) struct InodeTable(Mutex<BTreeMap<Ino, Arc<Inode>>>);

impl InodeTable {
    pub(crate) fn get(&self, ino: Ino) -> Option<Arc<Inode>> {
        self.0.lock().get(&ino).cloned()
    }

    /// Returns a snapshot of all inodes, in order of their numbers.
    pub(crate) fn all(&self) -> Vec<Arc<Inode>> {
        self.0.lock().values().cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Empties the table.
    pub(crate) fn take_all(&self) -> BTreeMap<Ino, Arc<Inode>> {
        std::mem::take(&mut self.0.lock())
    }

    /// Locks the table, for changes that must be atomic with a change of an inode's state.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<Ino, Arc<Inode>>> {
        self.0.lock()
    }
}
