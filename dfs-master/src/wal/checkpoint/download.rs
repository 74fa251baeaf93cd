//! Stores a checkpoint file that arrives from another master. It gets its name only after it was synced and read back.

use std::io::IoSlice;

use dfs_disk::{Disk, DiskFile, Open};

use super::writer::{Temp, WRITEBACK_STEP};
use super::{CheckpointError, CheckpointReader, CheckpointStore, DIR, TEMP, path};
use crate::wal::entry::EntryId;

/// A checkpoint being received. Dropping it before [`Download::publish`] removes the file.
#[derive(Debug)]
pub struct Download<D: Disk> {
    store: CheckpointStore<D>,
    id: EntryId,
    temp: Temp<D>,
    file: D::File,
    len: u64,
    written_back: u64,
}

impl<D: Disk> CheckpointStore<D> {
    /// Begins to receive the checkpoint at `id`.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn download(&self, id: EntryId) -> Result<Download<D>, CheckpointError> {
        let path = format!("{DIR}/fetching{TEMP}");
        let io = |source| CheckpointError::Io { path: path.clone(), source };
        if self.disk.exists(&path).map_err(io)? {
            self.disk.remove(&path).map_err(io)?;
        }
        let file = self.disk.open(&path, Open::New).map_err(io)?;
        let temp = Temp { disk: self.disk.clone(), path, exists: true };
        Ok(Download { store: self.clone(), id, temp, file, len: 0, written_back: 0 })
    }
}

impl<D: Disk> Download<D> {
    /// Returns the bytes received so far.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.len
    }

    /// # Errors
    /// If a disk operation fails.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        let io = |source| CheckpointError::Io { path: self.temp.path.clone(), source };
        self.file.write_at(&[IoSlice::new(bytes)], self.len).map_err(io)?;
        self.len += bytes.len() as u64;
        if self.len - self.written_back >= WRITEBACK_STEP {
            self.file.start_writeback(self.written_back, self.len - self.written_back).map_err(io)?;
            self.written_back = self.len;
        }
        Ok(())
    }

    /// Syncs the file and opens it. Read all of its blocks before [`Download::publish`].
    ///
    /// # Errors
    /// `Damaged` if the file is not the offered checkpoint, or an I/O error.
    pub fn read_back(&self) -> Result<CheckpointReader<D>, CheckpointError> {
        let path = self.temp.path.clone();
        self.file.sync_data().map_err(|source| CheckpointError::Io { path: path.clone(), source })?;
        let reader =
            CheckpointReader::open(&self.store.disk, self.store.cluster, path.clone(), Some(self.id.index))?;
        if reader.meta().id != self.id {
            return Err(CheckpointError::Damaged {
                path,
                offset: 0,
                what: "it is not the offered checkpoint",
            });
        }
        Ok(reader)
    }

    /// Renames the file to its final name. From then on a restart continues from it, regardless of the log's contents.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn publish(mut self) -> Result<(), CheckpointError> {
        let path = path(self.id.index);
        let io = |source| CheckpointError::Io { path: path.clone(), source };
        self.store.disk.rename(&self.temp.path, &path).map_err(io)?;
        self.temp.exists = false;
        self.store.disk.sync_dir(DIR).map_err(io)
    }
}
