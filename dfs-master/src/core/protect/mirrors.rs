//! Guards the copies of the snapshot mirrors whose target is in this cluster, and reports their age.

use dfs_proto::ids::Ino;
use dfs_proto::protect::{DirectoryId, MIRROR_XATTR, MirrorReport, MirrorState};

use super::{Refusal, Request, not_permitted};
use crate::core::Core;

/// The most mirrors in a report, and so the most series of their metric.
const REPORTED_MAX: usize = 256;
/// The length to which a report truncates the name of a mirror's source.
const SOURCE_MAX: usize = 256;

impl Core {
    pub(crate) fn mirror_reports(&self) -> Vec<MirrorReport> {
        let roots = self.state.ns.snapshots().roots();
        roots.filter_map(|ino| self.mirror_report(ino)).take(REPORTED_MAX).collect()
    }

    /// Refuses a user other than root at a target. Its owner is that of the source, from whose mistakes the copies protect.
    pub(super) fn check_mirror_target(&self, request: &Request, dir: Ino) -> Result<(), Refusal> {
        if request.user.is_root() || self.mirror_state(dir).is_none() {
            return Ok(());
        }
        Err(not_permitted("the directory is the target of a mirror, so only root may do this"))
    }

    /// Returns the state of a mirror's target. A clone of a target has a state too, which names another directory.
    fn mirror_state(&self, ino: Ino) -> Option<MirrorState> {
        let value = self.state.ns.xattrs_of(ino)?.get(MIRROR_XATTR.as_bytes())?;
        let state: MirrorState = serde_json::from_slice(value).ok()?;
        (state.target == DirectoryId { cluster: self.config.cluster, ino }).then_some(state)
    }

    fn mirror_report(&self, ino: Ino) -> Option<MirrorReport> {
        let state = self.mirror_state(ino)?;
        let last = state.last?;
        // The source becomes a label, in which these would need escapes.
        let plain = |c: char| if c.is_control() || matches!(c, '"' | '\\') { '?' } else { c };
        let source = state.source.address.chars().take(SOURCE_MAX).map(plain).collect();
        let age_s = self.now.wall.sec.saturating_sub(last.taken.sec).try_into().unwrap_or(0);
        Some(MirrorReport { ino, source, age_s })
    }
}
