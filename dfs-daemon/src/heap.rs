//! Measures glibc's heap, and controls when it returns freed memory to the kernel. With another C library, the calls do nothing.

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

/// Makes all threads allocate from one arena, so that each can reuse what another has freed. Call it before they start.
pub fn share_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes two numbers and sets a parameter under the allocator's lock.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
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

/// Returns the bytes that are allocated and not freed. It walks the whole heap.
#[must_use]
pub fn in_use() -> Option<u64> {
    parse_in_use(&report()?)
}

/// Returns the XML of malloc_info(3). mallinfo2 needs glibc 2.33, and mallinfo overflows at 2 GiB.
#[cfg(target_env = "gnu")]
fn report() -> Option<String> {
    let (mut buffer, mut len) = (std::ptr::null_mut(), 0);
    // SAFETY: the stream is closed before its buffer is read, which then holds `len` bytes and is freed once.
    unsafe {
        let stream = libc::open_memstream(&raw mut buffer, &raw mut len);
        if stream.is_null() {
            return None;
        }
        let codes = [libc::malloc_info(0, stream), libc::fclose(stream)];
        let text = (codes == [0, 0] && !buffer.is_null())
            .then(|| String::from_utf8_lossy(std::slice::from_raw_parts(buffer.cast(), len)).into_owned());
        libc::free(buffer.cast());
        text
    }
}

#[cfg(not(target_env = "gnu"))]
fn report() -> Option<String> {
    None
}

fn parse_in_use(report: &str) -> Option<u64> {
    // The totals follow the arenas.
    let totals = report.rsplit_once("</heap>")?.1;
    let size = |element: &str| -> Option<u64> {
        totals.split_once(element)?.1.split_once("size=\"")?.1.split('"').next()?.parse().ok()
    };
    let free = size(r#"<total type="fast""#)? + size(r#"<total type="rest""#)?;
    Some((size(r#"<system type="current""#)? + size(r#"<total type="mmap""#)?).saturating_sub(free))
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use std::hint::black_box;

    #[test]
    fn in_use_follows_large_and_small_allocations() {
        const MIB: u64 = 1 << 20;
        let before = super::in_use().unwrap();
        let grown = || super::in_use().unwrap().saturating_sub(before) / MIB;
        // Beyond 32 bits. Its pages are never touched.
        let large = black_box(Vec::<u8>::with_capacity(5 << 30));
        assert!((5100..5140).contains(&grown()), "{}", grown());
        drop(large);
        let mut small: Vec<Vec<u8>> = (0..4096).map(|_| Vec::with_capacity(32 << 10)).collect();
        assert!((112..144).contains(&grown()), "{}", grown());
        // The last block keeps the others from returning to the kernel.
        small.drain(..4095);
        assert!(grown() < 16, "{}", grown());
    }
}
