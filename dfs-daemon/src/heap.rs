//! Controls when glibc's allocator returns freed memory to the kernel. With another C library, the calls do nothing.

/// Fixes the thresholds that glibc otherwise derives from past allocations. Buffers below 4 MiB come from the arenas, and
/// each arena keeps up to `spare_bytes` of free memory at its end.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
pub fn configure(spare_bytes: i32) {
    #[cfg(target_env = "gnu")]
    for (option, bytes) in [(libc::M_MMAP_THRESHOLD, 4 << 20), (libc::M_TRIM_THRESHOLD, spare_bytes)] {
        // SAFETY: the call takes two numbers and sets a parameter under the allocator's lock.
        unsafe { libc::mallopt(option, bytes) };
    }
}

/// Returns all free pages to the kernel. It walks the whole heap.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes a number, is thread-safe and releases only memory that is already free.
    unsafe {
        libc::malloc_trim(0);
    }
}
