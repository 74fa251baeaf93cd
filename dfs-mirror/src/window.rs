//! Limits the data in flight to what the link carries in a few seconds.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Mutex, Notify};

/// The window starts here, and doubles with each round trip while the reads are fast.
const SIZE_MIN: u64 = 256 << 10;
/// This fills a link of 10 Gbit/s with a round trip of 50 ms.
const SIZE_MAX: u64 = 64 << 20;
/// The most reads in flight, however small they are.
const READS_MAX: u32 = 1024;
/// A read that is faster than the first widens the window. One that is slower than the second narrows it, before reads are sent again.
const FAST_READ: Duration = Duration::from_secs(1);
const SLOW_READ: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Window {
    size: Cell<u64>,
    used: Cell<u64>,
    reads: Cell<u32>,
    /// Serves the waiting reads in order.
    turn: Mutex<()>,
    freed: Notify,
}

/// A part of the window, which is freed when it is dropped.
pub(crate) struct Share {
    window: Rc<Window>,
    bytes: u64,
    /// The data in flight when the share was taken.
    used: u64,
}

impl Window {
    pub(crate) fn new() -> Rc<Window> {
        Rc::new(Window { size: SIZE_MIN.into(), ..Window::default() })
    }

    pub(crate) fn size(&self) -> u64 {
        self.size.get()
    }

    /// Waits until `bytes` fit, or the window is empty.
    pub(crate) async fn take(self: &Rc<Self>, bytes: u64) -> Share {
        let _turn = self.turn.lock().await;
        while self.reads.get() == READS_MAX || (self.reads.get() > 0 && self.used.get() + bytes > self.size())
        {
            self.freed.notified().await;
        }
        self.used.update(|used| used + bytes);
        self.reads.update(|reads| reads + 1);
        Share { window: Rc::clone(self), bytes, used: self.used.get() }
    }
}

impl Share {
    /// Adapts the window to the time that this share's read took.
    pub(crate) fn record(&self, latency: Duration) {
        // Reads that leave most of the window empty, as those of small files do, say nothing about the link.
        let is_loaded = 2 * self.used.max(self.window.used.get()) >= self.window.size();
        if latency < FAST_READ && is_loaded {
            self.window.size.update(|size| SIZE_MAX.min(size + self.bytes));
        } else if latency > SLOW_READ {
            self.window.size.update(|size| SIZE_MIN.max(size.saturating_sub(self.bytes / 2)));
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.window.used.update(|used| used - self.bytes);
        self.window.reads.update(|reads| reads - 1);
        self.window.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Starts as many reads as fit, and ends them after `latency`. Returns their number.
    fn round_trip(window: &Rc<Window>, bytes: u64, latency: Duration) -> u64 {
        let shares = Vec::from_iter(std::iter::from_fn(|| window.take(bytes).now_or_never()));
        let count = shares.len() as u64;
        shares.into_iter().for_each(|share| share.record(latency));
        count
    }

    #[test]
    fn size_follows_the_latency_and_any_read_fits_an_empty_window() {
        let window = Window::new();
        let take = |bytes| window.take(bytes).now_or_never();
        for (latency, expected) in
            [(Duration::ZERO, SIZE_MAX), (SLOW_READ, SIZE_MAX), (2 * SLOW_READ, SIZE_MIN)]
        {
            (0..10).for_each(|_| _ = round_trip(&window, 1 << 20, latency));
            let _most = take(expected - 1).unwrap();
            assert_eq!([2, 1].map(|bytes| take(bytes).is_some()), [false, true]);
        }
    }

    #[test]
    fn small_reads_are_limited_in_number_and_do_not_widen_the_window() {
        let window = Window::new();
        (0..100).for_each(|_| assert_eq!(round_trip(&window, 100, Duration::ZERO), u64::from(READS_MAX)));
        assert_eq!(window.size(), SIZE_MIN);
    }
}
