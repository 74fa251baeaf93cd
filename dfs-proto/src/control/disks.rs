//! What a chunk server reports about each of its disks, and the master's orders for them.

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;

/// A disk that responds faster is never slow. A healthy rotating disk with a short queue takes a third of this.
const SLOW_MIN_US: u64 = 100_000;
/// A slow disk takes this many times as long as its peers.
const SLOW_FACTOR: u64 = 10;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskReport {
    pub disk: DiskId,
    pub path: String,
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub replicas: u64,
    /// A description of the failure; `None` if the disk works.
    pub failed: Option<String>,
    /// Failed reads, writes and syncs since the server started.
    pub errors: u64,
    /// The disk has been unresponsive for several seconds.
    pub stalled: bool,
    /// The `st_dev` of its filesystem. Disks with the same number under one kernel share their space.
    pub device: Option<u64>,
    /// `None` from a release that cannot drain a single disk.
    pub state: Option<DiskState>,
    pub rotating: bool,
    /// The median time of its small reads in the last ten seconds; 0 if unknown.
    pub latency_us: u64,
    /// Set by the master: [`is_slow`] holds among the cluster's disks of the same type.
    pub slow: bool,
    /// Used space that compaction is about to free.
    pub garbage_bytes: u64,
    /// Replicas should move to the server's emptier disks, and wait for [`DiskOrders::budget_bytes`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_budget: bool,
    /// The versions of a chunk share their unchanged blocks on it. `None` from a release that does not report this.
    pub reflinks: Option<bool>,
    /// Its filesystem compresses data.
    #[serde(default)]
    pub compresses: bool,
    /// Whether its device is encrypted; `None` if unknown.
    pub encrypted: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskState {
    InService,
    /// It gets no new replicas, and its replicas move away.
    Draining,
    /// It has no replicas, and the server has closed its files.
    Drained,
}

impl DiskReport {
    /// Returns whether an operator has ordered the disk to be emptied.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        matches!(self.state, Some(DiskState::Draining | DiskState::Drained))
    }

    /// Returns whether the disk accepts new replicas while it has space.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.failed.is_none() && !self.is_leaving()
    }
}

/// Returns whether a disk is far slower than its peers, whose median latency is `usual_us`.
#[must_use]
pub fn is_slow(latency_us: u64, usual_us: u64) -> bool {
    usual_us > 0 && latency_us >= SLOW_MIN_US.max(usual_us.saturating_mul(SLOW_FACTOR))
}

/// Returns the lower median of the known latencies, or 0 if there is none.
#[must_use]
pub fn usual_latency_us(latencies: impl Iterator<Item = u64>) -> u64 {
    let mut known: Vec<u64> = latencies.filter(|us| *us > 0).collect();
    match known.len().checked_sub(1) {
        Some(last) => *known.select_nth_unstable(last / 2).1,
        None => 0,
    }
}

/// The part of a heartbeat's reply that concerns the server's disks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskOrders {
    /// Bytes of the replication budget that the server may move among its own disks.
    pub budget_bytes: u64,
    /// The disks whose drain must start (true) or end. Repeated until the server's report agrees.
    pub drains: Vec<(DiskId, bool)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_disk_exceeds_both_the_floor_and_its_peers() {
        assert!(is_slow(SLOW_MIN_US, 200) && !is_slow(SLOW_MIN_US - 1, 200));
        assert!(is_slow(300_000, 30_000) && !is_slow(300_000, 30_001));
        assert!(!is_slow(300_000, 0));
        assert_eq!(usual_latency_us([300_000, 0, 200].into_iter()), 200);
        assert_eq!(usual_latency_us([0].into_iter()), 0);
    }
}
