//! Parks the reader threads between two requests, so that further requests stay in the kernel's queue.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex};

#[derive(Debug)]
pub(crate) struct Gate {
    readers: usize,
    /// Changed under the lock.
    is_closed: AtomicBool,
    parked: Mutex<usize>,
    opened: Condvar,
}

/// Keeps the gate closed until it is dropped.
#[derive(Debug)]
pub(crate) struct Closed<'a>(&'a Gate);

impl Gate {
    pub(super) fn new(readers: usize) -> Gate {
        Gate { readers, is_closed: AtomicBool::new(false), parked: Mutex::new(0), opened: Condvar::new() }
    }

    /// Parks the calling reader while the gate is closed.
    pub(super) fn pass(&self) {
        let is_closed = || self.is_closed.load(Ordering::Acquire);
        if is_closed() {
            let mut parked = self.parked.lock();
            *parked += 1;
            self.opened.wait_while(&mut parked, |_| is_closed());
            *parked -= 1;
        }
    }

    /// Closes the gate. An idle reader parks only after its next request.
    pub(crate) fn close(&self) -> Closed<'_> {
        let _parked = self.parked.lock();
        self.is_closed.store(true, Ordering::Release);
        Closed(self)
    }
}

impl Closed<'_> {
    /// Returns the number of readers that can still take a request.
    pub(crate) fn running_readers(&self) -> usize {
        self.0.readers - *self.0.parked.lock()
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        let _parked = self.0.parked.lock();
        self.0.is_closed.store(false, Ordering::Release);
        self.0.opened.notify_all();
    }
}
