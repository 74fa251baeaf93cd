//! The inode table: the live inodes of the current session.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkSize;
use parking_lot::{Mutex, MutexGuard};

use crate::inode::Inode;

#[derive(Debug, Default)]
pub(crate) struct InodeTable(Mutex<BTreeMap<Ino, Arc<Inode>>>);

/// The locked table, for changes that must be atomic with a change of an inode's state.
pub(crate) struct TableGuard<'a>(MutexGuard<'a, BTreeMap<Ino, Arc<Inode>>>);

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

    pub(crate) fn lock(&self) -> TableGuard<'_> {
        TableGuard(self.0.lock())
    }
}

impl TableGuard<'_> {
    pub(crate) fn get(&self, ino: Ino) -> Option<&Inode> {
        self.0.get(&ino).map(Arc::as_ref)
    }

    pub(crate) fn get_or_create(&mut self, ino: Ino, incarnation: u64, chunk: ChunkSize) -> Arc<Inode> {
        Arc::clone(self.0.entry(ino).or_insert_with(|| Arc::new(Inode::new(ino, incarnation, chunk))))
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        self.0.remove(&ino);
    }
}
