//! Messages about usage, quotas, the trash and snapshots.
//!
//! The reports are also the schema of `dfs --json`. A request that the master refuses fails with a status and a detail
//! that says why.

mod diff;
mod mirror;
mod quota;
mod snapshot;
mod trash;

use serde::{Deserialize, Serialize};

pub use diff::*;
pub use mirror::*;
pub use quota::*;
pub use snapshot::*;
pub use trash::*;

/// The cluster-wide totals in [`ClusterReport`](crate::admin::ClusterReport).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProtectionReport {
    pub quotas: u64,
    /// Quotas whose usage has reached a limit.
    pub quotas_full: u64,
    /// The root directory's retention; 0 if its trash is off.
    pub trash_keep_s: u64,
    pub trash_entries: u64,
    /// Logical bytes, as in [`Usage::trash_bytes`].
    pub trash_bytes: u64,
    /// Entries that this leader purged before their time, for space or because the trash was full.
    pub trash_purged_early: u64,
    /// The time since it last did so.
    pub trash_purged_early_ago_ms: Option<u64>,
    pub snapshots: u64,
    pub snapshot_schedules: u64,
    /// Logical bytes of the chunks that only snapshots use, as of the last chunk scan.
    pub snapshot_bytes: u64,
    /// Earlier versions of inodes that the master keeps in memory for snapshots.
    pub snapshot_inodes: u64,
    /// Schedules whose last attempt failed.
    pub snapshot_schedules_failing: u64,
    /// The leader's memory in use, and its limit; 0 if unknown.
    pub memory_bytes: u64,
    pub memory_limit_bytes: u64,
    pub memory_pressure: MemoryPressure,
}

/// The users whose changes the master refuses if they add metadata, because it is near its memory limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemoryPressure {
    #[default]
    None,
    LargeUsers,
    AllUsers,
    /// Includes root.
    Everyone,
}

impl MemoryPressure {
    /// Describes the effect, as a clause.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            MemoryPressure::None => "all users can add files",
            MemoryPressure::LargeUsers => "the users with the most metadata cannot add files",
            MemoryPressure::AllUsers => "only root can add files",
            MemoryPressure::Everyone => "no files can be added",
        }
    }
}
