//! The bandwidth budget for copies: a token bucket, and a throttle that slows copies when they disturb other traffic.

use std::collections::{BTreeSet, VecDeque};

use dfs_proto::units::{CHUNK_SIZE_MAX, Micros};

use super::{ChunkView, Limits, ServerView, UnderWay};

/// A token bucket of the bytes that copies may transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TokenBucket {
    bytes: u64,
    filled: Micros,
}

impl TokenBucket {
    /// Returns a full bucket.
    #[must_use]
    pub fn new(limits: &Limits, pace: Pace, now: Micros) -> TokenBucket {
        TokenBucket { bytes: capacity(limits.budget_at(pace), limits.burst_ms), filled: now }
    }

    /// Returns a bucket that holds `bytes`, to continue from a recorded state.
    #[must_use]
    pub fn with_bytes(bytes: u64, now: Micros) -> TokenBucket {
        TokenBucket { bytes, filled: now }
    }

    /// Adds the tokens that have accrued since the last refill.
    #[must_use]
    pub fn fill(self, limits: &Limits, pace: Pace, now: Micros) -> TokenBucket {
        let rate = limits.budget_at(pace);
        let us = now.0.saturating_sub(self.filled.0);
        let accrued = u64::try_from(u128::from(rate) * u128::from(us) / 1_000_000).unwrap_or(u64::MAX);
        let bytes = self.bytes.saturating_add(accrued).min(capacity(rate, limits.burst_ms));
        TokenBucket { bytes, filled: now.max(self.filled) }
    }

    /// Deducts the bytes of decided copies.
    #[must_use]
    pub fn spend(self, bytes: u64) -> TokenBucket {
        TokenBucket { bytes: self.bytes.saturating_sub(bytes), ..self }
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// Returns the bucket's capacity. It is at least one chunk, or no chunk could ever be copied.
fn capacity(rate: u64, burst_ms: u64) -> u64 {
    (rate / 1000).saturating_mul(burst_ms).max(u64::from(CHUNK_SIZE_MAX))
}

/// The share of the budget that is used. It shrinks while copies appear to disturb unrelated traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    permille: u16,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { permille: 1000 }
    }
}

/// A server is disturbed if its service time is above this share of the usual one.
const SLOWER_PERMILLE: u64 = 1500;
/// The increase per second, so a full recovery takes 10 s.
const FASTER_PERMILLE: u16 = 100;

impl Pace {
    /// Returns the given pace, to continue from a recorded state.
    #[must_use]
    pub fn of_permille(permille: u16) -> Pace {
        Pace { permille: permille.min(1000) }
    }

    #[must_use]
    pub fn permille(self) -> u16 {
        self.permille
    }

    /// Updates the pace. Call it once a second. It halves while a raise is running and the cluster is disturbed. A
    /// disturbance without a raise is not caused by copies.
    #[must_use]
    pub fn observe(self, chunks: &[ChunkView], servers: &[ServerView]) -> Pace {
        let is_disturbed = are_disturbed(chunks, servers);
        Pace::of_permille(if is_disturbed { self.permille / 2 } else { self.permille + FASTER_PERMILLE })
    }
}

/// Returns whether a server's service time is far above its usual one.
#[must_use]
pub fn is_disturbed(p99_us: u32, usual_p99_us: u32) -> bool {
    u64::from(p99_us) * 1000 > u64::from(usual_p99_us) * SLOWER_PERMILLE
}

/// Returns whether at least half of the servers that hold no chunk being raised are much slower than usual. The holders
/// are slow because of the load, which the copies relieve.
fn are_disturbed(chunks: &[ChunkView], servers: &[ServerView]) -> bool {
    let raised = |chunk: &&ChunkView| matches!(chunk.under_way, Some(UnderWay::Raise { .. }));
    if !chunks.iter().any(|chunk| raised(&chunk)) {
        return false;
    }
    let holders: BTreeSet<_> = chunks.iter().filter(raised).flat_map(|chunk| &chunk.replicas).collect();
    let holds = |server: &ServerView| holders.contains(&server.server);
    let known = |server: &&ServerView| server.is_serving() && server.p99_us > 0 && server.usual_p99_us > 0;
    let unrelated: Vec<&ServerView> = servers.iter().filter(known).filter(|server| !holds(server)).collect();
    let slow = unrelated.iter().filter(|server| is_disturbed(server.p99_us, server.usual_p99_us));
    !unrelated.is_empty() && slow.count() * 2 >= unrelated.len()
}

/// The median of a per-second metric over the last five minutes, from 30 samples taken 10 s apart.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    samples: VecDeque<u32>,
    sampled: Option<Micros>,
}

const SAMPLES: usize = 30;
const SAMPLE_MS: u64 = 10_000;

impl Baseline {
    #[must_use]
    pub fn observe(mut self, value: u32, now: Micros) -> Baseline {
        let early = self.sampled.is_some_and(|at| now.ms_since(at) < SAMPLE_MS);
        // A server without requests has no service time.
        if early || value == 0 {
            return self;
        }
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(value);
        self.sampled = Some(now);
        self
    }

    /// Returns the median, or 0 without samples.
    #[must_use]
    pub fn median(&self) -> u32 {
        let mut sorted: Vec<u32> = self.samples.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::policy::Thresholds;
    use crate::core::policy::tests::{chunk, limits, secs, servers};

    #[test]
    fn bucket_refills_at_budget_rate_up_to_burst() {
        let limits = Limits {
            budget_bytes_per_s: 20 << 20,
            floor_bytes_per_s: 0,
            burst_ms: 10_000,
            ..limits(300, 100)
        };
        let bucket = TokenBucket::new(&limits, Pace::default(), secs(0));
        assert_eq!(bucket.bytes() >> 20, 199);
        let bucket = bucket.spend(bucket.bytes()).fill(&limits, Pace::default(), secs(3));
        assert_eq!(bucket.bytes(), 60 << 20);
        assert_eq!(bucket.fill(&limits, Pace::default(), secs(99)).bytes() >> 20, 199);
        let little = Limits { budget_bytes_per_s: 1000, ..limits };
        assert_eq!(TokenBucket::new(&little, Pace::default(), secs(0)).bytes(), 64 << 20, "one chunk");
    }

    #[test]
    fn pace_halves_under_disturbance_down_to_floor() {
        let mut view = servers(4);
        let mut raised = chunk(1, 1000, &[1, 2]);
        raised.under_way = Some(UnderWay::Raise { to_come: 1 });
        let chunks = [raised];
        for server in &mut view {
            (server.p99_us, server.usual_p99_us) = (1000, 1000);
        }
        let pace = Pace::default();
        view[0].p99_us = 9000;
        view[1].p99_us = 9000;
        assert_eq!(pace.observe(&chunks, &view), pace, "they hold the raised chunk");
        view[3].p99_us = 1501;
        let mut slow = pace.observe(&chunks, &view);
        assert_eq!(slow.permille(), 500);
        for _ in 0..20 {
            slow = slow.observe(&chunks, &view);
        }
        let limits = Thresholds::default().limits(&view);
        assert_eq!(limits.budget_at(slow), 25_000_000, "a fifth of a link");
        assert_eq!(limits.budget_at(pace), 100_000_000, "a fifth of all");
        assert_eq!(pace.observe(&[chunk(1, 1000, &[1, 2])], &view), pace, "no copy disturbs them");
        view[3].p99_us = 1500;
        assert_eq!(slow.observe(&chunks, &view).permille(), 100);
    }

    #[test]
    fn baseline_is_median_of_recent_samples() {
        let mut usual = Baseline::default();
        assert_eq!(usual.median(), 0);
        for at in 0..400_u32 {
            let value = if at >= 300 { 900 } else { 100 };
            usual = usual.observe(value, secs(u64::from(at)));
        }
        assert_eq!(usual.median(), 100);
        for at in 400..460 {
            usual = usual.observe(900, secs(at)).observe(0, secs(at));
        }
        assert_eq!(usual.median(), 900);
    }
}
