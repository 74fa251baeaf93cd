//! The memory budget that write buffers and read-ahead share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// The budget of dirty data and read-ahead.
#[derive(Debug)]
pub(crate) struct Memory {
    limit: u64,
    used: AtomicU64,
    /// The part of `used` that was prefetched from later chunks.
    far: Arc<AtomicU64>,
    pub(crate) freed: Notify,
}

impl Memory {
    pub(crate) fn new(limit: usize) -> Memory {
        // A budget smaller than a few requests would allow no progress.
        let limit = u64::try_from(limit).unwrap_or(u64::MAX).max(4 << 20);
        Memory { limit, used: AtomicU64::new(0), far: Arc::default(), freed: Notify::new() }
    }

    /// Returns whether a writer may buffer `bytes` more.
    pub(crate) fn has_capacity(&self, bytes: u64) -> bool {
        self.used.load(Ordering::Relaxed).saturating_add(bytes) <= self.limit
    }

    /// Returns whether `bytes` can be used without pressure on writers: up to half of the budget, not counting data
    /// prefetched from later chunks, and up to seven eighths in total.
    pub(crate) fn has_spare(&self, bytes: u64) -> bool {
        let used = self.used().saturating_add(bytes);
        used.saturating_sub(self.far.load(Ordering::Relaxed)) <= self.limit / 2 && used <= self.limit / 8 * 7
    }

    /// Returns whether a stream may be unusually far ahead. A paused one keeps its windows, so half of the spare memory is left to
    /// other files.
    pub(crate) fn has_plenty(&self) -> bool {
        self.used() < self.limit / 4
    }

    /// Marks `bytes` as prefetched from a later chunk, if usage stays within three quarters of the budget.
    pub(crate) fn reserve_far(&self, bytes: u64) -> Option<FarBytes> {
        (self.used().saturating_add(bytes) <= self.limit / 4 * 3).then(|| {
            self.far.fetch_add(bytes, Ordering::Relaxed);
            FarBytes { total: Arc::clone(&self.far), bytes }
        })
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn free(&self, bytes: u64) {
        if bytes > 0 {
            self.used.fetch_sub(bytes, Ordering::Relaxed);
            self.freed.notify_waiters();
        }
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

/// A reservation by [`Memory::reserve_far`], which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct FarBytes {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for FarBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
