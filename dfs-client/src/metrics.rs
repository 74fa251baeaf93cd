//! Counters of slow and retried requests, for monitoring. No decision depends on them.

use std::sync::atomic::{AtomicU64, Ordering};

/// The live counters.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) hedged: Counter,
    pub(crate) hedges_won: Counter,
    pub(crate) unresponsive: Counter,
    pub(crate) retries: Counter,
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn one_more(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// A snapshot of the counters, which start when the client is created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Slow reads that were also sent to a second replica.
    pub hedged_reads: u64,
    /// Hedged reads that the second replica served.
    pub hedges_won: u64,
    /// Reads that were sent to another replica, regardless of the hedge budget, because their server was unresponsive.
    pub silent_reads: u64,
    /// Requests that were retried after a backoff.
    pub retries: u64,
}

impl Counters {
    pub(crate) fn now(&self) -> Counts {
        let of = |counter: &Counter| counter.0.load(Ordering::Relaxed);
        Counts {
            hedged_reads: of(&self.hedged),
            hedges_won: of(&self.hedges_won),
            silent_reads: of(&self.unresponsive),
            retries: of(&self.retries),
        }
    }
}
