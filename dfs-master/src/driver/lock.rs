//! The driver's lock. Its guard wakes the sync thread after unlocking: a thread that is woken earlier would block on the
//! lock, and need a second wake-up.

use std::ops::{Deref, DerefMut};

use parking_lot::{Condvar, MutexGuard};

use crate::driver::{Driver, Inner};

/// Holds the driver's lock. The fields are dropped in this order.
pub(super) struct Locked<'a> {
    inner: MutexGuard<'a, Inner>,
    wake: Wake<'a>,
}

struct Wake<'a> {
    dirty: &'a Condvar,
    is_due: bool,
}

impl Driver {
    pub(super) fn lock(&self) -> Locked<'_> {
        Locked { inner: self.lock_plain(), wake: Wake { dirty: &self.dirty, is_due: false } }
    }

    /// Returns a guard that wakes no thread. Only the sync thread may use it.
    pub(super) fn lock_plain(&self) -> MutexGuard<'_, Inner> {
        // A panic inside a step aborts the process (see main), so no thread ever sees a partial step.
        self.inner.lock()
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.wake.is_due = self.inner.sync.take_wake();
    }
}

impl Drop for Wake<'_> {
    fn drop(&mut self) {
        if self.is_due {
            self.dirty.notify_one();
        }
    }
}

impl Deref for Locked<'_> {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.inner
    }
}

impl DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut Inner {
        &mut self.inner
    }
}
