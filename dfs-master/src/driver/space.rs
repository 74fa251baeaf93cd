//! Measures the disk of the data directory, and replaces a missing spare segment as soon as there is space for it.

use std::sync::Arc;

use dfs_disk::Disk;
use dfs_master::core::io::{DiskSpace, Input};
use dfs_master::wal::LogConfig;

use super::{Driver, clock};

impl Driver {
    pub(crate) fn measure_disk(self: &Arc<Driver>) {
        let Ok(space) = self.disk.space() else { return };
        let segment = crate::config::log_config().segment_bytes;
        let mut inner = self.lock();
        // The filesystem's own metadata takes some of the free space.
        inner.sync.note_space(space.free >= segment + segment / 8);
        self.start_spare(&mut inner, clock::mono());
        // A spare that is being written arrives long before the segment is used up.
        let coming = if inner.sync.is_writing_spare() { segment } else { 0 };
        // The core's thresholds are fractions of a default segment.
        let reserve = (inner.log.reserve() + coming) * (LogConfig::default().segment_bytes / segment);
        let disk = DiskSpace { free: space.free, total: space.total, reserve };
        inner.inputs.push_back(Input::Disk(disk));
        inner.inputs.extend(self.audit_log.as_ref().map(|log| Input::Audit(log.health())));
        self.drive(&mut inner);
    }
}
