//! A follower's two timers: until when it supports the leader's lease, and when it starts an election.
//!
//! Both use the clock, because ticks stop in a paused process.
//!
//! Invariant (G1): after a message from the leader, and after its own start, a member neither votes nor campaigns until
//! a lease that began then has surely ended.

use dfs_proto::ids::{NodeId, Term};
use dfs_proto::planted;
use dfs_proto::units::Micros;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::backoff::Backoff;
use crate::core::engine::lease::expiry_bound;

/// The other members heard the same last heartbeat slightly later, and must be free to vote.
const HEAD_START_MS: u64 = 38;
/// Timeouts grow by one lease with each failed election, up to this many, so that slow disks can record their votes.
const BACKOFF_MAX: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Election {
    seed: u64,
    lease_ms: u64,
    pub(super) backoff: Backoff,
    /// The random part of the timeout. It is redrawn after each campaign and change of leader.
    jitter_ms: u64,
    draws: u64,
    failures: u64,
    supports_until: Micros,
    due: Micros,
    /// The leader's term, id and latest send time.
    heard: Option<(Term, NodeId, Micros)>,
    /// When a leader's message last arrived.
    heard_at: Micros,
}

impl Election {
    pub(super) fn new(seed: u64, lease_ms: u64, base_ms: u64, now: Micros) -> Election {
        // The previous process may have supported a lease until just now.
        let supports_until = if planted!(VoteAfterRestart) { now } else { expiry_bound(now, lease_ms) };
        let backoff = Backoff::new(base_ms);
        let mut election = Election { seed, lease_ms, backoff, supports_until, ..Election::default() };
        election.redraw();
        election.postpone(now);
        election
    }

    fn redraw(&mut self) {
        self.draws += 1;
        self.jitter_ms =
            xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) % (self.lease_ms * 5 / 6).max(1);
    }

    /// Restarts the election timeout.
    pub(super) fn postpone(&mut self, now: Micros) {
        let backoff_ms = self.failures.saturating_sub(1).min(BACKOFF_MAX) * self.lease_ms;
        // The spread grows too, because slow members would split the vote.
        let jitter_ms = self.jitter_ms + self.jitter_ms * self.extra_ms(now) / (2 * self.lease_ms);
        self.due = self.support_end(now).plus_ms(HEAD_START_MS + jitter_ms + backoff_ms);
    }

    /// Returns how much longer the timeout is than the lease requires.
    pub(super) fn extra_ms(&self, now: Micros) -> u64 {
        let required_ms = expiry_bound(now, self.lease_ms).ms_since(now) + HEAD_START_MS;
        self.backoff.timeout_ms(now).saturating_sub(required_ms)
    }

    /// Returns until when a leader that is heard at `now` is supported. A member with a shorter timeout then gets no vote.
    fn support_end(&self, now: Micros) -> Micros {
        expiry_bound(now, self.lease_ms).plus_ms(self.extra_ms(now))
    }

    /// Records a message from the current leader.
    pub(super) fn heard_leader(&mut self, term: Term, leader: NodeId, sent: Micros, now: Micros) {
        if self.heard.is_none_or(|(before, ..)| before != term) {
            self.redraw();
        }
        self.heard = self.heard.max(Some((term, leader, sent)));
        (self.failures, self.heard_at) = (0, now);
        self.supports_until = self.support_end(now);
        self.postpone(now);
    }

    pub(super) fn heard_at(&self) -> Micros {
        self.heard_at
    }

    /// Returns the send time to echo to `to`, if it leads in `term`.
    pub(super) fn echo(&self, term: Term, to: NodeId) -> Option<Micros> {
        self.heard.filter(|heard| (heard.0, heard.1) == (term, to)).map(|(.., sent)| sent)
    }

    /// Returns whether a leader's lease may depend on this member.
    pub(super) fn supports_leader(&self, now: Micros) -> bool {
        now < self.supports_until
    }

    /// Returns whether the timeout has passed, and then restarts it.
    pub(super) fn take_timeout(&mut self, now: Micros) -> bool {
        if now < self.due {
            return false;
        }
        self.failures += 1;
        self.redraw();
        self.postpone(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn ms(ms: u64) -> Micros {
        Micros(ms * 1000)
    }

    #[test]
    fn elections_begin_after_the_support_has_ended() {
        let mut timeouts = BTreeSet::new();
        let mut election = Election::new(7, 600, 750, ms(0));
        for term in 1..200 {
            let heard = term * 10_000;
            election.heard_leader(Term(term), NodeId(1), ms(5), ms(heard));
            assert!(election.supports_leader(ms(heard + 711)) && !election.supports_leader(ms(heard + 712)));
            timeouts.insert((0..2_000).find(|after| election.take_timeout(ms(heard + after))).unwrap());
        }
        assert!(
            timeouts.len() > 100 && timeouts.iter().all(|after| (750..1_250).contains(after)),
            "{timeouts:?}"
        );
    }

    #[test]
    fn longer_base_delays_votes_and_campaigns_alike() {
        let mut election = Election::new(7, 600, 3_000, ms(0));
        election.heard_leader(Term(1), NodeId(1), ms(5), ms(10_000));
        assert!(election.supports_leader(ms(12_961)) && !election.supports_leader(ms(12_962)));
        assert!(!election.take_timeout(ms(12_999)) && election.take_timeout(ms(14_500)));
    }

    #[test]
    fn restarted_member_waits_out_possible_leader_lease() {
        assert!(Election::new(1, 600, 750, ms(50)).supports_leader(ms(700)));
    }

    #[test]
    fn echo_is_latest_send_time_of_current_leader() {
        let mut election = Election::new(1, 600, 750, ms(0));
        election.heard_leader(Term(2), NodeId(1), ms(90), ms(1));
        election.heard_leader(Term(2), NodeId(1), ms(80), ms(2));
        assert_eq!(election.echo(Term(2), NodeId(1)), Some(ms(90)));
        election.heard_leader(Term(3), NodeId(2), ms(10), ms(3));
        assert_eq!(
            (election.echo(Term(2), NodeId(1)), election.echo(Term(3), NodeId(2))),
            (None, Some(ms(10)))
        );
    }
}
