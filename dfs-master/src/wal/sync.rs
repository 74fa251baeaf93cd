//! Runs the log's `fdatasync`, and owns the latch that makes a log failure permanent. It is separate from the writer,
//! so it can run on another thread while the next batch accumulates.
//!
//! Invariant (I22): after one failed write or sync, nothing in this log is reported as durable again. The kernel
//! reports a lost page only once, to the first caller that syncs. Syncs are therefore serialized, and each checks the
//! latch after the previous one has updated it.

use std::io;
use std::sync::{Arc, OnceLock};

use dfs_disk::{Disk, DiskFile};
use dfs_proto::planted;
use parking_lot::Mutex;

use super::DIR;
use super::entry::{Position, RecordNum};

/// Holds the log's first failure. A writer shares it with its sync handles.
#[derive(Debug, Default)]
pub(super) struct Latch {
    failed: OnceLock<(io::ErrorKind, String)>,
    /// Held during a sync. No other lock is taken under it.
    syncing: Mutex<()>,
}

impl Latch {
    /// Returns the first failure, if there has been one.
    pub(super) fn check(&self) -> io::Result<()> {
        match self.failed.get() {
            None => Ok(()),
            Some((kind, why)) => Err(io::Error::new(*kind, format!("the log failed earlier: {why}"))),
        }
    }

    /// Latches `error` and returns it.
    pub(super) fn fail(&self, error: io::Error) -> io::Error {
        // Keep the first failure, because it is the cause of later ones.
        self.failed.get_or_init(|| (error.kind(), error.to_string()));
        error
    }
}

/// Proof that the log is durable up to `position`. Only [`SyncHandle::run`] creates one.
#[derive(Debug, PartialEq, Eq)]
pub struct Synced {
    pub(super) position: Position,
    pub(super) segment_offset: SegmentOffset,
}

/// A byte position in the log's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentOffset {
    pub segment: RecordNum,
    /// The offset from the segment's start.
    pub end: u64,
}

/// A pending sync of all files that hold the records written so far.
#[derive(Debug)]
pub struct SyncHandle<D: Disk> {
    pub(super) disk: D,
    /// Segments with unsynced records, oldest first.
    pub(super) files: Vec<Arc<D::File>>,
    /// A segment's name is not durable yet, so the directory needs a sync too.
    pub(super) names: bool,
    pub(super) position: Position,
    pub(super) segment_offset: SegmentOffset,
    pub(super) latch: Arc<Latch>,
}

impl<D: Disk> SyncHandle<D> {
    /// Runs the sync. Pass the result to [`super::LogWriter::synced`].
    ///
    /// # Errors
    /// If the sync fails, or if the log has failed earlier.
    pub fn run(self) -> io::Result<Synced> {
        let _one_at_a_time = self.latch.syncing.lock();
        self.latch.check()?;
        if !planted!(LogNotSynced) {
            self.sync_all().map_err(|error| self.latch.fail(error))?;
        }
        // Check again: a concurrent write may have failed, and the sync would not report that.
        self.latch.check()?;
        Ok(Synced { position: self.position, segment_offset: self.segment_offset })
    }

    fn sync_all(&self) -> io::Result<()> {
        for file in &self.files {
            file.sync_data()?;
        }
        if self.names { self.disk.sync_dir(DIR) } else { Ok(()) }
    }
}
