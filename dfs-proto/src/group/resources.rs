//! A master's disk space, memory and audit log, and the levels at which every report warns of them.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The disk is short of space below this, or below the room for two checkpoints, which are smaller than the memory in use.
const DISK_LOW_BYTES: u64 = 1 << 30;
/// Memory is short from this percentage of the limit. The leader refuses growth from 70 %.
const MEMORY_LOW_PERCENT: u64 = 60;
/// An audit log is nearly full from this percentage of its size limit.
const AUDIT_LOW_PERCENT: u64 = 80;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Resources {
    /// Of the filesystem that holds the data directory.
    pub disk_free_bytes: u64,
    pub disk_total_bytes: u64,
    /// The log has almost used up its preallocated space, so this master cannot accept changes.
    pub is_disk_full: bool,
    pub memory_used_bytes: u64,
    /// The tightest limit: the machine, a cgroup, a resource limit or `--memory-limit`. 0 if it is unknown.
    pub memory_limit_bytes: u64,
    /// `None` if this master keeps no audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditHealth>,
    /// Whether the data directory and the audit log are both encrypted at rest. `None` if that is unknown.
    pub encrypted: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AuditHealth {
    pub used_bytes: u64,
    pub limit_bytes: u64,
    /// Changes are being omitted, because the log is full or its disk fails.
    pub is_failing: bool,
    /// This process has written a `gap` line in the last hour.
    pub has_recent_gap: bool,
}

impl AuditHealth {
    /// Returns whether changes should be slowed, so that no user can fill the log and then act unrecorded. That would be in vain
    /// once it fails.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        !self.is_failing && self.used_bytes >= self.limit_bytes / 100 * AUDIT_LOW_PERCENT
    }

    fn shortage(self) -> Option<Shortage> {
        match self {
            AuditHealth { is_failing: true, .. } => Some(Shortage::AuditFailing),
            _ if self.is_nearly_full() => Some(Shortage::AuditLow),
            _ => self.has_recent_gap.then_some(Shortage::AuditGap),
        }
    }
}

/// A master and its resources.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MasterUsage {
    pub id: NodeId,
    pub name: String,
    pub resources: Resources,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortage {
    DiskFull,
    DiskLow,
    MemoryLow,
    AuditFailing,
    AuditLow,
    AuditGap,
}

impl Resources {
    #[must_use]
    pub fn shortages(&self) -> Vec<Shortage> {
        let is_disk_low = self.disk_free_bytes < DISK_LOW_BYTES.max(self.memory_used_bytes.saturating_mul(2));
        let percent = self.memory_used_bytes.saturating_mul(100).checked_div(self.memory_limit_bytes);
        let disk = if self.is_disk_full {
            Some(Shortage::DiskFull)
        } else {
            is_disk_low.then_some(Shortage::DiskLow)
        };
        let memory = (percent >= Some(MEMORY_LOW_PERCENT)).then_some(Shortage::MemoryLow);
        [disk, memory, self.audit.and_then(AuditHealth::shortage)].into_iter().flatten().collect()
    }
}

impl Shortage {
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Shortage::DiskFull => "its disk is full",
            Shortage::DiskLow => "its disk is low on free space",
            Shortage::MemoryLow => "its memory is running short",
            Shortage::AuditFailing => "its audit log is not being written",
            Shortage::AuditLow => "its audit log is nearly full",
            Shortage::AuditGap => "its audit log has a new gap",
        }
    }

    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Shortage::DiskFull => {
                "free space on that disk; changes fail with ENOSPC unless a majority of the masters has some"
            }
            Shortage::DiskLow => "free space on that disk, or enlarge it",
            Shortage::MemoryLow => {
                "add memory, or delete files and snapshots; new files are refused from 70 % of the limit"
            }
            Shortage::AuditFailing => {
                "see that master's log for the cause; repair its disk, or move old files out of the audit directory"
            }
            Shortage::AuditLow => {
                "move old files out of the audit directory, or raise --audit-log-size; each user's changes are slowed meanwhile"
            }
            Shortage::AuditGap => {
                "read the `gap` line there; the audit logs of the other masters may have the missing changes"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortages_begin_at_their_thresholds() {
        let of = |disk_free_bytes, memory_used_bytes, memory_limit_bytes| {
            Resources { disk_free_bytes, memory_used_bytes, memory_limit_bytes, ..Resources::default() }
                .shortages()
        };
        assert_eq!(
            [of(DISK_LOW_BYTES, 59, 100), of(DISK_LOW_BYTES, 59, 0), of(8 << 30, 4 << 30, 0)],
            [[]; 3]
        );
        assert_eq!([of(DISK_LOW_BYTES - 1, 0, 0), of((8 << 30) - 1, 4 << 30, 0)], [[Shortage::DiskLow]; 2]);
        assert_eq!(of(DISK_LOW_BYTES, 60, 100), [Shortage::MemoryLow]);
        assert_eq!(
            Resources { is_disk_full: true, ..Resources::default() }.shortages(),
            [Shortage::DiskFull]
        );
    }
}
