//! Limits the data in flight to what the link carries in a few seconds.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Mutex, Notify};

/// The window starts here, and doubles with each round trip while the reads are fast.
const SIZE_MIN: u64 = 256 << 10;
/// This fills a link of 10 Gbit/s with a round trip of 50 ms.
const SIZE_MAX: u64 = 64 << 20;
/// A read that is faster than the first widens the window. One that is slower than the second narrows it, before reads are sent again.
const FAST_READ: Duration = Duration::from_secs(1);
const SLOW_READ: Duration = Duration::from_secs(3);

pub(super) struct Window {
    size: Cell<u64>,
    used: Cell<u64>,
    /// Serves the waiting reads in order.
    turn: Mutex<()>,
    freed: Notify,
}

/// A part of the window, which is freed when it is dropped.
pub(super) struct Share {
    window: Rc<Window>,
    bytes: u64,
}

impl Window {
    pub(super) fn new() -> Rc<Window> {
        Rc::new(Window { size: SIZE_MIN.into(), used: 0.into(), turn: Mutex::new(()), freed: Notify::new() })
    }

    pub(super) fn size(&self) -> u64 {
        self.size.get()
    }

    /// Waits until `bytes` fit, or the window is empty.
    pub(super) async fn take(self: &Rc<Self>, bytes: u64) -> Share {
        let _turn = self.turn.lock().await;
        while self.used.get() > 0 && self.used.get() + bytes > self.size() {
            self.freed.notified().await;
        }
        self.used.update(|used| used + bytes);
        Share { window: Rc::clone(self), bytes }
    }
}

impl Share {
    /// Adapts the window to the time that this share's read took.
    pub(super) fn record(&self, latency: Duration) {
        if latency < FAST_READ {
            self.window.size.update(|size| SIZE_MAX.min(size + self.bytes));
        } else if latency > SLOW_READ {
            self.window.size.update(|size| SIZE_MIN.max(size.saturating_sub(self.bytes / 2)));
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.window.used.update(|used| used - self.bytes);
        self.window.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn size_follows_the_latency_and_any_read_fits_an_empty_window() {
        let window = Window::new();
        let take = |bytes| window.take(bytes).now_or_never();
        for (latency, expected) in
            [(Duration::ZERO, SIZE_MAX), (SLOW_READ, SIZE_MAX), (2 * SLOW_READ, SIZE_MIN)]
        {
            (0..200).for_each(|_| take(1 << 20).unwrap().record(latency));
            let _most = take(expected - 1).unwrap();
            assert_eq!([2, 1].map(|bytes| take(bytes).is_some()), [false, true]);
        }
    }
}
