//! Limits the totals of statfs by directory quotas.

use crate::core::state::namespace::Namespace;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FsStats;
use dfs_proto::protect::{SpaceReport, Subject};

/// Limits the cluster's totals by the directory quotas on and above an inode. The nearest one gives the usage.
pub(super) fn limit_stats(ns: &Namespace, stats: FsStats, ino: Ino) -> SpaceReport {
    let mut space = SpaceReport::from(stats);
    let subjects: Vec<Subject> = ns.quotas_above(ns.snapshots().anchor(ino)).collect();
    for subject in subjects.into_iter().rev() {
        let (limit, used) = (ns.limit(subject), ns.used_by(subject));
        if limit.bytes.is_some() {
            space.free_bytes = space.free_bytes.min(ns.quota_left(subject));
            space.total_bytes = used.bytes.saturating_add(space.free_bytes);
            space.limit_bytes = limit.bytes;
        }
        if let Some(inodes) = limit.inodes {
            space.free_inodes = space.free_inodes.min(inodes.saturating_sub(used.inodes));
        }
        space.inodes = used.inodes;
    }
    space
}
