//! Sizes the number of requests that a stream keeps in flight.
//!
//! A stream needs its rate multiplied by the latency of an unloaded path, and gets twice that. While the limit is what bounds the
//! rate, it therefore doubles with each round trip. Once a link, a disk, a processor or the application is the bound, more requests
//! only add latency, and the limit stops growing.

use std::time::Duration;

use dfs_proto::units::Micros;

/// Enough for a LAN, and to keep three replicas busy.
pub(crate) const IN_FLIGHT_MIN: usize = 8;
/// 256 MiB: 2.6 GB/s over a round trip of 100 ms.
const IN_FLIGHT_MAX: u64 = 256;
/// A new stream over a long path starts with one request for each such part of the round trip: 500 MB/s. Its connections are slow
/// at first, which the measurements would mistake for a slow link, and they only speed up while they have data to carry.
const FIRST_GUESS_US: u64 = 2_000;
/// The limit is kept in these fractions of a request, so that it can fall slowly.
const STEPS: u64 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pipeline {
    /// The requests of the full size that have succeeded.
    completed: u64,
    /// The shortest latency among them.
    base_us: Option<u64>,
    steps: u64,
}

/// The start of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Started {
    at: Micros,
    completed: u64,
}

impl Pipeline {
    /// Returns the most requests that should be in flight.
    pub(crate) fn limit(&self) -> usize {
        usize::try_from(self.steps / STEPS).unwrap_or(0).max(IN_FLIGHT_MIN)
    }

    /// Returns whether the next completion is the first.
    pub(crate) fn is_new(&self) -> bool {
        self.completed == 0
    }

    pub(crate) fn start(&self, at: Micros) -> Started {
        Started { at, completed: self.completed }
    }

    /// Records the success of a request of the full size. The network's `round_trip` matters only for the first.
    pub(crate) fn complete(&mut self, started: Started, now: Micros, round_trip: Duration) {
        if self.is_new() {
            let guess = u64::try_from(round_trip.as_micros()).unwrap_or(0) / FIRST_GUESS_US;
            self.steps = guess.min(IN_FLIGHT_MAX / 4) * STEPS;
        }
        self.completed += 1;
        let took_us = now.0.saturating_sub(started.at.0).max(1);
        let base_us = *self.base_us.insert(self.base_us.map_or(took_us, |base_us| base_us.min(took_us)));
        let meanwhile = self.completed.saturating_sub(started.completed);
        let needed = (2 * STEPS * meanwhile).saturating_mul(base_us) / took_us;
        self.steps = needed.min(IN_FLIGHT_MAX * STEPS).max(self.steps.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Streams 4,000 requests over a path with this delay, whose bottleneck takes `each_us` per request. Returns the limit.
    fn stream(pipeline: &mut Pipeline, delay_us: u64, each_us: u64) -> usize {
        let (mut in_flight, mut now, mut free_at) = (VecDeque::new(), 0, 0);
        for _ in 0..4000 {
            while in_flight.len() < pipeline.limit() {
                free_at = now.max(free_at) + each_us;
                in_flight.push_back((pipeline.start(Micros(now)), free_at + delay_us));
            }
            let (started, ends) = in_flight.pop_front().unwrap();
            now = ends;
            pipeline.complete(started, Micros(now), Duration::from_micros(delay_us));
        }
        pipeline.limit()
    }

    #[test]
    fn limit_is_twice_the_product_of_bandwidth_and_delay_within_its_bounds() {
        let limit = |delay_us, each_us| stream(&mut Pipeline::default(), delay_us, each_us);
        assert_eq!(limit(200, 8000), IN_FLIGHT_MIN, "1 Gbit/s in a LAN");
        assert_eq!(limit(1000, 100), 22, "10 GB/s in a LAN");
        assert_eq!(limit(100_000, 10_000), 22, "100 MB/s over 100 ms");
        assert_eq!(limit(100_000, 100) as u64, IN_FLIGHT_MAX);
    }

    #[test]
    fn limit_falls_when_the_path_becomes_slow() {
        let mut pipeline = Pipeline::default();
        assert_eq!(stream(&mut pipeline, 100_000, 1000), 202);
        assert_eq!(stream(&mut pipeline, 100_000, 100_000), IN_FLIGHT_MIN);
    }
}
