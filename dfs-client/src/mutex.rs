//! TODO

use std::sync::{Mutex, MutexGuard, PoisonError};

/// A poisoned lock means that another thread panicked between two assignments; its data is still the best
/// there is, and a mount that stops answering helps nobody.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
