//! The explicit goals of files and directories. Only inodes with one use memory: 4 bytes each, plus a page for each
//! group of 64 adjacent inodes that contains one.
//!
//! Invariant: no entry is empty, and `counts` counts the entries for each goal.

use dfs_proto::admin::{GOAL_MAX, Goal};
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;

use crate::core::state::table::CowTable;

#[derive(Clone, Debug, Default)]
pub(crate) struct Goals {
    table: CowTable<Goal>,
    /// The number of entries with each goal. Index 0 counts entries that set no goal.
    counts: [u64; GOAL_MAX as usize + 1],
}

/// Returns whether an inode of this kind can have a goal. Files apply it to their chunks, and directories pass it to
/// new files.
pub(crate) fn has_goal(kind: FileKind) -> bool {
    matches!(kind, FileKind::File | FileKind::Dir)
}

impl Goals {
    /// Returns the inode's explicit goal, which is empty if it has no entry.
    pub(crate) fn get(&self, ino: Ino) -> Goal {
        self.table.get(ino.0).copied().unwrap_or_default()
    }

    pub(crate) fn len(&self) -> u64 {
        self.table.len()
    }

    /// Sets or clears an inode's goal. `goal` must be valid, and the inode must exist.
    pub(crate) fn set(&mut self, ino: Ino, goal: Goal) {
        let new = (!goal.is_empty()).then_some(goal);
        if let Some(new) = new {
            self.count(new, 1);
        }
        if let Some(old) = self.table.set(ino.0, new) {
            self.count(old, -1);
        }
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        self.set(ino, Goal::default());
    }

    /// Returns the highest explicit goal.
    pub(crate) fn highest(&self) -> Option<u8> {
        (1..=GOAL_MAX).rev().find(|goal| self.counts[usize::from(*goal)] > 0)
    }

    pub(crate) fn counts(&self) -> [u64; GOAL_MAX as usize + 1] {
        self.counts
    }

    /// Returns the entries from `ino` on, in inode order.
    pub(crate) fn iter_from(&self, ino: u64) -> impl Iterator<Item = (u64, &Goal)> {
        self.table.iter_from(ino)
    }

    fn count(&mut self, goal: Goal, by: i64) {
        let of = usize::from(goal.goal.unwrap_or(0));
        if let Some(count) = self.counts.get_mut(of) {
            *count = count.saturating_add_signed(by);
        }
    }

    /// Stores an entry without counting it, to inject an inconsistency.
    #[cfg(test)]
    pub(crate) fn inject(&mut self, ino: Ino, goal: Goal) {
        self.table.insert(ino.0, goal);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::units::{ChunkSize, Timespec};

    use super::*;
    use crate::core::state::namespace::{Namespace, NamespaceReader, RootSpec};

    #[test]
    fn highest_goal_follows_sets_and_removals() {
        let mut goals = Goals::default();
        let goal = |goal| Goal { goal, max: Some(9) };
        assert_eq!(goals.highest(), None);
        goals.set(Ino(7), goal(Some(3)));
        goals.set(Ino(8), goal(None));
        goals.set(Ino(7), goal(Some(2)));
        goals.set(Ino(9), goal(Some(4)));
        assert_eq!((goals.highest(), goals.len()), (Some(4), 3));
        goals.remove(Ino(9));
        goals.set(Ino(8), Goal::default());
        assert_eq!((goals.highest(), goals.len()), (Some(2), 1));
        assert_eq!(goals.get(Ino(8)), Goal::default());
    }

    #[test]
    fn goals_section_is_written_only_if_goals_exist() {
        let root = RootSpec { uid: 0, gid: 0, mode: 0o755, now: Timespec::default() };
        let mut ns = Namespace::new(ChunkSize::DEFAULT, root);
        let blocks = |ns: &Namespace| {
            let mut blocks: Vec<Vec<u8>> = Vec::new();
            ns.write_sections(&mut |block| blocks.push(block.to_vec()));
            blocks
        };
        assert!(blocks(&ns).iter().all(|block| block[0] != 9), "an older build reads it");
        ns.goals.set(Ino::ROOT, Goal { goal: Some(3), max: Some(5) });
        let written = blocks(&ns);
        let [.., goals, end] = &written[..] else { panic!("{written:?}") };
        assert_eq!((&goals[..], end[0]), (&[9, 1, 3, 5][..], 8));
        let load = |goals: &[u8]| {
            let mut reader = NamespaceReader::default();
            for block in &written[..written.len() - 2] {
                reader.block(block).unwrap();
            }
            reader.block(goals).and_then(|()| reader.block(end))?;
            reader.finish()
        };
        let back = load(goals).unwrap();
        assert_eq!(back.goals.get(Ino::ROOT), ns.goals.get(Ino::ROOT));
        assert_eq!((back.goals.highest(), blocks(&back)), (Some(3), blocks(&ns)));
        for bad in [[9, 1, 0, 0], [9, 1, 3, 2], [9, 1, 17, 0], [9, 2, 3, 5]] {
            assert!(load(&bad).is_err(), "{bad:?}");
        }
        assert!(load(&[9, 1, 3]).is_err());
    }
}
