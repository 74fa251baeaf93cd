//! Records the inodes that have lost a queued change, so that a successor still fails the next fsync of exactly those.

use std::collections::HashMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use parking_lot::Mutex;

use super::{Entry, Record, Saved};

/// The record of each inode. There is none if the table was full.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeRecords(Arc<Mutex<HashMap<Ino, Option<Record>>>>);

impl ChangeRecords {
    /// See [`dfs_client::Upcalls::change_at_risk`].
    pub(crate) fn update(&self, saved: &Saved, ino: Ino, begins: bool) {
        let mut records = self.0.lock();
        if !begins {
            records.remove(&ino);
        } else if saved.survives_crash() {
            records.entry(ino).or_insert_with(|| saved.add(Entry::Changed { ino }, 0));
        }
    }
}
