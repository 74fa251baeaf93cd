//! Tracks the busiest chunks in a space-saving sketch of decaying rates, so memory does not grow with the number of
//! chunks.
//!
//! A request costs one unit, plus one per 64 KiB. Reads and writes are counted separately.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{ChunkHeat, HeatDetail};
use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

/// Most chunks tracked at once.
const TRACKED_MAX: usize = 512;
/// A rate halves in this time without requests.
const HALF_LIFE_US: f64 = 10_000_000.0;
/// Bytes that cost as much as a request.
const BYTES_PER_UNIT: f64 = 65_536.0;

/// A chunk whose reads cost at least one unit per second is always reported.
const REPORTED_READ_MILLI: u64 = 1_000;

/// A rate over a shorter period would exaggerate a burst.
const PERIOD_MIN_MS: u64 = 500;

/// A chunk counts as a cause of the server's load if it has at least one in this many of all reads.
const HOT_SHARE: f64 = 16.0;

/// Half-lives after which the scale is reset to one, long before a float would overflow.
const RESCALE: f64 = 64.0;

/// The sketch. Costs are stored relative to `base`: instead of decaying old costs, it scales new ones up by their time.
/// Stored costs are therefore directly comparable.
#[derive(Debug, Default)]
pub(crate) struct Heat {
    base: Micros,
    reported: Micros,
    chunks: BTreeMap<ChunkId, Cost>,
    /// The same chunks ordered by cost, to find the coldest without a scan. Every first write of a small file replaces
    /// it.
    coldest: BTreeSet<(u64, ChunkId)>,
}

/// Scaled cost.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    read: f64,
    write: f64,
    read_requests: f64,
    /// Unscaled read cost since the last report, in thousandths.
    recent_milli: u64,
    /// Written since the last report.
    written: bool,
}

/// The cost that a request adds to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Read,
    Write,
}

impl Cost {
    fn total(self) -> f64 {
        self.read + self.write
    }

    /// Returns a key that sorts like the total, which is never negative.
    fn order(self) -> u64 {
        self.total().to_bits()
    }
}

impl Heat {
    /// Adds one request for `bytes` of a chunk.
    pub(crate) fn record(&mut self, now: Micros, chunk: ChunkId, access: Access, bytes: u32) {
        let scale = self.scale(now);
        if !self.chunks.contains_key(&chunk) && self.chunks.len() >= TRACKED_MAX {
            self.replace_coldest(chunk);
        }
        let cost = self.chunks.entry(chunk).or_default();
        self.coldest.remove(&(cost.order(), chunk));
        let units = scale * (1.0 + f64::from(bytes) / BYTES_PER_UNIT);
        match access {
            Access::Read => {
                cost.read += units;
                cost.read_requests += scale;
                cost.recent_milli += 1000 + u64::from(bytes) * 1000 / (64 << 10);
            }
            Access::Write => {
                cost.write += units;
                cost.written = true;
            }
        }
        self.coldest.insert((cost.order(), chunk));
    }

    /// Returns the current weight of one cost unit.
    fn scale(&mut self, now: Micros) -> f64 {
        let half_lives = half_lives(self.base, now);
        if half_lives < RESCALE {
            return half_lives.exp2();
        }
        let shrink = (-half_lives).exp2();
        for cost in self.chunks.values_mut() {
            cost.read *= shrink;
            cost.write *= shrink;
            cost.read_requests *= shrink;
        }
        self.base = now;
        self.sort();
        1.0
    }

    fn sort(&mut self) {
        self.coldest = self.chunks.iter().map(|(&chunk, cost)| (cost.order(), chunk)).collect();
    }

    /// Replaces the coldest chunk. The new one inherits its cost, which overestimates, so a hot chunk is never missed.
    fn replace_coldest(&mut self, chunk: ChunkId) {
        let Some((order, coldest)) = self.coldest.pop_first() else { return };
        if let Some(cost) = self.chunks.remove(&coldest) {
            self.chunks.insert(chunk, Cost { written: false, recent_milli: 0, ..cost });
            self.coldest.insert((order, chunk));
        }
    }

    /// Returns whether the chunk has a large share of this server's reads.
    pub(crate) fn is_read_hot(&self, chunk: ChunkId) -> bool {
        let all: f64 = self.chunks.values().map(|cost| cost.read).sum();
        self.chunks.get(&chunk).is_some_and(|cost| cost.read > 0.0 && cost.read * HOT_SHARE >= all)
    }

    pub(crate) fn remove(&mut self, chunk: ChunkId) {
        if let Some(cost) = self.chunks.remove(&chunk) {
            self.coldest.remove(&(cost.order(), chunk));
        }
    }

    /// Returns the `most` busiest chunks, busiest first, followed by all others that a threshold could apply to.
    pub(crate) fn hottest(&mut self, now: Micros, most: usize) -> Vec<ChunkHeat> {
        let scale = self.scale(now);
        // Rates below 0.001 requests per second carry no information.
        self.chunks.retain(|_, cost| milli_rate(cost.total() / scale) > 0);
        self.sort();
        let heat = |(&chunk, cost): (&ChunkId, &Cost)| ChunkHeat {
            chunk,
            read_milli: milli_rate(cost.read / scale),
            write_milli: milli_rate(cost.write / scale),
        };
        let mut hot: Vec<ChunkHeat> = self.chunks.iter().map(heat).collect();
        hot.sort_by_key(|heat| std::cmp::Reverse((heat.read_milli + heat.write_milli, heat.chunk)));
        let rest = hot.split_off(most.min(hot.len()));
        hot.extend(rest.into_iter().filter(|heat| heat.read_milli >= REPORTED_READ_MILLI));
        hot
    }

    /// Returns the details of `hot` and starts the next reporting period.
    pub(crate) fn take_details(&mut self, now: Micros, hot: &[ChunkHeat]) -> Vec<HeatDetail> {
        let scale = self.scale(now);
        let period_ms = now.ms_since(std::mem::replace(&mut self.reported, now)).max(PERIOD_MIN_MS);
        let detail = |heat: &ChunkHeat| {
            let cost = self.chunks.get(&heat.chunk).copied().unwrap_or_default();
            HeatDetail {
                requests_milli: milli_rate(cost.read_requests / scale),
                written: cost.written,
                readers: 0,
                recent_milli: cost.recent_milli.saturating_mul(1000) / period_ms,
            }
        };
        let details = hot.iter().map(detail).collect();
        self.chunks.values_mut().for_each(|cost| (cost.written, cost.recent_milli) = (false, 0));
        details
    }
}

#[expect(clippy::cast_precision_loss, reason = "rates are estimates, so 53 bits are enough")]
fn half_lives(from: Micros, to: Micros) -> f64 {
    to.0.saturating_sub(from.0) as f64 / HALF_LIFE_US
}

/// Converts a decayed cost to thousandths of a unit per second: the cost times ln 2, divided by the half-life.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates; never negative")]
fn milli_rate(cost: f64) -> u64 {
    (cost * std::f64::consts::LN_2 / (HALF_LIFE_US / 1e6) * 1000.0) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_rate_is_reported_and_decays() {
        let mut heat = Heat::default();
        // 100 requests a second of 64 KiB: 200 units a second, for a minute.
        for i in 0..6000u64 {
            heat.record(Micros(i * 10_000), ChunkId(1), Access::Read, 64 << 10);
        }
        let now = Micros(60_000_000);
        let hot = heat.hottest(now, 10);
        assert!((190_000..210_000).contains(&hot[0].read_milli), "{hot:?}");
        let later = heat.hottest(Micros(70_000_000), 10);
        assert!((95_000..105_000).contains(&later[0].read_milli), "{later:?}");
    }

    #[test]
    fn details_count_requests_and_report_a_write_once() {
        let mut heat = Heat::default();
        heat.record(Micros(0), ChunkId(1), Access::Read, 1 << 20);
        heat.record(Micros(0), ChunkId(1), Access::Write, 1);
        let hot = heat.hottest(Micros(0), 0);
        assert_eq!(hot[0].read_milli, 1178);
        assert_eq!(
            heat.take_details(Micros(0), &hot),
            [HeatDetail { requests_milli: 69, written: true, readers: 0, recent_milli: 34_000 }]
        );
        assert!(!heat.take_details(Micros(0), &hot)[0].written);
    }

    #[test]
    fn chunk_is_read_hot_only_with_a_large_share_of_reads() {
        let mut heat = Heat::default();
        for i in 0..1000u64 {
            heat.record(Micros(i), ChunkId(i % 40), Access::Read, 1 << 20);
        }
        heat.record(Micros(1000), ChunkId(50), Access::Write, 1 << 30);
        assert!([1, 50, 99].iter().all(|chunk| !heat.is_read_hot(ChunkId(*chunk))));
        for i in 0..100u64 {
            heat.record(Micros(1000 + i), ChunkId(1), Access::Read, 1 << 20);
        }
        assert!(heat.is_read_hot(ChunkId(1)) && !heat.is_read_hot(ChunkId(2)));
    }

    #[test]
    fn memory_is_bounded_and_hot_chunk_is_retained() {
        let mut heat = Heat::default();
        for i in 0..5000u64 {
            heat.record(Micros(i), ChunkId(7), Access::Write, 0);
            heat.record(Micros(i), ChunkId(100 + i), Access::Read, 0);
        }
        assert!(heat.chunks.len() <= TRACKED_MAX);
        assert_eq!(heat.chunks.len(), heat.coldest.len());
        assert_eq!(heat.hottest(Micros(5000), 1)[0].chunk, ChunkId(7));
    }
}
