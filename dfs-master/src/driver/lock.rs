//! The driver's lock. After unlocking, its guard writes the messages that were queued under it, and wakes the sync thread: a
//! thread that is woken earlier would block on the lock, and need a second wake-up.

use std::ops::{Deref, DerefMut};

use dfs_proto::conn::Corked;
use dfs_proto::units::Micros;
use parking_lot::{Condvar, MutexGuard};

use crate::driver::{Driver, Inner, Stats, clock};

/// Holds the driver's lock. The fields are dropped in this order.
pub(super) struct Locked<'a> {
    inner: MutexGuard<'a, Inner>,
    corked: Corked,
    wake: Wake<'a>,
    stats: &'a Stats,
    since: Micros,
}

struct Wake<'a> {
    dirty: &'a Condvar,
    is_due: bool,
}

impl Driver {
    pub(super) fn lock(&self) -> Locked<'_> {
        let (inner, wake) = (self.lock_plain(), Wake { dirty: &self.dirty, is_due: false });
        Locked { inner, corked: Corked::default(), wake, stats: &self.stats, since: clock::mono() }
    }

    /// Returns a guard that neither writes nor wakes. Only the sync thread may use it, to wait for work.
    pub(super) fn lock_plain(&self) -> MutexGuard<'_, Inner> {
        // A panic inside a step aborts the process (see main), so no thread ever sees a partial step.
        self.inner.lock()
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.wake.is_due = self.inner.sync.take_wake();
        std::mem::swap(&mut self.corked, &mut self.inner.corked);
        self.stats.busy_us.add(clock::mono().0.saturating_sub(self.since.0));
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
