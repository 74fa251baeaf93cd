//! Measures how long requests wait for a disk. The clock is read only when waiting begins or ends.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_proto::units::Micros;

/// Accumulates the time during which at least `enough` requests wait.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    enough: usize,
    /// The start of the current wait, or the last `take` during it.
    since: Option<Micros>,
    /// The time accumulated before `since`.
    us: u64,
}

impl Waits {
    /// Creates a counter of the time during which at least `enough` requests wait.
    #[must_use]
    pub(crate) fn of(enough: usize) -> Waits {
        Waits { enough, since: None, us: 0 }
    }

    /// Sets the number of waiting requests.
    pub(crate) fn set(&mut self, waiting: usize, now: impl FnOnce() -> Micros) {
        match self.since {
            None if waiting >= self.enough => self.since = Some(now()),
            Some(since) if waiting < self.enough => {
                self.us += now().0.saturating_sub(since.0);
                self.since = None;
            }
            None | Some(_) => {}
        }
    }

    /// Returns the microseconds counted since the previous call.
    #[must_use]
    pub(crate) fn take(&mut self, now: Micros) -> u64 {
        if let Some(since) = &mut self.since {
            self.us += now.0.saturating_sub(since.0);
            *since = now;
        }
        std::mem::take(&mut self.us)
    }
}

/// A read that takes longer has waited for a seek or in the device's queue. Flash that keeps up is faster.
const SLOW_READ_US: u64 = 2_000;

/// Counts the time during which a slow read was in progress. A disk can be saturated while I/O threads are still free.
#[derive(Debug, Default)]
pub(crate) struct SlowReads {
    counted_until: AtomicU64,
    us: AtomicU64,
}

impl SlowReads {
    /// Returns whether the read was slow.
    pub(crate) fn record(&self, began: Micros, ended: Micros) -> bool {
        let is_slow = ended.0.saturating_sub(began.0) >= SLOW_READ_US;
        if is_slow {
            let from = self.counted_until.fetch_max(ended.0, Ordering::Relaxed).max(began.0);
            self.us.fetch_add(ended.0.saturating_sub(from), Ordering::Relaxed);
        }
        is_slow
    }

    /// Returns the microseconds counted since the previous call.
    pub(crate) fn take(&self) -> u64 {
        self.us.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_the_time_with_enough_waiters() {
        let mut waits = Waits::of(2);
        let never = || -> Micros { panic!("read the clock") };
        waits.set(1, never);
        waits.set(2, || Micros(200));
        waits.set(7, never);
        assert_eq!(waits.take(Micros(450)), 250);
        waits.set(1, || Micros(500));
        assert_eq!(waits.take(Micros(1000)), 50);
        assert_eq!(waits.take(Micros(2000)), 0);
    }

    #[test]
    fn overlapping_slow_reads_count_once() {
        let reads = SlowReads::default();
        for (began, ended) in [(0, 8_000), (4_000, 12_000), (20_000, 20_100)] {
            reads.record(Micros(began), Micros(ended));
        }
        assert_eq!((reads.take(), reads.take()), (12_000, 0));
    }
}
