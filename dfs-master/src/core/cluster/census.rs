//! The results of the chunk scan: cluster-wide counts and the data that depends on each server. Any folder
//! may request a new pass here.

use std::collections::BTreeMap;

use dfs_proto::admin::{LayoutUsage, ServerStake};
use dfs_proto::coding::Code;
use dfs_proto::ids::ServerNum;

use super::Cluster;

/// A number of chunks, and the file bytes in them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Amount {
    pub(crate) chunks: u64,
    pub(crate) bytes: u64,
}

/// The totals of one pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) below_goal: u64,
    pub(crate) recovering: u64,
    /// Chunks that may have unsynced data.
    pub(crate) open: u64,
    /// Chunks without a usable member.
    pub(crate) unavailable: u64,
    /// Chunks whose replicas were never compared by content.
    pub(crate) uncompared: u64,
    pub(crate) all: Amount,
    /// File data without known holes: once per chunk, and once per replica or fragment.
    pub(crate) stored_bytes: u64,
    pub(crate) replica_bytes: u64,
    /// File data that only snapshots use.
    pub(crate) snapshot_bytes: u64,
    /// File data in the trash, and the replica bytes that purging it would free.
    pub(crate) trash_bytes: u64,
    pub(crate) trash_replica_bytes: u64,
}

/// The totals of one pass for storage classes and erasure coding. [`dfs_proto::admin::StorageReport`] explains them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LayoutCounts {
    /// By code; `None` stands for replicated chunks.
    pub(crate) usage: BTreeMap<Option<Code>, LayoutUsage>,
    pub(crate) saved_bytes: u64,
    pub(crate) lowest_redundancy: Option<usize>,
    pub(crate) degraded: u64,
    pub(crate) converting: u64,
    /// The codes that chunks wait to be encoded with, and whether each lacks hosts, space or an upgrade.
    pub(crate) awaited: BTreeMap<Code, bool>,
    pub(crate) misplaced: u64,
    pub(crate) spilled: BTreeMap<String, u64>,
    /// Indexed by server number: all of its data, and the part that prefers the server's class.
    pub(crate) repairable: Vec<[Repairable; 2]>,
}

/// The data of one server that would be copied elsewhere after its loss.
#[derive(Clone, Debug, Default)]
pub(crate) struct Repairable {
    pub(crate) bytes: u64,
    /// Indexed by server number: the part whose chunks have a piece on that server too, which therefore cannot take it.
    shared: Vec<u64>,
}

impl Repairable {
    /// Bounds `shared`. In a larger cluster, two servers have little in common.
    const PARTNERS_MAX: usize = 256;

    pub(crate) fn add(&mut self, bytes: u64, holders: impl Iterator<Item = ServerNum>) {
        self.bytes += bytes;
        for at in holders.map(|server| usize::from(server.0)).filter(|at| *at < Self::PARTNERS_MAX) {
            self.shared.resize(self.shared.len().max(at + 1), 0);
            self.shared[at] += bytes;
        }
    }

    pub(crate) fn shared_with(&self, server: ServerNum) -> u64 {
        self.shared.get(usize::from(server.0)).copied().unwrap_or(0)
    }
}

/// The published results of the chunk scan.
#[derive(Debug, Default)]
pub(crate) struct Census {
    counted: Counts,
    layouts: LayoutCounts,
    /// Indexed by server number.
    impacts: Vec<ServerStake>,
    passes: u64,
    below_goal_so_far: u64,
    /// Something has changed since the current or latest pass began.
    is_stale: bool,
}

impl Census {
    #[must_use]
    pub(crate) fn counts(&self) -> Counts {
        self.counted
    }

    pub(crate) fn layouts(&self) -> &LayoutCounts {
        &self.layouts
    }

    /// Returns the chunks below their goal that the current or latest pass has found, without those of servers that may yet register.
    pub(crate) fn below_goal_so_far(&self) -> u64 {
        self.below_goal_so_far
    }

    /// Returns how much data depends on a server, as of the last pass. `None` before the first pass ends.
    #[must_use]
    pub(crate) fn impact(&self, server: ServerNum) -> Option<ServerStake> {
        let known = self.impacts.get(usize::from(server.0)).copied();
        (self.passes > 0).then(|| known.unwrap_or_default())
    }

    #[must_use]
    pub(crate) fn passes(&self) -> u64 {
        self.passes
    }

    /// Returns whether a pass was requested since the current or latest one began.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }
}

impl Cluster {
    /// Asks for a pass of the chunk scan to begin soon.
    pub(crate) fn request_scan(&mut self) {
        self.census.is_stale = true;
    }

    pub(crate) fn scan_started(&mut self) {
        self.census.is_stale = false;
    }

    pub(crate) fn scan_progressed(&mut self, below_goal: u64) {
        self.census.below_goal_so_far = below_goal;
    }

    pub(crate) fn scan_finished(
        &mut self,
        counted: Counts,
        layouts: LayoutCounts,
        impacts: Vec<ServerStake>,
    ) {
        (self.census.counted, self.census.layouts, self.census.impacts) = (counted, layouts, impacts);
        self.census.passes += 1;
    }
}
