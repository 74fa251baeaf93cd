//! Writes a checkpoint block by block to a temporary file, and renames the file once it is complete.

use std::io::IoSlice;

use dfs_disk::{Disk, DiskFile, Open};

use super::format::{self, Head, Totals};
use super::{BLOCK_MAX, CheckpointError, CheckpointMeta, CheckpointStore, DIR, TEMP, path};

/// Writeback starts each time this many bytes have been written. A single sync of gigabytes at the end would stall the
/// log's syncs.
pub(super) const WRITEBACK_STEP: u64 = 8 << 20;

/// Removes an unfinished checkpoint file on drop, so that it does not take disk space that the log needs.
#[derive(Debug)]
pub(super) struct Temp<D: Disk> {
    pub(super) disk: D,
    pub(super) path: String,
    /// True until the file is renamed to its final name.
    pub(super) exists: bool,
}

impl<D: Disk> Drop for Temp<D> {
    fn drop(&mut self) {
        if self.exists {
            // If this fails, the next startup removes the file.
            self.disk.remove(&self.path).unwrap_or_default();
        }
    }
}

/// A checkpoint being written. Dropping it before it is finished removes the file.
#[derive(Debug)]
pub struct CheckpointWriter<D: Disk> {
    store: CheckpointStore<D>,
    meta: CheckpointMeta,
    temp: Temp<D>,
    file: D::File,
    at: u64,
    written_back: u64,
    seed: u32,
    totals: Totals,
}

impl<D: Disk> CheckpointWriter<D> {
    pub(super) fn begin(
        store: CheckpointStore<D>,
        meta: CheckpointMeta,
    ) -> Result<CheckpointWriter<D>, CheckpointError> {
        let path = format!("{DIR}/writing{TEMP}");
        let io = |source| CheckpointError::Io { path: path.clone(), source };
        let (header, seed) = format::encode_header(store.cluster, &meta);
        if store.disk.exists(&path).map_err(io)? {
            store.disk.remove(&path).map_err(io)?;
        }
        let file = store.disk.open(&path, Open::New).map_err(io)?;
        let temp = Temp { disk: store.disk.clone(), path: path.clone(), exists: true };
        file.write_at(&[IoSlice::new(&header)], 0).map_err(io)?;
        let at = header.len() as u64;
        Ok(CheckpointWriter { store, meta, temp, file, at, written_back: 0, seed, totals: Totals::default() })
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
        self.put(&head, payload)?;
        self.totals.add(payload.len(), super::super::record::u32_at(&head, 4));
        Ok(())
    }

    fn put(&mut self, head: &[u8], payload: &[u8]) -> Result<(), CheckpointError> {
        let io = |source| CheckpointError::Io { path: self.temp.path.clone(), source };
        self.file.write_at(&[IoSlice::new(head), IoSlice::new(payload)], self.at).map_err(io)?;
        self.at += (head.len() + payload.len()) as u64;
        if self.at - self.written_back >= WRITEBACK_STEP {
            self.file.start_writeback(self.written_back, self.at - self.written_back).map_err(io)?;
            self.written_back = self.at;
        }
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
        self.put(&head, &footer)?;
        let CheckpointWriter { store, meta, mut temp, file, .. } = self;
        let path = path(meta.id.index);
        let io = |source| CheckpointError::Io { path: path.clone(), source };
        file.sync_data().map_err(io)?;
        store.disk.rename(&temp.path, &path).map_err(io)?;
        temp.exists = false;
        store.disk.sync_dir(DIR).map_err(io)?;
        match store.verify(meta.id.index) {
            Ok(meta) => Ok(meta),
            Err(error) => {
                store.disk.remove(&path).map_err(io)?;
                Err(error)
            }
        }
    }
}
