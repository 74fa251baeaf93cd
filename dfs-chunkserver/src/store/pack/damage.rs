//! Tracks damaged packs. One unreadable record suggests more, so all replicas in its pack are checked at once.

use std::collections::BTreeSet;

use dfs_disk::Disk;

use super::{Log, Pack, Packs};
use crate::store::layout::pack_path;

impl<F> Log<F> {
    fn request_check(&mut self, number: u32) {
        self.unchecked.insert(number);
        // Repaired replicas must not land in the same file.
        self.active.take_if(|active| *active == number);
    }

    /// Returns whether a pack that was unreadable at the start may hold newer records than this one.
    pub(super) fn precedes_lost(&self, number: u32) -> bool {
        self.lost.last().is_some_and(|lost| number < *lost)
    }
}

impl<D: Disk> Packs<D> {
    /// Records a failed read. Only the first requests a check, because the check's own reads fail too.
    pub(super) fn note_damage(&self, number: u32) {
        let mut log = self.log.lock();
        if log.damaged.insert(number) {
            log.request_check(number);
        }
    }

    /// Requests a check of all replicas in a pack.
    pub(in crate::store) fn request_check(&self, number: u32) {
        self.log.lock().request_check(number);
    }

    /// Records a pack that the start cannot read. It stays on the disk.
    pub(super) fn note_lost(&self, number: u32) {
        let mut log = self.log.lock();
        log.packs.insert(number, Pack { unreadable: true, ..Pack::new(0) });
        log.lost.insert(number);
        log.request_check(number);
    }

    /// Returns whether the pack's file is gone, and then excludes it from appends and compaction.
    pub(in crate::store) fn detect_missing(&self, number: u32) -> bool {
        if !matches!(self.disk.exists(&pack_path(number)), Ok(false)) {
            return false;
        }
        log::error!(file:% = pack_path(number); "the pack is missing; its replicas will be re-replicated");
        let mut log = self.log.lock();
        if let Some(pack) = log.packs.get_mut(&number) {
            pack.unreadable = true;
        }
        log.request_check(number);
        true
    }

    /// Checks that the active pack still exists. Its open descriptor would accept writes that no restart finds.
    pub(in crate::store) fn check_active(&self) {
        let active = self.log.lock().active;
        if let Some(number) = active {
            self.detect_missing(number);
        }
    }

    /// Returns the packs whose replicas are due for a check.
    pub(in crate::store) fn take_unchecked(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.log.lock().unchecked)
    }

    /// Returns the packs that the start could not read.
    pub(in crate::store) fn lost(&self) -> BTreeSet<u32> {
        self.log.lock().lost.clone()
    }

    /// See [`Log::precedes_lost`].
    pub(in crate::store) fn precedes_lost(&self, number: u32) -> bool {
        self.log.lock().precedes_lost(number)
    }
}
