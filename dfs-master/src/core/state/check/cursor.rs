//! The position of a check within its current stage, and the budget of its current step.

#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The number of entries that this step may still check.
    pub(super) left: usize,
    /// The next key of the stage's table.
    pub(super) key: u64,
    /// The next cookie or chunk index, if the value at `key` is a directory or a chunk list.
    pub(super) within: u64,
    /// The number of that value's entries that were checked.
    pub(super) visited: u64,
}

impl Cursor {
    pub(super) fn move_to(&mut self, key: u64) {
        *self = Cursor { left: self.left, key, within: 0, visited: 0 };
    }

    /// Visits a table's entries until the budget is spent. Returns whether all were visited.
    pub(super) fn walk<T>(
        &mut self,
        entries: impl Iterator<Item = (u64, T)>,
        mut visit: impl FnMut(u64, T),
    ) -> bool {
        for (key, entry) in entries {
            if self.left == 0 {
                return false;
            }
            self.left -= 1;
            visit(key, entry);
            let Some(next) = key.checked_add(1) else { return true };
            self.key = next;
        }
        true
    }

    /// Like [`Cursor::walk`], for the entries of the directory or chunk list at `key`.
    pub(super) fn walk_within<T>(
        &mut self,
        entries: impl Iterator<Item = (u64, T)>,
        mut visit: impl FnMut(u64, T),
    ) -> bool {
        for (position, entry) in entries {
            if self.left == 0 {
                return false;
            }
            (self.left, self.within, self.visited) =
                (self.left - 1, position.saturating_add(1), self.visited + 1);
            visit(position, entry);
        }
        // An empty directory or list costs a step too.
        self.left = self.left.saturating_sub(1);
        true
    }
}
