//! Limits how many stale replicas are deleted per hour (D6).
//!
//! A replica that a recovery left behind is deleted once the chunk's other replicas are intact. If a single
//! fault makes very many replicas pass that test, the limit holds back the rest and alerts the operator. It
//! does not count files that users removed, or graceful removals that leave the chunk at its goal.

use dfs_proto::units::Micros;

use crate::core::cluster::census::Amount;

/// Of the chunks, and of their bytes.
const PERCENT: u64 = 5;
/// So many may always go: a share of a small cluster is next to nothing.
const CHUNKS_MIN: u64 = 256;
const HOUR_MS: u64 = 3_600_000;

/// What went in the hour under way. Lost with the process, as the hour is.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Brake {
    since: Micros,
    gone: Amount,
    /// Replicas that had to wait, in the pass over them that is under way, and in the last one.
    holding: u64,
    held: u64,
}

/// What may be ordered now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    left: Amount,
    /// Replicas that found none.
    pub(super) held: u64,
}

impl Room {
    pub(super) fn take(&mut self, bytes: u64) -> bool {
        // One that is larger than what is left goes, or a large chunk would wait for ever.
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

impl Brake {
    /// What may go yet, in a cluster that has `all` in chunks of at most `chunk_size`, while `under_way` is being deleted.
    pub(super) fn room(&mut self, now: Micros, all: Amount, chunk_size: u64, under_way: u64) -> Room {
        if now.ms_since(self.since) >= HOUR_MS {
            (self.since, self.gone) = (now, Amount::default());
        }
        let chunks = (all.chunks.saturating_mul(PERCENT) / 100).max(CHUNKS_MIN);
        let bytes = (all.bytes.saturating_mul(PERCENT) / 100).max(CHUNKS_MIN.saturating_mul(chunk_size));
        let left = Amount {
            chunks: chunks.saturating_sub(self.gone.chunks).saturating_sub(under_way),
            bytes: bytes.saturating_sub(self.gone.bytes).saturating_sub(under_way.saturating_mul(chunk_size)),
        };
        Room { left, held: 0 }
    }

    pub(super) fn deleted(&mut self, bytes: u64) {
        self.gone.chunks += 1;
        self.gone.bytes = self.gone.bytes.saturating_add(bytes);
    }

    /// So many had to wait in a part of a pass, or in the last part of it.
    pub(super) fn hold(&mut self, held: u64, ended: bool) {
        self.holding += held;
        if !ended {
            return;
        }
        let held = std::mem::take(&mut self.holding);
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

    /// Replicas that wait for the next hour.
    pub(super) fn held(&self) -> u64 {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 20;

    /// Takes all that may go, and has it deleted.
    fn empty(brake: &mut Brake, at_ms: u64, all: Amount, bytes: u64) -> u64 {
        let mut room = brake.room(Micros(at_ms * 1000), all, SIZE, 0);
        let mut count = 0;
        while room.take(bytes) {
            brake.deleted(bytes);
            count += 1;
        }
        count
    }

    #[test]
    fn a_twentieth_in_an_hour() {
        for (chunks, bytes, each, may) in [
            (100_000, 100_000 * SIZE, SIZE, 5_000),
            // Chunks that are full, among many that are not.
            (100_000, 50_000 * SIZE, SIZE, 2_500),
            (100, 100 * SIZE, SIZE, CHUNKS_MIN),
            (0, 0, SIZE, CHUNKS_MIN),
        ] {
            let (all, mut brake) = (Amount { chunks, bytes }, Brake::default());
            assert_eq!(empty(&mut brake, 5, all, each), may, "{all:?}");
            assert_eq!(empty(&mut brake, HOUR_MS - 1, all, each), 0, "{all:?}");
            assert_eq!(empty(&mut brake, HOUR_MS, all, each), may, "{all:?}");
        }
    }

    #[test]
    fn what_is_under_way_counts() {
        let all = Amount { chunks: 100_000, bytes: 100_000 * SIZE };
        let mut room = Brake::default().room(Micros(0), all, SIZE, 4_999);
        assert!(room.take(SIZE));
        assert!(!room.take(SIZE));
        assert_eq!(room.held, 1);
    }
}
