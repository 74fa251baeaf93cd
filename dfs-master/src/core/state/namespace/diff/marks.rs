//! Finds the directories that lead to a changed inode, from the saved versions.
//!
//! The namespace may change between two steps. The result is then still a superset, because both snapshots keep their versions.

use std::collections::BTreeSet;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;

use super::{Budget, INODE_COST};
use crate::core::state::namespace::{Namespace, Snapshot};

/// The most marks, which take about 5 MiB. With more changes than that, a walk of the whole tree costs little extra.
const MARKS_MAX: usize = 1 << 18;

/// The directories that a diff has to enter.
#[derive(Debug, Default)]
pub struct DiffMarks {
    /// In the old and in the new snapshot, where a directory can have different ancestors.
    dirs: [BTreeSet<Ino>; 2],
    stage: Stage,
    /// The next inode of the stage.
    next: u64,
    has_hard_links: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    /// Marks the ancestors of each changed inode. Those of a hard-linked one are found through its live names.
    #[default]
    Inodes,
    /// Marks the directories that have lost names, which may have been hard links. It is a second pass, because a name can go
    /// during the first.
    LostNames,
    Complete,
    Everything,
}

impl DiffMarks {
    /// Returns marks that exclude no directory.
    #[must_use]
    pub fn everything() -> DiffMarks {
        DiffMarks { stage: Stage::Everything, ..DiffMarks::default() }
    }

    pub(super) fn contains(&self, in_new: bool, dir: Ino) -> bool {
        self.stage == Stage::Everything || self.dirs[usize::from(in_new)].contains(&dir)
    }

    /// Continues the search. Returns whether it is complete.
    pub(super) fn advance(&mut self, ns: &Namespace, pair: [&Snapshot; 2], budget: &mut Budget) -> bool {
        while matches!(self.stage, Stage::Inodes | Stage::LostNames) {
            for (ino, past) in ns.history.pasts.iter_from(self.next) {
                budget.spend(2 + past.versions.len() as u64);
                if self.stage == Stage::LostNames {
                    if !past.entries.is_empty() {
                        self.mark_lost_names(ns, pair, Ino(ino), budget);
                    }
                } else if ns.has_changed(pair, Ino(ino)) {
                    self.mark_changed(ns, pair, Ino(ino), budget);
                }
                self.next = ino + 1;
                if self.is_full() {
                    *self = DiffMarks::everything();
                    return true;
                }
                if budget.is_spent() {
                    return false;
                }
            }
            let has_next = self.stage == Stage::Inodes && self.has_hard_links;
            (self.stage, self.next) = (if has_next { Stage::LostNames } else { Stage::Complete }, 0);
        }
        true
    }

    fn is_full(&self) -> bool {
        self.dirs.iter().map(BTreeSet::len).sum::<usize>() > MARKS_MAX
    }

    fn mark_changed(&mut self, ns: &Namespace, pair: [&Snapshot; 2], ino: Ino, budget: &mut Budget) {
        for (side, snapshot) in pair.into_iter().enumerate() {
            budget.spend(INODE_COST);
            let Some(inode) = ns.inode_in(snapshot, ino) else { continue };
            let is_dir = inode.kind == FileKind::Dir;
            self.mark_upwards(ns, (side, snapshot), if is_dir { ino } else { inode.parent }, budget);
            if !is_dir && inode.nlink > 1 {
                self.has_hard_links = true;
                for dir in ns.inodes.get(ino).iter().flat_map(|live| ns.parents(ino, live)) {
                    budget.spend(1);
                    self.mark_upwards(ns, (side, snapshot), dir, budget);
                }
            }
        }
    }

    fn mark_lost_names(&mut self, ns: &Namespace, pair: [&Snapshot; 2], dir: Ino, budget: &mut Budget) {
        for (side, snapshot) in pair.into_iter().enumerate() {
            if ns.stored_as(snapshot, dir).is_in_snapshot() {
                self.mark_upwards(ns, (side, snapshot), dir, budget);
            }
        }
    }

    fn mark_upwards(
        &mut self,
        ns: &Namespace,
        (side, snapshot): (usize, &Snapshot),
        mut dir: Ino,
        budget: &mut Budget,
    ) {
        while !self.is_full() && self.dirs[side].insert(dir) && dir != snapshot.root {
            budget.spend(INODE_COST + ns.versions(dir).len() as u64);
            let Some(inode) = ns.inode_in(snapshot, dir) else { return };
            dir = inode.parent;
        }
    }
}
