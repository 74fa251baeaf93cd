//! Lengthens the election timeout while terms keep failing, so that overload does not cause a storm of elections.
//!
//! Only a leader that loses its role while it runs, and an election without a winner, count. A leader that has died was
//! rightly replaced. Each failure adds a penalty that runs out with time, and members adopt the longest penalty that they hear
//! of. The leader lease stays the same, so members need not agree.

use dfs_proto::units::Micros;

/// The penalty for one failure. The timeout doubles with each further one that is outstanding.
const PENALTY_MS: u64 = 120_000;
const PENALTIES_MAX: u64 = 5;
/// Doubling ends here, well within a client's session lease.
const DOUBLED_MAX_MS: u64 = 12_000;
/// A peer's penalty must be this much longer to be adopted. Its message may be old, and echoes must not prolong the penalty.
const ADOPT_ABOVE_MS: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct Backoff {
    base_ms: u64,
    until: Micros,
}

impl Backoff {
    pub(super) fn new(base_ms: u64) -> Backoff {
        Backoff { base_ms, until: Micros(0) }
    }

    pub(super) fn penalty_ms(&self, now: Micros) -> u64 {
        self.until.ms_since(now)
    }

    pub(super) fn term_failed(&mut self, now: Micros) {
        self.set(self.penalty_ms(now) + PENALTY_MS, now);
    }

    pub(super) fn adopt(&mut self, penalty_ms: u64, now: Micros) {
        if penalty_ms > self.penalty_ms(now) + ADOPT_ABOVE_MS {
            self.set(penalty_ms, now);
        }
    }

    fn set(&mut self, penalty_ms: u64, now: Micros) {
        self.until = now.plus_ms(penalty_ms.min(PENALTIES_MAX * PENALTY_MS));
    }

    /// Returns the part of the timeout that failed terms have added.
    pub(super) fn added_ms(&self, now: Micros) -> u64 {
        self.timeout_ms(now) - self.base_ms
    }

    /// Returns the shortest election timeout: the time without a message from the leader after which an election can start.
    pub(super) fn timeout_ms(&self, now: Micros) -> u64 {
        let doublings = self.penalty_ms(now).div_ceil(PENALTY_MS).saturating_sub(1);
        (self.base_ms << doublings).min(DOUBLED_MAX_MS.max(self.base_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s(seconds: u64) -> Micros {
        Micros(seconds * 1_000_000)
    }

    #[test]
    fn timeout_doubles_from_the_second_failure_and_recovers() {
        let mut backoff = Backoff::new(750);
        let mut fail = || {
            backoff.term_failed(s(1));
            backoff.timeout_ms(s(1))
        };
        assert_eq!([(); 7].map(|()| fail()), [750, 1500, 3000, 6000, 12_000, 12_000, 12_000]);
        assert_eq!(
            [120, 121, 361, 481, 9999].map(|at| backoff.timeout_ms(s(at))),
            [12_000, 6000, 1500, 750, 750]
        );
    }

    #[test]
    fn base_above_the_cap_is_kept() {
        let mut backoff = Backoff::new(15_000);
        backoff.adopt(u64::MAX, s(0));
        assert_eq!(
            (backoff.timeout_ms(s(0)), backoff.penalty_ms(s(0))),
            (15_000, PENALTIES_MAX * PENALTY_MS)
        );
    }

    #[test]
    fn delayed_echo_does_not_prolong_the_penalty() {
        let mut backoff = Backoff::new(750);
        backoff.adopt(240_000, s(0));
        backoff.adopt(240_000, s(20));
        assert_eq!(backoff.penalty_ms(s(20)), 220_000);
    }
}
