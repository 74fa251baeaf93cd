//! Decides when a read is slow for its size, and how many reads may be hedged.
//!
//! Each size class has a latency histogram over all servers. It is halved periodically, so that it follows the
//! cluster's load. A token bucket limits hedges, so that a uniformly slow cluster gets 5 % more reads instead of twice
//! as many.

use std::time::Duration;

use crate::config::Hedging;

/// The upper bounds of the first size classes: an application's random read, and one kernel read.
const CLASS_BYTES: [u32; 2] = [16 << 10, 128 << 10];
const CLASSES: usize = CLASS_BYTES.len() + 1;
/// The histogram's range as powers of two of microseconds: 16 us to one second.
const SHORTEST_LOG: u32 = 4;
const LONGEST_LOG: u32 = 20;
/// Buckets per doubling, which gives a precision of about a fifth.
const PARTS: usize = 4;
const BUCKETS: usize = (LONGEST_LOG - SHORTEST_LOG) as usize * PARTS;
/// A histogram is halved at this many samples. Its slowest 5 % are then two dozen reads.
const FULL: u32 = 512;
/// The percentile is recomputed after this many samples.
const RECOMPUTE_EVERY: u32 = 16;
const PERCENT: u32 = 95;
/// The lowest hedge threshold. Runtime timers are no finer, and a read this fast gains nothing from a hedge.
const LEAST_US: u64 = 1_000;
/// The burst size of the token bucket, because a stalled server has several reads in flight.
const SAVED: u32 = 8;
/// A coded read is slow after this many times the median at the latest. No other replica can take the reads of a slow disk,
/// so they may be more than the percentile leaves out.
const MEDIAN_FACTOR: u64 = 4;
/// The median needs this many samples. Until then, a coded read is slow after [`UNKNOWN_US`].
const MEDIAN_AFTER: u32 = 8;
const UNKNOWN_US: u64 = 100_000;

/// The read latency histograms and the hedge budget.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hedges {
    hedging: Hedging,
    classes: [Times; CLASSES],
    /// The budget in reads. A hedge costs [`Hedging::one_in`] of them.
    credit: u32,
    /// The coded reads that must pass until the reconstructions that lost are paid for.
    coded_debt: u32,
}

#[derive(Clone, Debug)]
struct Times {
    counts: [u32; BUCKETS],
    sum: u32,
    /// Samples since the percentile was computed.
    fresh: u32,
    /// The percentile, in microseconds.
    slow_us: Option<u64>,
}

impl Hedges {
    pub(crate) fn new(hedging: Hedging) -> Hedges {
        Hedges { hedging, ..Hedges::default() }
    }

    /// Records the start of a read that another member could serve. Returns its hedge threshold, or `None` until there
    /// are enough samples.
    pub(crate) fn begin_read(&mut self, bytes: u32) -> Option<Duration> {
        self.credit = (self.credit + 1).min(self.hedging.one_in.saturating_mul(SAVED));
        self.classes[class(bytes)].slow_us.map(|us| Duration::from_micros(us.max(LEAST_US)))
    }

    /// Takes one hedge from the budget, if there is one. Call it only when the hedge will be sent.
    pub(crate) fn take(&mut self) -> bool {
        let Some(left) = self.credit.checked_sub(self.hedging.one_in) else { return false };
        self.credit = left;
        true
    }

    /// Records the start of a read of a fragment. Returns the delay after which it is also reconstructed.
    pub(crate) fn begin_coded_read(&mut self, bytes: u32) -> Duration {
        self.coded_debt = self.coded_debt.saturating_sub(1);
        let times = &self.classes[class(bytes)];
        let by_median =
            if times.sum < MEDIAN_AFTER { UNKNOWN_US } else { MEDIAN_FACTOR * times.percentile(50) };
        Duration::from_micros(by_median.min(times.slow_us.unwrap_or(u64::MAX)).max(LEAST_US))
    }

    /// Takes a reconstruction from `fragments` others from the budget, if it allows one.
    pub(crate) fn take_coded(&mut self, fragments: u8) -> bool {
        let cost = self.hedging.one_in.saturating_mul(fragments.into());
        let is_allowed = self.coded_debt <= cost.saturating_mul(SAVED - 1);
        self.coded_debt = self.coded_debt.saturating_add(if is_allowed { cost } else { 0 });
        is_allowed
    }

    /// Returns a reconstruction that won to the budget. One rarely wins where all servers are slow.
    pub(crate) fn refund_coded(&mut self, fragments: u8) {
        self.coded_debt =
            self.coded_debt.saturating_sub(self.hedging.one_in.saturating_mul(fragments.into()));
    }

    /// Records a read's latency.
    pub(crate) fn took(&mut self, bytes: u32, us: u64) {
        self.classes[class(bytes)].add(us, self.hedging.known_after);
    }
}

fn class(bytes: u32) -> usize {
    CLASS_BYTES.iter().filter(|most| bytes > **most).count()
}

impl Default for Times {
    fn default() -> Times {
        Times { counts: [0; BUCKETS], sum: 0, fresh: 0, slow_us: None }
    }
}

impl Times {
    fn add(&mut self, us: u64, known_after: u32) {
        self.counts[bucket(us)] += 1;
        self.sum += 1;
        self.fresh += 1;
        if self.sum >= FULL {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.sum = self.counts.iter().sum();
        }
        if self.sum >= known_after && (self.fresh >= RECOMPUTE_EVERY || self.slow_us.is_none()) {
            self.fresh = 0;
            self.slow_us = Some(self.percentile(PERCENT));
        }
    }

    /// Returns the upper edge of the percentile's bucket, so that at most the remaining share of reads is slower.
    fn percentile(&self, percent: u32) -> u64 {
        let wanted = (self.sum * percent).div_ceil(100);
        let mut seen = 0;
        let at = self.counts.iter().position(|count| {
            seen += count;
            seen >= wanted
        });
        edge(at.unwrap_or(BUCKETS - 1))
    }
}

fn bucket(us: u64) -> usize {
    let us = us.clamp(1 << SHORTEST_LOG, (1 << LONGEST_LOG) - 1);
    let log = us.ilog2();
    let part = usize::try_from(us >> (log - PARTS.ilog2())).unwrap_or(0) - PARTS;
    usize::try_from(log - SHORTEST_LOG).unwrap_or(0) * PARTS + part
}

/// Returns a bucket's upper edge in microseconds.
fn edge(bucket: usize) -> u64 {
    let (log, part) = (bucket / PARTS, bucket % PARTS);
    let parts = u64::try_from(PARTS + part + 1).unwrap_or(0);
    parts << (log + usize::try_from(SHORTEST_LOG - PARTS.ilog2()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: u32 = 4096;

    fn slow_ms(hedges: &mut Hedges, bytes: u32) -> Option<u128> {
        hedges.begin_read(bytes).map(|after| after.as_millis())
    }

    #[test]
    fn buckets_are_contiguous_and_at_most_a_quarter_wide() {
        for at in 0..BUCKETS - 1 {
            assert_eq!((bucket(edge(at) - 1), bucket(edge(at))), (at, at + 1));
            assert!(edge(at + 1) * 4 <= edge(at) * 5);
        }
        assert_eq!((bucket(0), bucket(u64::MAX)), (0, BUCKETS - 1));
    }

    #[test]
    fn threshold_is_per_size_class_and_needs_enough_samples() {
        let mut hedges = Hedges::new(Hedging::default());
        for at in 0..60 {
            assert_eq!(slow_ms(&mut hedges, SMALL), None);
            // Every tenth read is very slow.
            hedges.took(SMALL, if at % 10 == 9 { 80_000 } else { 300 });
        }
        assert_eq!(slow_ms(&mut hedges, SMALL), Some(81));
        assert_eq!(slow_ms(&mut hedges, 16 << 10), Some(81));
        assert_eq!(slow_ms(&mut hedges, (16 << 10) + 1), None);
        assert_eq!(slow_ms(&mut hedges, 1 << 20), None);
        // Outliers in every fortieth read lie above the percentile.
        let mut hedges = Hedges::new(Hedging::default());
        (0..200).for_each(|at| hedges.took(1 << 20, if at % 40 == 39 { 80_000 } else { 5_000 }));
        assert_eq!(slow_ms(&mut hedges, 1 << 20), Some(5));
    }

    #[test]
    fn threshold_follows_recent_latency() {
        let mut hedges = Hedges::new(Hedging::default());
        (0..5000).for_each(|_| hedges.took(SMALL, 300));
        assert_eq!(hedges.begin_read(SMALL), Some(Duration::from_micros(LEAST_US)));
        (0..600).for_each(|_| hedges.took(SMALL, 20_000));
        assert_eq!(slow_ms(&mut hedges, SMALL), Some(20));
        (0..6000).for_each(|_| hedges.took(SMALL, 2_000));
        assert_eq!(slow_ms(&mut hedges, SMALL), Some(2));
    }

    #[test]
    fn coded_threshold_ignores_a_slow_quarter_and_only_lost_hedges_cost() {
        let mut hedges = Hedges::new(Hedging::default());
        assert_eq!(hedges.begin_coded_read(SMALL), Duration::from_micros(UNKNOWN_US));
        (0..200).for_each(|at| hedges.took(SMALL, if at % 4 == 0 { 300_000 } else { 1_000 }));
        assert_eq!(hedges.begin_coded_read(SMALL).as_millis(), 4);
        for _ in 0..100 {
            assert!(hedges.take_coded(4));
            hedges.refund_coded(4);
        }
        assert_eq!((0..100).filter(|_| hedges.take_coded(4)).count(), 8);
        (0..80).for_each(|_| _ = hedges.begin_coded_read(SMALL));
        assert_eq!((0..100).filter(|_| hedges.take_coded(4)).count(), 1);
    }

    #[test]
    fn budget_allows_one_hedge_in_twenty_and_a_burst() {
        let mut hedges = Hedges::new(Hedging::default());
        let mut made = 0;
        for _ in 0..1000 {
            hedges.begin_read(SMALL);
            made += u32::from(hedges.take());
        }
        assert_eq!(made, 50);
        for _ in 0..10_000 {
            hedges.begin_read(SMALL);
        }
        assert_eq!((0..100).filter(|_| hedges.take()).count(), 8);
    }
}
