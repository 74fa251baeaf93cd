//! Maps the file handles in the kernel's requests to open files and directories.

use std::collections::HashMap;

use parking_lot::RwLock;

/// A handle table. No lock of the adapter is taken under its lock.
#[derive(Debug)]
pub(crate) struct Handles<T> {
    open: RwLock<HashMap<u64, T>>,
}

impl<T: Clone> Handles<T> {
    pub(crate) fn new() -> Handles<T> {
        Handles { open: RwLock::new(HashMap::new()) }
    }

    /// Stores `value` under a number from [`crate::saved::Saved::new_handle`].
    pub(crate) fn insert(&self, number: u64, value: T) {
        self.open.write().insert(number, value);
    }

    pub(crate) fn get(&self, number: u64) -> Option<T> {
        self.open.read().get(&number).cloned()
    }

    /// Returns the entries that `selects` accepts.
    pub(crate) fn select(&self, selects: impl Fn(&T) -> bool) -> Vec<(u64, T)> {
        let open = self.open.read();
        open.iter()
            .filter(|(_, value)| selects(value))
            .map(|(number, value)| (*number, value.clone()))
            .collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.open.read().len()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<T> {
        self.open.write().remove(&number)
    }
}
