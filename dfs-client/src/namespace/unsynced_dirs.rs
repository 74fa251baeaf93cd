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

    /// Marks the changes after `durable` as lost.
    pub(super) fn tail_lost(&mut self, durable: LogIndex) {
        let last = std::mem::take(&mut self.last);
        self.lost.extend(last.into_iter().filter(|(_, last)| *last > durable).map(|(dir, _)| dir));
    }

    pub(super) fn save(&self, durable: LogIndex) -> (Vec<(Ino, LogIndex)>, Vec<Ino>) {
        let changed = self.last.iter().map(|(dir, last)| (*dir, *last)).filter(|(_, last)| *last > durable);
        (changed.collect(), self.lost.iter().copied().collect())
    }

    pub(super) fn restore(&mut self, changed: Vec<(Ino, LogIndex)>, lost: Vec<Ino>) {
        self.last.extend(changed);
        self.lost.extend(lost);
    }

    pub(super) fn lose(&mut self, dir: Ino) {
        self.lost.insert(dir);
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
        changes.tail_lost(LogIndex(7));
        assert!(!changes.report(Ino(2)));
        assert!(changes.report(Ino(3)));
        assert!(!changes.report(Ino(3)));
    }
}
