//! Lease arithmetic on the master's side. It overestimates expiry, so that no right is revoked while a server
//! or session may still treat it as valid (L2, L4, L7, I8).

use dfs_proto::planted;
use dfs_proto::units::Micros;

/// The largest error in a clock's rate: 1 %. A lease spans two clocks, so it counts twice.
const CLOCK_ERROR_PERCENT: u64 = 1;
/// Added to every bound, to cover scheduling delays and rounding.
const MARGIN_MS: u64 = 100;

/// Returns when a lease of `lease_ms` has certainly expired, if its holder started counting no later than `from`.
#[must_use]
pub(crate) fn expiry_bound(from: Micros, lease_ms: u64) -> Micros {
    let drift_us = lease_ms.saturating_mul(1000 * 2 * CLOCK_ERROR_PERCENT) / 100;
    Micros(from.0.saturating_add(lease_ms.saturating_mul(1000)).saturating_add(drift_us)).plus_ms(MARGIN_MS)
}

/// A server's lease as its master sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lease {
    /// The server may serve until this time.
    Until(Micros),
    /// The server's process is known to be dead, or has released the lease.
    Over,
}

impl Lease {
    /// Returns the bound for a server that a new leader has not heard from. The previous leader may have renewed its
    /// lease just before the election (L4).
    #[must_use]
    pub(crate) fn unknown(elected: Micros, lease_ms: u64) -> Lease {
        if planted!(NewMasterDoesNotWait) {
            Lease::Over
        } else {
            Lease::Until(expiry_bound(elected, lease_ms))
        }
    }

    /// Renews the lease for a heartbeat that is answered at `now`. An existing lease is never shortened.
    #[must_use]
    pub(crate) fn renewed(self, now: Micros, lease_ms: u64) -> Lease {
        let until = expiry_bound(now, lease_ms);
        match self {
            Lease::Until(old) => Lease::Until(old.max(until)),
            Lease::Over => Lease::Until(until),
        }
    }

    /// Returns whether the server has certainly stopped serving.
    #[must_use]
    pub(crate) fn is_over(self, now: Micros) -> bool {
        match self {
            Lease::Until(until) => now >= until,
            Lease::Over => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Micros {
        Micros(ms * 1000)
    }

    #[test]
    fn expiry_bound_adds_drift_and_margin() {
        // Start, lease duration D, and the bound: start + D * 1.02 + 100 ms.
        for (from, lease, over) in
            [(0, 6_000, 6_220), (1_000, 6_000, 7_220), (0, 1_000, 1_120), (0, 500, 610), (7, 0, 107)]
        {
            assert_eq!(expiry_bound(ms(from), lease), ms(over), "{from} {lease}");
        }
        assert_eq!(expiry_bound(Micros(u64::MAX), 6_000), Micros(u64::MAX));
    }

    /// A holder with the slowest permitted clock has ended its lease by the bound.
    #[test]
    fn expiry_bound_covers_slowest_holder_clock() {
        for lease_ms in [100, 1_000, 6_000, 30_000] {
            let bound_us = expiry_bound(Micros(0), lease_ms).0;
            let slowest_us = lease_ms * 1000 * 101 / 99;
            assert!(bound_us >= slowest_us, "{lease_ms}: {bound_us} < {slowest_us}");
        }
    }

    #[test]
    fn renewal_extends_lease_and_never_shortens_it() {
        let new = Lease::unknown(ms(0), 6_000);
        assert!(!new.is_over(ms(6_219)));
        assert!(new.is_over(ms(6_220)));
        let renewed = new.renewed(ms(5_000), 6_000);
        assert!(!renewed.is_over(ms(11_219)));
        assert!(renewed.is_over(ms(11_220)));
        // A heartbeat with an earlier timestamp does not shorten the lease.
        assert_eq!(renewed.renewed(ms(4_000), 6_000), renewed);
        assert!(Lease::Over.is_over(ms(0)));
        assert!(!Lease::Over.renewed(ms(0), 6_000).is_over(ms(6_219)));
    }
}
