//! Writes a checkpoint block by block to a temporary file, and renames the file once it is complete.

use std::io::IoSlice;

use dfs_disk::Disk;

use super::format::{self, Head, Totals};
use super::temp_file::TempFile;
use super::{BLOCK_MAX, CheckpointError, CheckpointMeta, CheckpointStore, io_at, path};

/// A checkpoint being written. Dropping it before it is finished removes the file.
#[derive(Debug)]
pub struct CheckpointWriter<D: Disk> {
    store: CheckpointStore<D>,
    meta: CheckpointMeta,
    file: TempFile<D, D::File>,
    seed: u32,
    totals: Totals,
}

impl<D: Disk> CheckpointWriter<D> {
    pub(super) fn begin(
        store: CheckpointStore<D>,
        meta: CheckpointMeta,
    ) -> Result<CheckpointWriter<D>, CheckpointError> {
        let (header, seed) = format::encode_header(store.cluster, &meta);
        let mut file = TempFile::create(&store.disk, "writing")?;
        file.append(&[IoSlice::new(&header)])?;
        Ok(CheckpointWriter { store, meta, file, seed, totals: Totals::default() })
    }

    /// Appends a block of `section`.
    ///
    /// # Errors
    /// If a write fails. Drop the writer then, which removes the file. The next checkpoint starts from the beginning.
    ///
    /// # Panics
    /// If the block exceeds [`BLOCK_MAX`] or its section was not declared.
    pub fn block(&mut self, section: u16, payload: &[u8]) -> Result<(), CheckpointError> {
        assert!(payload.len() <= BLOCK_MAX, "a checkpoint block of {} bytes", payload.len());
        assert!(self.meta.sections.iter().any(|s| s.id == section), "undeclared section {section}");
        let head = Head::encode(self.seed, self.totals.blocks, section, false, payload);
        self.file.append(&[IoSlice::new(&head), IoSlice::new(payload)])?;
        self.totals.add(payload.len(), super::super::record::u32_at(&head, 4));
        Ok(())
    }

    /// Writes the footer, syncs and renames the file, syncs the directory, and verifies the file by reading it back.
    /// Afterwards [`CheckpointStore::prune`] may run.
    ///
    /// # Errors
    /// If a disk operation or the verification fails. A file that fails verification is removed.
    pub fn finish(mut self) -> Result<CheckpointMeta, CheckpointError> {
        let footer = self.totals.encode();
        let head = Head::encode(self.seed, self.totals.blocks, 0, true, &footer);
        self.file.append(&[IoSlice::new(&head), IoSlice::new(&footer)])?;
        let path = path(self.meta.id.index);
        self.file.sync().map_err(io_at(&path))?;
        self.file.publish(&path)?;
        let verified = self.store.verify(self.meta.id.index);
        if verified.is_err() {
            self.store.disk.remove(&path).map_err(io_at(&path))?;
        }
        verified
    }
}
