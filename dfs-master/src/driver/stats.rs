//! The driver's latency statistics for replies, log syncs and checkpoints.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_admin::{Count, Histogram, OpTimes};
use dfs_proto::units::Micros;

use super::clock;

/// Statistics since startup.
#[derive(Debug)]
pub(crate) struct Stats {
    /// The time from a request's arrival to its reply, including any wait for the disk.
    pub(crate) ops: OpTimes,
    pub(crate) log_syncs: Histogram,
    /// Records that were appended to the log.
    pub(crate) records: Count,
    pub(crate) checkpoints: Histogram,
    pub(crate) began: Micros,
    /// When this process last completed a checkpoint; 0 before the first.
    checkpoint_at: AtomicU64,
}

impl Default for Stats {
    fn default() -> Stats {
        Stats {
            ops: OpTimes::default(),
            log_syncs: Histogram::new(),
            records: Count::new(),
            checkpoints: Histogram::new(),
            began: clock::mono(),
            checkpoint_at: AtomicU64::new(0),
        }
    }
}

impl Stats {
    pub(super) fn checkpoint_written(&self, began: Micros, now: Micros) {
        self.checkpoints.took_us(now.0.saturating_sub(began.0));
        self.checkpoint_at.store(now.0, Ordering::Relaxed);
    }

    /// Returns the time since the last checkpoint, or since startup if none was written.
    pub(crate) fn checkpoint_age_ms(&self) -> u64 {
        let at = Micros(self.checkpoint_at.load(Ordering::Relaxed).max(self.began.0));
        clock::mono().ms_since(at)
    }
}
