//! Keeps packs usable on a full disk. Unlike an own file, a packed replica needs space for every change of its header.
//!
//! The reserve is an empty file with one pack's space allocated. On a full disk it is renamed to become the next pack, so
//! its blocks are never free for another writer to take. Client data is accepted only while the reserve exists.

use std::io;

use dfs_disk::{Disk, DiskFile, Open};

use super::{Log, Packs, SIZE_MIN};
use crate::store::layout::{PACK_RESERVE, PACKS, pack_path};

/// Whether an append may use the reserve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) enum Reserve {
    Keep,
    Use,
}

pub(in crate::store) fn is_full<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
}

impl<D: Disk> Packs<D> {
    /// Runs `write`, which appends to the active pack. With [`Reserve::Use`], a full disk repeats it in the reserve.
    pub(super) fn with_reserve<T>(
        &self,
        log: &mut Log<D::File>,
        reserve: Reserve,
        mut write: impl FnMut(&mut Log<D::File>) -> io::Result<T>,
    ) -> io::Result<T> {
        if reserve == Reserve::Keep && !log.reserved {
            let allocated = self.allocate_reserve(log, self.size);
            // The write itself meets any other error that matters.
            if is_full(&allocated) {
                allocated?;
            }
        }
        let written = write(log);
        if reserve == Reserve::Use && is_full(&written) && self.activate_reserve(log)? {
            return write(log);
        }
        written
    }

    /// Restores the reserve, or as much of it as fits into `free` bytes.
    pub(in crate::store) fn keep_reserve(&self, free: u64) {
        let mut log = self.log.lock();
        let bytes = u32::try_from(free).unwrap_or(u32::MAX).min(self.size);
        if !log.reserved
            && !log.packs.is_empty()
            && bytes >= SIZE_MIN
            && let Err(error) = self.allocate_reserve(&mut log, bytes)
        {
            log::debug!("cannot allocate {PACK_RESERVE}: {error}");
        }
    }

    fn allocate_reserve(&self, log: &mut Log<D::File>, bytes: u32) -> io::Result<()> {
        self.format.allow_packs()?;
        let file = self.disk.open(PACK_RESERVE, Open::OrNew)?;
        if file.len()? > 0 {
            file.set_len(0).and_then(|()| file.sync_data())?;
        }
        match file.allocate(0, bytes.into()) {
            Err(error) if error.kind() != io::ErrorKind::Unsupported => return Err(error),
            Ok(()) | Err(_) => log.reserved = bytes == self.size,
        }
        Ok(())
    }

    /// Makes the reserve the active pack. Returns whether there was one.
    fn activate_reserve(&self, log: &mut Log<D::File>) -> io::Result<bool> {
        let number = log.next_number()?;
        let empty = self.disk.open(PACK_RESERVE, Open::Existing).and_then(|file| file.len());
        if !matches!(empty, Ok(0)) || self.disk.rename(PACK_RESERVE, &pack_path(number)).is_err() {
            return Ok(false);
        }
        log.reserved = false;
        log::warn!("the disk is full; deletions and header changes of small chunks now use {PACK_RESERVE}");
        // A power cut must not leave records in a file that is still named as the reserve.
        self.disk.sync_dir(PACKS).inspect_err(|_| log.failed = true)?;
        log.activate(number, self.disk.open(&pack_path(number), Open::Existing)?);
        Ok(true)
    }
}
