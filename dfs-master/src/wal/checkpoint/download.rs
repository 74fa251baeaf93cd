//! Stores a checkpoint file that arrives from another master. It gets its name only after it was synced and read back.

use std::io::IoSlice;

use dfs_disk::Disk;

use super::temp_file::TempFile;
use super::{CheckpointError, CheckpointReader, CheckpointStore, io_at, path};
use crate::wal::entry::EntryId;

/// A checkpoint being received. Dropping it before [`Download::publish`] removes the file.
#[derive(Debug)]
pub struct Download<D: Disk> {
    store: CheckpointStore<D>,
    id: EntryId,
    file: TempFile<D, D::File>,
}

impl<D: Disk> CheckpointStore<D> {
    /// Begins to receive the checkpoint at `id`.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn download(&self, id: EntryId) -> Result<Download<D>, CheckpointError> {
        Ok(Download { store: self.clone(), id, file: TempFile::create(&self.disk, "fetching")? })
    }
}

impl<D: Disk> Download<D> {
    /// Returns the bytes received so far.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.file.len
    }

    /// # Errors
    /// If a disk operation fails.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        self.file.append(&[IoSlice::new(bytes)])
    }

    /// Syncs the file and opens it. Read all of its blocks before [`Download::publish`].
    ///
    /// # Errors
    /// `Damaged` if the file is not the offered checkpoint, or an I/O error.
    pub fn read_back(&self) -> Result<CheckpointReader<D>, CheckpointError> {
        let (store, path) = (&self.store, self.file.path.clone());
        self.file.sync().map_err(io_at(&path))?;
        let reader = CheckpointReader::open(&store.disk, store.cluster, path.clone(), self.id.index)?;
        let what = "it is not the offered checkpoint";
        if reader.meta().id == self.id {
            Ok(reader)
        } else {
            Err(CheckpointError::Damaged { path, offset: 0, what })
        }
    }

    /// Renames the file to its final name. From then on a restart continues from it, regardless of the log's contents.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn publish(mut self) -> Result<(), CheckpointError> {
        self.file.publish(&path(self.id.index))
    }
}
