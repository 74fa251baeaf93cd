//! Maps the file handles in the kernel's requests to open files and directories.

use std::collections::{BTreeSet, HashMap};

use dfs_proto::ids::Ino;
use parking_lot::{Mutex, RwLock};

/// A handle table. No lock of the adapter is taken under its lock.
#[derive(Debug)]
pub(crate) struct Handles<T> {
    open: RwLock<HashMap<u64, T>>,
    by_inode: Mutex<BTreeSet<(Ino, u64)>>,
    ino_of: fn(&T) -> Ino,
}

impl<T: Clone> Handles<T> {
    pub(crate) fn new(ino_of: fn(&T) -> Ino) -> Handles<T> {
        Handles { open: RwLock::default(), by_inode: Mutex::default(), ino_of }
    }

    /// Stores `value` under a number from [`crate::saved::Saved::new_handle`].
    pub(crate) fn insert(&self, number: u64, value: T) {
        self.by_inode.lock().insert(((self.ino_of)(&value), number));
        self.open.write().insert(number, value);
    }

    pub(crate) fn get(&self, number: u64) -> Option<T> {
        self.open.read().get(&number).cloned()
    }

    pub(crate) fn of_inode(&self, ino: Ino) -> Vec<T> {
        let keys: Vec<_> = self.by_inode.lock().range((ino, 0)..=(ino, u64::MAX)).copied().collect();
        keys.into_iter().filter_map(|(_, number)| self.get(number)).collect()
    }

    /// Returns the entries that `selects` accepts.
    pub(crate) fn select(&self, selects: impl Fn(&T) -> bool) -> Vec<(u64, T)> {
        let open = self.open.read();
        let selected = open.iter().filter(|(_, value)| selects(value));
        selected.map(|(number, value)| (*number, value.clone())).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.open.read().len()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<T> {
        let value = self.open.write().remove(&number)?;
        self.by_inode.lock().remove(&((self.ino_of)(&value), number));
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_are_found_by_their_inode() {
        let handles = Handles::new(|value: &u64| Ino(value % 2));
        (0..6).for_each(|number| handles.insert(number, number));
        handles.remove(3);
        assert_eq!((handles.of_inode(Ino(1)), handles.by_inode.lock().len()), (vec![1, 5], 5));
    }
}
