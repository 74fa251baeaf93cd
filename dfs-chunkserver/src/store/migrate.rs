//! All that the store knows about disks of earlier releases. Other modules see only the newest format.
//!
//! | Format | Adds |
//! |---|---|
//! | 1 | One file per replica |
//! | 2 | Packs and the index. A packed record has a CRC32C of its data. |
//! | 3 | Fragments |
//! | 4 | A hash of the data in place of that CRC32C |
//!
//! Files and records are never converted, so the migration only raises the label. It does so on first need, because a
//! full disk must still open.

use std::io;

use dfs_disk::Disk;
use dfs_proto::checksum::{Digest, crc32c};
use parking_lot::Mutex;

use super::error::OpenError;
use super::layout::PACKS;
use super::record::{self, Label};
use super::table::Table;

/// The newest format. It is incremented when a release uses a layout that an older one would misread.
const NEWEST: u32 = 4;
/// The first format with packs and an index.
const WITH_PACKS: u32 = 2;
/// New disks start with this format too: `init` takes a directory of packs as a sign of a lost label.
pub(super) const FIRST: u32 = 1;

/// Refuses a format that this release does not know.
pub(super) fn check_known(format: u32) -> Result<(), OpenError> {
    if (FIRST..=NEWEST).contains(&format) {
        Ok(())
    } else {
        Err(OpenError::Format { found: format, known: NEWEST })
    }
}

/// Returns whether the disk's label allows packs and an index.
pub(super) fn allows_packs<D: Disk>(disk: &D) -> Result<bool, OpenError> {
    Ok(record::read_label_and_format(disk)?.1 >= WITH_PACKS)
}

/// Returns whether a packed record's `stored` hash is the CRC32C of formats 2 and 3.
pub(super) fn is_crc_of(stored: u32, bytes: &[u8]) -> bool {
    crc32c(bytes).0 == stored
}

/// Returns whether a file was written after it got its header's digest. Earlier releases did not erase the digest first.
pub(super) fn digest_is_outdated(digest: Digest, table: &Table) -> bool {
    table.digest() != digest && !table.has_lost_entries()
}

/// The format in a disk's label. Its lock comes after those of the packs.
pub(super) struct Format<D> {
    disk: D,
    label: Label,
    number: Mutex<u32>,
}

impl<D: Disk> Format<D> {
    pub(super) fn load(disk: &D) -> Result<Format<D>, OpenError> {
        let (label, number) = record::read_label_and_format(disk)?;
        Ok(Format { disk: disk.clone(), label, number: Mutex::new(number) })
    }

    /// Returns whether the disk has a directory of packs, or must have one.
    pub(super) fn expects_packs(&self) -> io::Result<bool> {
        Ok(*self.number.lock() >= WITH_PACKS || self.disk.exists(PACKS)?)
    }

    /// Raises the label to the newest format.
    pub(super) fn raise(&self) -> io::Result<()> {
        let mut number = self.number.lock();
        if *number < NEWEST {
            self.disk.create_dir_all(PACKS)?;
            self.disk.sync_dir("")?;
            record::write_label(&self.disk, &self.label, NEWEST)?;
            *number = NEWEST;
        }
        Ok(())
    }

    /// Raises the label before a pack or an index is written. A disk that has packs can continue without that, because a
    /// full one needs them to free space.
    pub(super) fn allow_packs(&self) -> io::Result<()> {
        let has_packs = *self.number.lock() >= WITH_PACKS;
        self.raise().or_else(|error| if has_packs { Ok(()) } else { Err(error) })
    }

    /// Returns the CRC32C that a new packed record must have in place of its hash, if the label could not be raised. The
    /// releases that such a label admits would take a record with a hash for torn.
    pub(super) fn required_crc(&self, bytes: &[u8]) -> Option<u32> {
        let is_old = *self.number.lock() < NEWEST;
        is_old.then(|| crc32c(bytes).0)
    }
}
