//! Limits the heap use of a decoder. It counts requested bytes, so it also sees allocations that are never touched.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

pub(crate) const KIB: usize = 1 << 10;
pub(crate) const MIB: usize = 1 << 20;

thread_local! {
    /// This thread's current and peak number of bytes, since the last reset.
    static USED: Cell<(usize, usize)> = const { Cell::new((0, 0)) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count(freed: usize, allocated: usize) {
    let (now, peak) = USED.get();
    let now = now.saturating_sub(freed).saturating_add(allocated);
    USED.set((now, peak.max(now)));
}

// SAFETY: every call is passed on to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(0, layout.size());
        // SAFETY: the caller keeps `alloc`'s contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(layout.size(), 0);
        // SAFETY: the caller keeps `dealloc`'s contract.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(layout.size(), size);
        // SAFETY: the caller keeps `realloc`'s contract.
        unsafe { System.realloc(at, layout, size) }
    }
}

/// Runs `work`, and panics if it held more than `limit` bytes at once. Calls must not nest.
pub(crate) fn bounded<T>(limit: usize, work: impl FnOnce() -> T) -> T {
    USED.set((0, 0));
    let result = work();
    let (_, peak) = USED.get();
    assert!(peak <= limit, "allocated {peak} bytes, over the limit of {limit}");
    result
}
