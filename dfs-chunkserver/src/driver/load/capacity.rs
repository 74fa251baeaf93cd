//! Estimates a server's capacity from the periods in which it was saturated.
//!
//! The link's capacity is in bytes per second. Disks and processors are often limited by requests instead, so their
//! capacity is in read cost per second.

use std::collections::VecDeque;

use super::sockets::Activity;

/// Reported capacity while the link's is unknown: 10 Gbit/s.
pub(crate) const UNTIL_LEARNED: u64 = 1_250_000_000;
/// Saturated periods that are remembered. A link that has become slower is recognized after this many.
const RECENT: usize = 10;
/// Lower throughput indicates a stalled peer, not a slow link.
const LEAST_BYTES_PER_S: u64 = 250_000;
/// A shorter delay of a probe is scheduling noise.
const PROBE_DELAY_US: u64 = 1_000;
/// Fewer peers with queued data are more likely limited by their own links.
const CROWD: usize = 3;
/// Utilisation from which the read rate is extrapolated to a capacity.
const BUSY_PERMILLE: u16 = 600;
/// Fewer reads are not the cause of a busy server: 10 cost units per second.
const LEAST_READ_MILLI: u64 = 10_000;

/// Where outgoing data queued during a period.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Queueing {
    None,
    /// On the paths to several peers, at an unknown end.
    Unlocated,
    OwnLink,
}

impl Queueing {
    /// Classifies a period of `us`. `probe_delay_us` is the queueing delay that most probes to the master exceeded.
    pub(crate) fn of(activity: &Activity, probe_delay_us: u64, us: u64) -> Queueing {
        let is_queued = activity.queued * 4 >= activity.active * 3 && activity.queued_us * 10 >= us * 9;
        if is_queued && probe_delay_us >= PROBE_DELAY_US.max(u64::from(activity.delay_us) / 4) {
            Queueing::OwnLink
        } else if is_queued && activity.queued >= CROWD && activity.queued_us >= 2 * us {
            Queueing::Unlocated
        } else {
            Queueing::None
        }
    }
}

/// The link's capacity: configured, else learned, else the interface's speed.
#[derive(Debug, Default)]
pub(crate) struct LinkCapacity {
    configured: Option<u64>,
    pub(crate) nominal: Option<u64>,
    /// Throughput of the last saturated periods.
    recent: VecDeque<u64>,
    was_saturated: bool,
}

impl LinkCapacity {
    pub(crate) fn new(configured: Option<u64>) -> LinkCapacity {
        LinkCapacity { configured: configured.map(|bytes| bytes.max(1)), ..LinkCapacity::default() }
    }

    /// Records a period and returns the link's utilisation in permille, if it is known.
    pub(crate) fn observe(&mut self, bytes_per_s: u64, queueing: Queueing) -> Option<u16> {
        let is_saturated = queueing == Queueing::OwnLink && bytes_per_s >= LEAST_BYTES_PER_S;
        // Saturation begins partway through the first period, whose throughput is therefore too low.
        if std::mem::replace(&mut self.was_saturated, is_saturated) && is_saturated {
            if self.recent.len() == RECENT {
                self.recent.pop_front();
            }
            self.recent.push_back(bytes_per_s);
        } else if self.learned().is_some_and(|learned| bytes_per_s > learned + learned / 4) {
            self.recent.clear();
        }
        if is_saturated {
            Some(1000)
        } else {
            self.bytes_per_s().map(|all| super::permille(bytes_per_s, all))
        }
    }

    pub(crate) fn bytes_per_s(&self) -> Option<u64> {
        self.configured.or_else(|| self.learned()).or(self.nominal)
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.configured.is_some()
    }

    pub(crate) fn is_learned(&self) -> bool {
        !self.is_configured() && !self.recent.is_empty()
    }

    fn learned(&self) -> Option<u64> {
        self.recent.iter().copied().max()
    }
}

/// The read cost per second, in thousandths, that saturates the server.
#[derive(Debug, Default)]
pub(crate) struct ReadCapacity {
    milli: u64,
    /// The previous period's estimate. One busy period can be a stall with another cause.
    previous: Option<u64>,
}

impl ReadCapacity {
    /// Records a period with its read and other costs. Returns the capacity, or 0 if it is unknown.
    pub(crate) fn observe(&mut self, read_milli: u64, other_milli: u64, utilisation: u16) -> u64 {
        let is_read_bound = utilisation > BUSY_PERMILLE && read_milli >= LEAST_READ_MILLI.max(other_milli);
        let estimate =
            is_read_bound.then(|| (read_milli + other_milli).saturating_mul(1000) / u64::from(utilisation));
        match (std::mem::replace(&mut self.previous, estimate), estimate) {
            (Some(previous), Some(estimate)) => self.milli = previous.max(estimate),
            _ if read_milli > self.milli + self.milli / 4 => self.milli = 0,
            _ => {}
        }
        self.milli
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const SECOND: u64 = 1_000_000;

    fn saturate(link: &mut LinkCapacity, periods: usize, mb: u64) {
        for _ in 0..periods {
            assert_eq!(link.observe(mb * MB, Queueing::OwnLink), Some(1000));
        }
    }

    #[test]
    fn probes_distinguish_a_full_link_from_slow_clients() {
        let classify = |active, queued: usize, probe_us| {
            let queued_us = queued as u64 * SECOND;
            Queueing::of(
                &Activity { active, queued, queued_us, delay_us: 40_000, ..Activity::default() },
                probe_us,
                SECOND,
            )
        };
        assert_eq!(classify(8, 8, 35_000), Queueing::OwnLink);
        assert_eq!(classify(1, 1, 35_000), Queueing::OwnLink);
        assert_eq!(classify(8, 8, 2_000), Queueing::Unlocated);
        assert_eq!(classify(2, 2, 100), Queueing::None);
        assert_eq!(classify(8, 3, 100), Queueing::None);
        assert_eq!(classify(8, 0, 35_000), Queueing::None, "only the master is slow");
    }

    #[test]
    fn utilisation_is_unknown_until_the_link_has_been_saturated() {
        let mut link = LinkCapacity::new(None);
        assert_eq!(link.observe(25 * MB, Queueing::Unlocated), None);
        saturate(&mut link, 1, 20);
        assert_eq!(link.bytes_per_s(), None);
        saturate(&mut link, 1, 50);
        assert_eq!(link.observe(5 * MB, Queueing::None), Some(100));
    }

    #[test]
    fn capacity_follows_a_link_that_changes_speed() {
        let mut link = LinkCapacity { nominal: Some(1000 * MB), ..LinkCapacity::default() };
        saturate(&mut link, 20, 100);
        saturate(&mut link, RECENT - 1, 20);
        assert_eq!(link.bytes_per_s(), Some(100 * MB));
        saturate(&mut link, 1, 20);
        assert_eq!(link.bytes_per_s(), Some(20 * MB));
        assert_eq!(link.observe(30 * MB, Queueing::None), Some(30), "back to the interface's speed");
    }

    #[test]
    fn configured_capacity_is_kept() {
        let mut link = LinkCapacity::new(Some(100 * MB));
        saturate(&mut link, 3, 50);
        assert_eq!((link.observe(50 * MB, Queueing::None), link.is_learned()), (Some(500), false));
    }

    #[test]
    fn read_capacity_is_learned_only_from_sustained_reads() {
        let mut reads = ReadCapacity::default();
        assert_eq!([(); 3].map(|()| reads.observe(50_000, 900_000, 1000)), [0; 3], "busy with writes");
        assert_eq!([(); 2].map(|()| reads.observe(160_000, 0, 800)), [0, 200_000]);
        assert_eq!(reads.observe(0, 0, 0), 200_000);
        assert_eq!(reads.observe(900_000, 0, 100), 0, "the data is cached now");
    }
}
