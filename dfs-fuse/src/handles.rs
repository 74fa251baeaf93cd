//! Maps the file handles in the kernel's requests to open files and directories.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

/// A handle table. Its lock is held only for map operations.
#[derive(Debug)]
pub(crate) struct Handles<T> {
    open: RwLock<HashMap<u64, T>>,
    next: AtomicU64,
}

impl<T: Clone> Handles<T> {
    pub(crate) fn new() -> Handles<T> {
        Handles { open: RwLock::new(HashMap::new()), next: AtomicU64::new(1) }
    }

    /// Stores `value` under a number that was never used before.
    pub(crate) fn add(&self, value: T) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.write().unwrap_or_else(PoisonError::into_inner).insert(number, value);
        number
    }

    pub(crate) fn get(&self, number: u64) -> Option<T> {
        self.open.read().unwrap_or_else(PoisonError::into_inner).get(&number).cloned()
    }

    pub(crate) fn len(&self) -> usize {
        self.open.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<T> {
        self.open.write().unwrap_or_else(PoisonError::into_inner).remove(&number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handle_numbers_are_not_reused() {
        let handles = Handles::new();
        let first = handles.add('a');
        assert_eq!(handles.get(first), Some('a'));
        assert_eq!(handles.remove(first), Some('a'));
        let second = handles.add('b');
        assert_ne!(first, second);
        assert_eq!((handles.get(first), handles.get(second)), (None, Some('b')));
    }
}
