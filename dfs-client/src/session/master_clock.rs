//! Bounds the master's clock and the session's lease.
//!
//! Each reply carries the master's time, read between the sending of the request and the receipt of the reply. That
//! time is an upper bound at the sending and a lower bound at the receipt. The bounds then advance with the local
//! clock, whose rate may be off by [`EPS_PERMILLE`].
//!
//! Invariant (R4): [`MasterClock::upper`] is never below the master's clock, unless the local clock has stopped unnoticed.

use dfs_proto::chunk::FreshLease;
use dfs_proto::ids::Term;
use dfs_proto::units::{MasterMs, Micros};

use crate::clock::TOLERANCE_US;

/// How far two clocks may drift apart, in thousandths.
pub(crate) const EPS_PERMILLE: u64 = 10;

/// Bounds on the clock of the master of one term.
#[derive(Clone, Debug, Default)]
pub(crate) struct MasterClock {
    known: Option<Known>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    /// The low 32 bits of the term.
    term: u32,
    /// The master's clock was at most `upper.0` when the local clock showed `upper.1`.
    upper: (MasterMs, Micros),
}

/// The validity of the lease stamp in a chunk server's reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stamp {
    /// The server's lease had not expired.
    Live,
    /// The lease may have expired, so the data may be stale.
    Over,
    /// The stamp is from another term. Either the client or the server has yet to learn of the current one.
    OtherTerm,
}

impl MasterClock {
    /// Records the master's time from the reply to a request sent at `sent`.
    pub(crate) fn observe(&mut self, term: u32, master: MasterMs, sent: Micros) {
        let new = Known { term, upper: (master, sent) };
        self.known = Some(match self.known {
            Some(old) if old.term == term && ahead(old.upper, sent) <= master => old,
            // A late reply from an earlier master.
            Some(old) if old.term > term => old,
            Some(_) | None => new,
        });
    }

    /// Returns for how long the local clock must have stood still, if a reply's time exceeds the bound. The bound is then dropped.
    pub(crate) fn detect_pause(&mut self, term: u32, master: MasterMs, received: Micros) -> Option<u64> {
        let known = self.known.filter(|known| known.term == term)?;
        let paused_us = master.0.saturating_sub(ahead(known.upper, received).0).saturating_mul(1000);
        self.known.take_if(|_| paused_us > TOLERANCE_US).map(|_| paused_us)
    }

    /// Follows the master of `term` from now on. The term can be lower than an earlier one if an operator has accepted
    /// the loss of later records.
    pub(crate) fn follow(&mut self, term: Term) {
        self.known.take_if(|known| u64::from(known.term) != term.0 & u64::from(u32::MAX));
    }

    /// Returns an upper bound on the master's clock.
    pub(crate) fn upper(&self, now: Micros) -> Option<MasterMs> {
        self.known.map(|known| ahead(known.upper, now))
    }

    /// Returns the oldest lease that [`MasterClock::stamp`] accepts now, for a server that reads on the client's
    /// behalf.
    pub(crate) fn fresh_lease(&self, lease_ms: u64, now: Micros) -> Option<FreshLease> {
        let known = self.known?;
        let granted = MasterMs(ahead(known.upper, now).0.saturating_add(1).saturating_sub(lease_ms));
        Some(FreshLease { term: known.term, granted })
    }

    /// Checks whether a lease of `lease_ms` that the master granted at `granted` is certain to be valid (R4).
    pub(crate) fn stamp(&self, term: u32, granted: MasterMs, lease_ms: u64, now: Micros) -> Stamp {
        match self.known {
            Some(known) if known.term == term => {
                let over = MasterMs(granted.0.saturating_add(lease_ms));
                if ahead(known.upper, now) < over { Stamp::Live } else { Stamp::Over }
            }
            Some(_) | None => Stamp::OtherTerm,
        }
    }
}

/// Advances an upper bound on the master's clock to `now`, allowing for drift.
fn ahead(bound: (MasterMs, Micros), now: Micros) -> MasterMs {
    let elapsed = now.0.saturating_sub(bound.1.0);
    let most = elapsed.saturating_add(elapsed.saturating_mul(EPS_PERMILLE).div_ceil(1000));
    MasterMs(bound.0.0.saturating_add(most.div_ceil(1000)))
}

/// Returns the local time until which a lease is certain to be valid. The master counts from its receipt of the
/// request, which is after `sent`.
pub(crate) fn lease_until(sent: Micros, lease_ms: u64) -> Micros {
    sent.plus_ms(lease_ms.saturating_sub(lease_ms.saturating_mul(EPS_PERMILLE) / 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fresh_lease_is_the_oldest_that_stamp_accepts() {
        let (mut clock, now) = (MasterClock::default(), Micros(9_000_000));
        clock.observe(3, MasterMs(50_000), Micros(5_000_000));
        let FreshLease { term, granted } = clock.fresh_lease(6_000, now).unwrap();
        assert_eq!(clock.stamp(term, granted, 6_000, now), Stamp::Live);
        assert_eq!(clock.stamp(term, MasterMs(granted.0 - 1), 6_000, now), Stamp::Over);
    }

    #[test]
    fn upper_bound_runs_ahead_of_a_slow_clock() {
        let mut clock = MasterClock::default();
        assert_eq!(clock.upper(Micros(0)), None);
        clock.observe(1, MasterMs(1000), Micros(5_000_000));
        assert_eq!(clock.upper(Micros(5_000_000)), Some(MasterMs(1000)));
        assert_eq!(clock.upper(Micros(6_000_000)), Some(MasterMs(2010)));
    }

    #[test]
    fn tighter_bound_wins_within_a_term() {
        let mut clock = MasterClock::default();
        clock.observe(1, MasterMs(1000), Micros(0));
        // A slow round trip: 500 ms more between sending and the master's reading.
        clock.observe(1, MasterMs(1600), Micros(100_000));
        assert_eq!(clock.upper(Micros(100_000)), Some(MasterMs(1101)));
        // A faster round trip tightens the bound.
        clock.observe(1, MasterMs(2000), Micros(1_000_000));
        assert_eq!(clock.upper(Micros(1_000_000)), Some(MasterMs(2000)));
        clock.observe(2, MasterMs(7), Micros(1_000_000));
        assert_eq!(clock.upper(Micros(1_000_000)), Some(MasterMs(7)));
        clock.observe(1, MasterMs(9000), Micros(1_100_000));
        assert_eq!(clock.stamp(2, MasterMs(0), 200, Micros(1_100_000)), Stamp::Live);
    }

    #[test]
    fn lower_term_is_adopted_only_with_the_session() {
        let mut clock = MasterClock::default();
        clock.observe(9, MasterMs(50_000), Micros(0));
        clock.observe(3, MasterMs(1_000), Micros(0));
        assert_eq!(clock.stamp(3, MasterMs(900), 6000, Micros(0)), Stamp::OtherTerm);
        clock.follow(Term(3));
        clock.observe(3, MasterMs(1_000), Micros(0));
        assert_eq!(clock.stamp(3, MasterMs(900), 6000, Micros(0)), Stamp::Live);
        clock.follow(Term(3));
        assert_eq!(clock.upper(Micros(0)), Some(MasterMs(1_000)));
    }

    #[test]
    fn stamp_is_live_only_within_its_lease_and_term() {
        let mut clock = MasterClock::default();
        assert_eq!(clock.stamp(1, MasterMs(0), 6000, Micros(0)), Stamp::OtherTerm);
        clock.observe(1, MasterMs(10_000), Micros(0));
        assert_eq!(clock.stamp(1, MasterMs(9_000), 6000, Micros(0)), Stamp::Live);
        assert_eq!(clock.stamp(1, MasterMs(4_000), 6000, Micros(0)), Stamp::Over);
        assert_eq!(clock.stamp(1, MasterMs(9_000), 6000, Micros(4_960_000)), Stamp::Over);
        assert_eq!(clock.stamp(2, MasterMs(9_000), 6000, Micros(0)), Stamp::OtherTerm);
    }

    #[test]
    fn own_lease_is_underestimated() {
        assert_eq!(lease_until(Micros(0), 30_000), Micros(29_700_000));
    }
}
