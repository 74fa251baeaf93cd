//! Ends a test's background threads.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets the flag when it is dropped, so that a failed assertion also ends the threads that a scope waits for.
#[derive(Debug)]
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
