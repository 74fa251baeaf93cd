//! A pool of read buffers. A fresh megabyte costs the kernel 256 page faults, and zeroing it costs as much as filling
//! it. A buffer's previous contents are never exposed: a reader gets only the part that was filled.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::layout::BLOCK;

/// The buffer sizes, and how many of each are pooled. 8 KiB holds a 4 KiB read that straddles two blocks. 1 MiB plus a
/// block holds the largest unaligned request. The pool holds at most 37 MiB per disk.
const CLASSES: [(usize, usize); 3] = [(2 * BLOCK, 512), (64 << 10, 64), ((1 << 20) + BLOCK, 28)];

#[derive(Debug, Default)]
pub(super) struct Pool {
    /// Leaf locks, held only for a push or a pop.
    free: [Mutex<Vec<Box<[u8]>>>; CLASSES.len()],
}

/// A buffer that returns to its pool when dropped.
#[derive(Debug)]
pub(super) struct Buffer {
    bytes: Box<[u8]>,
    used: Range<usize>,
    class: Option<usize>,
    pool: Arc<Pool>,
}

impl Pool {
    /// Returns a buffer of exactly `len` bytes with arbitrary contents.
    pub(super) fn take(self: &Arc<Pool>, len: usize) -> Buffer {
        let class = CLASSES.iter().position(|(size, _)| len <= *size);
        let pooled = class.and_then(|class| self.free[class].lock().pop());
        let size = class.map_or(len, |class| CLASSES[class].0);
        let bytes = pooled.unwrap_or_else(|| vec![0; size].into_boxed_slice());
        Buffer { bytes, used: 0..len, class, pool: self.clone() }
    }
}

impl Buffer {
    pub(super) fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.used.clone()]
    }

    /// Converts the buffer to shared bytes. It returns to the pool when the last reference is dropped.
    pub(super) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.used.clone()]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(class) = self.class else { return };
        let mut free = self.pool.free[class].lock();
        if free.len() < CLASSES[class].1 {
            free.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_returns_to_the_pool_and_is_reused_at_the_requested_length() {
        let pool = Arc::new(Pool::default());
        let mut buffer = pool.take(5000);
        buffer.as_mut().fill(7);
        let bytes = buffer.freeze();
        let part = bytes.slice(10..20);
        drop(bytes);
        assert!(pool.free[0].lock().is_empty());
        drop(part);
        assert_eq!(pool.free[0].lock().len(), 1);
        assert_eq!(pool.take(3).as_ref().len(), 3);
        assert_eq!(pool.take(3 << 20).as_ref().len(), 3 << 20);
    }
}
