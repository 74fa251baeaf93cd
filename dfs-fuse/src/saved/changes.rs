//! Records the inodes whose queued changes a crash would lose, so that a successor fails the next fsync of exactly those.

use std::collections::HashMap;
use std::collections::hash_map::Entry as Slot;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use parking_lot::Mutex;

use super::{Entry, Record, Saved};

/// The number of reasons for each inode, and its record. There is none if the table was full.
type Reasons = HashMap<Ino, (usize, Option<Record>)>;

#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeRecords(Arc<Mutex<Reasons>>);

impl ChangeRecords {
    /// See [`dfs_client::Upcalls::change_at_risk`].
    pub(crate) fn update(&self, saved: &Saved, ino: Ino, begins: bool) {
        if !saved.survives_crash() {
            return;
        }
        match (self.0.lock().entry(ino), begins) {
            (Slot::Vacant(slot), true) => _ = slot.insert((1, saved.add(Entry::Changed { ino }, 0))),
            (Slot::Occupied(mut slot), true) => slot.get_mut().0 += 1,
            (Slot::Occupied(slot), false) if slot.get().0 == 1 => _ = slot.remove(),
            (Slot::Occupied(mut slot), false) => slot.get_mut().0 -= 1,
            (Slot::Vacant(_), false) => {}
        }
    }
}
