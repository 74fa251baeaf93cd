//! The clock that times all leases (L8): the monotonic clock, plus a skip for each pause of the machine that has come to light.
//!
//! The monotonic clock can stop with a paused virtual machine, while the leases run out at the master. Two things reveal such a pause: the
//! time of day is set forward, or a reply shows that the master's clock is further than it can be. The clock then skips the pause and
//! one more session lease, which ends every lease at once. Leases are renewed as usual, so a step without a pause only costs the caches.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use dfs_proto::units::Micros;
use parking_lot::Mutex;

use crate::net::Net;

/// A smaller disagreement between two clocks is not a pause. Small ones add up.
pub(crate) const TOLERANCE_US: u64 = 100_000;

#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// The time of day less the monotonic clock. Only a step changes it, because both are slewed alike.
    lead_us: AtomicI64,
    /// Held while a step is measured, so that it counts once.
    measuring: Mutex<()>,
    skipped_us: AtomicU64,
    /// The longest lease.
    lease_ms: AtomicU64,
    has_skipped: AtomicBool,
}

fn lead_of(day: Micros, monotonic: Micros) -> i64 {
    day.0.wrapping_sub(monotonic.0).cast_signed()
}

impl Clock {
    pub(crate) fn new(net: &impl Net) -> Clock {
        let lead_us = net.time_of_day().map_or(0, |day| lead_of(day, net.now()));
        Clock { lead_us: AtomicI64::new(lead_us), ..Clock::default() }
    }

    pub(crate) fn now(&self, net: &impl Net) -> Micros {
        let now = net.now();
        let has_stepped =
            |day| lead_of(day, now).abs_diff(self.lead_us.load(Ordering::SeqCst)) > TOLERANCE_US;
        if net.time_of_day().is_some_and(has_stepped) {
            self.measure_step(net);
        }
        Micros(now.0 + self.skipped_us())
    }

    /// Reads the time of day between two readings of the monotonic clock, so that a preempted thread does not see a step.
    fn measure_step(&self, net: &impl Net) {
        let _measuring = self.measuring.lock();
        let (before, Some(day), after) = (net.now(), net.time_of_day(), net.now()) else { return };
        let known = self.lead_us.load(Ordering::SeqCst);
        let lead = known.clamp(lead_of(day, after), lead_of(day, before));
        if lead.abs_diff(known) > TOLERANCE_US {
            if lead > known {
                self.skip(lead.abs_diff(known));
            }
            // After the skip: a thread that sees the new lead must also see that.
            self.lead_us.store(lead, Ordering::SeqCst);
        }
    }

    /// Accounts for a pause, and ends all leases.
    pub(crate) fn skip(&self, paused_us: u64) {
        log::warn!(
            "this machine was paused for {} ms, or its time was set; dropping caches",
            paused_us / 1000
        );
        let lease_us = self.lease_ms.load(Ordering::SeqCst).saturating_mul(1000);
        self.skipped_us.fetch_add(paused_us.saturating_add(lease_us), Ordering::SeqCst);
        self.has_skipped.store(true, Ordering::SeqCst);
    }

    /// Returns how far this clock is ahead of the monotonic one.
    pub(crate) fn skipped_us(&self) -> u64 {
        self.skipped_us.load(Ordering::SeqCst)
    }

    /// Makes later skips end a lease of this length.
    pub(crate) fn cover(&self, lease_ms: u64) {
        self.lease_ms.fetch_max(lease_ms, Ordering::SeqCst);
    }

    /// Returns whether the clock has skipped since the last call.
    pub(crate) fn take_has_skipped(&self, net: &impl Net) -> bool {
        self.now(net);
        self.has_skipped.swap(false, Ordering::SeqCst)
    }
}
