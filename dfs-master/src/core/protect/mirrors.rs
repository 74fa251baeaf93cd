//! Reports the age of the snapshot mirrors whose target is in this cluster.

use dfs_proto::ids::Ino;
use dfs_proto::protect::{DirectoryId, MIRROR_XATTR, MirrorReport, MirrorState};

use crate::core::Core;

/// The most mirrors in a report, and so the most series of their metric.
const REPORTED_MAX: usize = 256;
/// A longer source is cut.
const SOURCE_MAX: usize = 256;

impl Core {
    pub(crate) fn mirror_reports(&self) -> Vec<MirrorReport> {
        self.state
            .ns
            .snapshots()
            .roots()
            .filter_map(|ino| self.mirror_report(ino))
            .take(REPORTED_MAX)
            .collect()
    }

    fn mirror_report(&self, ino: Ino) -> Option<MirrorReport> {
        let value = self.state.ns.xattrs_of(ino)?.get(MIRROR_XATTR.as_bytes())?;
        let state: MirrorState = serde_json::from_slice(value).ok()?;
        let last =
            state.last.filter(|_| state.target == DirectoryId { cluster: self.config.cluster, ino })?;
        // The source becomes a label, in which these would need escapes.
        let plain = |c: char| if c.is_control() || matches!(c, '"' | '\\') { '?' } else { c };
        let source = state.source.address.chars().take(SOURCE_MAX).map(plain).collect();
        let age_s = self.now.wall.sec.saturating_sub(last.taken.sec).try_into().unwrap_or(0);
        Some(MirrorReport { ino, source, age_s })
    }
}
