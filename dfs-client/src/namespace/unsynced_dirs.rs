//! Tracks the directories that this client changed by records that may not be on the master's disk yet. If the master
//! loses those records, the directory's next fsync reports an error once, as a file's does.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, LogIndex};

/// The number of directories at which the durable ones are pruned.
const PRUNE_AT: usize = 1024;

/// The directories with changes that may not be durable, or were lost.
#[derive(Debug, Default)]
pub(super) struct DirChanges {
    /// The log index of each directory's last change.
    last: BTreeMap<Ino, LogIndex>,
    /// After a crash, this also has the files whose queued changes may be lost.
    lost: BTreeSet<Ino>,
}

impl DirChanges {
    /// Records a change of the directory. Durable changes need not be kept.
    pub(super) fn note(&mut self, dir: Ino, index: LogIndex, durable: LogIndex) {
        if self.last.len() >= PRUNE_AT {
            self.last.retain(|_, last| *last > durable);
        }
        let last = self.last.entry(dir).or_default();
        *last = index.max(*last);
    }

    /// Drops all changes, and returns the directories with one after `durable`.
    pub(super) fn take_changed_after(&mut self, durable: LogIndex) -> Vec<Ino> {
        let last = std::mem::take(&mut self.last);
        last.into_iter().filter(|(_, last)| *last > durable).map(|(dir, _)| dir).collect()
    }

    pub(super) fn save(&self, durable: LogIndex) -> (Vec<(Ino, LogIndex)>, Vec<Ino>) {
        let changed = self.last.iter().map(|(dir, last)| (*dir, *last)).filter(|(_, last)| *last > durable);
        (changed.collect(), self.lost.iter().copied().collect())
    }

    pub(super) fn restore(&mut self, changed: Vec<(Ino, LogIndex)>) {
        self.last.extend(changed);
    }

    /// Records a loss. Returns false if an earlier one is still unreported.
    pub(super) fn lose(&mut self, dir: Ino) -> bool {
        self.lost.insert(dir)
    }

    /// Returns whether a change of the directory was lost, once per loss.
    pub(super) fn report(&mut self, dir: Ino) -> bool {
        self.lost.remove(&dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_change_is_reported_once() {
        let mut changes = DirChanges::default();
        changes.note(Ino(2), LogIndex(5), LogIndex(4));
        changes.note(Ino(3), LogIndex(9), LogIndex(4));
        assert_eq!(changes.take_changed_after(LogIndex(7)), [Ino(3)]);
        assert!(changes.lose(Ino(3)) && !changes.lose(Ino(3)));
        assert!(!changes.report(Ino(2)));
        assert!(changes.report(Ino(3)));
        assert!(!changes.report(Ino(3)));
    }
}
