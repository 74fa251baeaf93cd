//! Limits how many stale replicas are deleted per hour (D6).
//!
//! A replica that a recovery left behind is deleted once the chunk's other replicas are intact. If a single
//! fault makes very many replicas pass that test, the limit holds back the rest and alerts the operator. It
//! does not count files that users removed, or graceful removals that leave the chunk at its goal.

use dfs_proto::units::Micros;

use crate::core::cluster::census::Amount;

/// The hourly limit, as a share of all chunks and of their bytes.
const PERCENT: u64 = 5;
/// The lowest limit, because a share of a small cluster is next to nothing.
const CHUNKS_MIN: u64 = 256;
const HOUR_MS: u64 = 3_600_000;

/// The deletions of the current hour. This is soft state: a restart begins a new hour.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeletionLimit {
    since: Micros,
    gone: Amount,
    /// Replicas deferred in the current pass.
    deferring: u64,
    /// Those of the previous pass, which wait for the next hour.
    pub(super) held: u64,
}

/// The deletions that may be ordered now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    left: Amount,
    /// Replicas that exceeded the allowance.
    pub(super) held: u64,
}

impl Allowance {
    pub(super) fn take(&mut self, bytes: u64) -> bool {
        // A replica may exceed the remaining bytes, or a large chunk would wait forever.
        let fits = self.left.chunks > 0 && self.left.bytes > 0;
        if fits {
            self.left.chunks -= 1;
            self.left.bytes = self.left.bytes.saturating_sub(bytes);
        } else {
            self.held += 1;
        }
        fits
    }
}

impl DeletionLimit {
    /// Returns the remaining allowance. `all` is the cluster's data. Each of the `in_flight` deletions counts as a full
    /// chunk.
    pub(super) fn allowance(
        &mut self,
        now: Micros,
        all: Amount,
        chunk_size: u64,
        in_flight: u64,
    ) -> Allowance {
        if now.ms_since(self.since) >= HOUR_MS {
            (self.since, self.gone) = (now, Amount::default());
        }
        let chunks = (all.chunks.saturating_mul(PERCENT) / 100).max(CHUNKS_MIN);
        let bytes = (all.bytes.saturating_mul(PERCENT) / 100).max(CHUNKS_MIN.saturating_mul(chunk_size));
        let left = Amount {
            chunks: chunks.saturating_sub(self.gone.chunks).saturating_sub(in_flight),
            bytes: bytes.saturating_sub(self.gone.bytes).saturating_sub(in_flight.saturating_mul(chunk_size)),
        };
        Allowance { left, held: 0 }
    }

    pub(super) fn deleted(&mut self, bytes: u64) {
        self.gone.chunks += 1;
        self.gone.bytes = self.gone.bytes.saturating_add(bytes);
    }

    /// Adds the replicas deferred in one slice of a pass. `ended` marks the last slice.
    pub(super) fn defer(&mut self, held: u64, ended: bool) {
        self.deferring += held;
        if !ended {
            return;
        }
        let held = std::mem::take(&mut self.deferring);
        if held > 0 && self.held == 0 {
            log::error!(
                "deletion limit reached: {} stale replicas were deleted within an hour ({PERCENT}% of all \
                 chunks or bytes), and {held} more are deferred to the next hour. This is expected after \
                 a long server outage; otherwise check `dfs events`",
                self.gone.chunks
            );
        }
        self.held = held;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 20;

    /// Deletes replicas until the allowance is used up, and returns their number.
    fn empty(rate_limit: &mut DeletionLimit, at_ms: u64, all: Amount, bytes: u64) -> u64 {
        let mut allowance = rate_limit.allowance(Micros(at_ms * 1000), all, SIZE, 0);
        let mut count = 0;
        while allowance.take(bytes) {
            rate_limit.deleted(bytes);
            count += 1;
        }
        count
    }

    #[test]
    fn deletes_at_most_five_percent_per_hour() {
        for (chunks, bytes, each, may) in [
            (100_000, 100_000 * SIZE, SIZE, 5_000),
            // Full chunks, in a cluster where many are not.
            (100_000, 50_000 * SIZE, SIZE, 2_500),
            (100, 100 * SIZE, SIZE, CHUNKS_MIN),
            (0, 0, SIZE, CHUNKS_MIN),
        ] {
            let (all, mut rate_limit) = (Amount { chunks, bytes }, DeletionLimit::default());
            assert_eq!(empty(&mut rate_limit, 5, all, each), may, "{all:?}");
            assert_eq!(empty(&mut rate_limit, HOUR_MS - 1, all, each), 0, "{all:?}");
            assert_eq!(empty(&mut rate_limit, HOUR_MS, all, each), may, "{all:?}");
        }
    }

    #[test]
    fn deletions_in_flight_count_against_limit() {
        let all = Amount { chunks: 100_000, bytes: 100_000 * SIZE };
        let mut allowance = DeletionLimit::default().allowance(Micros(0), all, SIZE, 4_999);
        assert!(allowance.take(SIZE));
        assert!(!allowance.take(SIZE));
        assert_eq!(allowance.held, 1);
    }
}
