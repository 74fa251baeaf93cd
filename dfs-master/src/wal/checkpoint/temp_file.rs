//! A checkpoint file that is being written or received, and does not have its final name yet.

use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile};

use super::{CheckpointError, DIR, TEMP, io_at};
use crate::wal::create_file;

/// Writeback starts each time this many bytes have been written. A single sync of gigabytes at the end would stall the
/// log's syncs.
const WRITEBACK_STEP: u64 = 8 << 20;

/// Dropping it before it is published removes the file, so that it does not take disk space that the log needs.
#[derive(Debug)]
pub(super) struct TempFile<D: Disk, F> {
    disk: D,
    pub(super) path: String,
    file: F,
    pub(super) len: u64,
    written_back: u64,
    is_renamed: bool,
}

impl<D: Disk> TempFile<D, D::File> {
    pub(super) fn create(disk: &D, name: &str) -> Result<TempFile<D, D::File>, CheckpointError> {
        let path = format!("{DIR}/{name}{TEMP}");
        let file = create_file(disk, &path).map_err(io_at(&path))?;
        Ok(TempFile { disk: disk.clone(), path, file, len: 0, written_back: 0, is_renamed: false })
    }

    pub(super) fn append(&mut self, parts: &[IoSlice<'_>]) -> Result<(), CheckpointError> {
        let io = io_at(&self.path);
        self.file.write_at(parts, self.len).map_err(io)?;
        self.len += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        if self.len - self.written_back >= WRITEBACK_STEP {
            self.file.start_writeback(self.written_back, self.len - self.written_back).map_err(io)?;
            self.written_back = self.len;
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Renames the synced file to `path`, and syncs the directory.
    pub(super) fn publish(&mut self, path: &str) -> Result<(), CheckpointError> {
        self.disk.rename(&self.path, path).map_err(io_at(path))?;
        self.is_renamed = true;
        self.disk.sync_dir(DIR).map_err(io_at(path))
    }
}

impl<D: Disk, F> Drop for TempFile<D, F> {
    fn drop(&mut self) {
        if !self.is_renamed {
            // If this fails, the next startup removes the file.
            self.disk.remove(&self.path).unwrap_or_default();
        }
    }
}
