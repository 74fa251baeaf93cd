//! The inode table: pages of 64 packed records under a copy-on-write tree.
//!
//! It stores and looks up complete inodes. The operations are responsible for consistency between their fields.

use dfs_proto::ids::Ino;

use super::inode::Inode;
use crate::core::state::table::packed::Packed;
use crate::core::state::table::tree::{Page, Tree};
use crate::core::state::table::{ids_of, rank};

#[derive(Clone, Debug, Default)]
pub(crate) struct InodeTable {
    tree: Tree<RecordPage>,
    len: u64,
}

/// Bit `n` of `used` says whether slot `n` has a record.
#[derive(Clone, Debug, Default)]
struct RecordPage {
    used: u64,
    records: Packed,
}

impl Page for RecordPage {
    fn is_empty(&self) -> bool {
        self.used == 0
    }
}

/// An upper bound on a record's length, so that encoding allocates once.
const RECORD_MAX: usize = 128;

impl InodeTable {
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    fn record(&self, ino: Ino) -> Option<&[u8]> {
        let (page, slot) = self.tree.page(ino.0)?;
        (page.used >> slot & 1 == 1).then(|| page.records.get(rank(page.used, slot)))
    }

    pub(crate) fn contains(&self, ino: Ino) -> bool {
        self.record(ino).is_some()
    }

    pub(crate) fn get(&self, ino: Ino) -> Option<Inode> {
        // Only records that `encode` made or `load` checked are in the table.
        self.record(ino).and_then(Inode::decode)
    }

    /// Inserts or replaces an inode.
    pub(crate) fn set(&mut self, ino: Ino, inode: &Inode) {
        let mut record = Vec::with_capacity(RECORD_MAX);
        inode.encode(&mut record);
        self.set_record(ino, &record);
    }

    fn set_record(&mut self, ino: Ino, record: &[u8]) {
        let (page, slot) = self.tree.page_or_new(ino.0);
        let at = rank(page.used, slot);
        if page.used >> slot & 1 == 1 {
            page.records.replace(at, record);
        } else {
            page.records.insert(at, record);
            page.used |= 1 << slot;
            self.len += 1;
        }
    }

    /// Inserts a record from a checkpoint. Returns `None` if it is invalid.
    pub(crate) fn load(&mut self, ino: Ino, record: &[u8]) -> Option<Inode> {
        let inode = Inode::decode(record)?;
        self.set_record(ino, record);
        Some(inode)
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        if !self.contains(ino) {
            return;
        }
        let Some((page, slot)) = self.tree.page_mut(ino.0) else { return };
        page.records.remove(rank(page.used, slot));
        page.used &= !(1 << slot);
        if page.used == 0 {
            self.tree.drop_page(ino.0);
        }
        self.len -= 1;
    }

    /// Returns all records in inode order.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Ino, &[u8])> {
        self.records_from(0)
    }

    /// Returns the records from `ino` on, in inode order.
    pub(crate) fn records_from(&self, ino: u64) -> impl Iterator<Item = (Ino, &[u8])> {
        self.tree.pages_from(ino).flat_map(move |(base, page)| {
            ids_of(base, page.used).map(Ino).zip(page.records.iter()).skip_while(move |(at, _)| at.0 < ino)
        })
    }
}
