//! The consistency check of the state: verifies every cross-reference between tables. It is read-only and only reports
//! findings.
//!
//! It runs on a copy-on-write clone of the state, in steps of a bounded number of entries. The master runs steps
//! between requests for as long as the operator waits, and the live state may change meanwhile. Tests and offline tools
//! use [`State::check`], which runs to completion.
//!
//! Invariant: a state produced only by `apply` has no findings except chunks below their goal. Any other finding is a
//! bug, or corruption that the log's checksums missed.

mod book;
mod cursor;
mod names;
mod inodes;
mod sides;
mod reach;
mod protect;
mod chunks;
mod rest;
mod replicas;
#[cfg(test)]
mod tests;

use dfs_proto::admin::{Finding, FindingKind, Looked};
use dfs_proto::ids::LogIndex;

use super::State;
use book::Book;
use cursor::Cursor;

pub(crate) use replicas::{Inventory, comparison_end};

/// Continues one stage of a check. Returns whether the stage is complete.
type Stage = fn(&State, &mut Book, &mut Cursor) -> bool;

/// Each stage relies on the counts of the earlier ones.
const STAGES: [Stage; 14] = [
    names::step,
    inodes::step,
    sides::lists,
    sides::symlinks,
    sides::xattrs,
    sides::goals,
    sides::orphans,
    sides::truncations,
    reach::step,
    protect::trash,
    protect::history,
    chunks::step,
    chunks::tombstones,
    rest::step,
];

/// A consistency check in progress.
#[derive(Debug)]
pub struct Checker {
    state: State,
    /// The index of the current stage in [`STAGES`].
    stage: usize,
    cursor: Cursor,
    book: Book,
}

impl Checker {
    /// Starts a check of `state`.
    #[must_use]
    pub fn new(state: State) -> Checker {
        Checker { state, stage: 0, cursor: Cursor::default(), book: Book::default() }
    }

    /// Checks up to `budget` more entries. Returns whether the check is complete.
    pub fn step(&mut self, budget: usize) -> bool {
        self.cursor.left = budget.max(1);
        while let Some(stage) = STAGES.get(self.stage).filter(|_| self.cursor.left > 0) {
            if stage(&self.state, &mut self.book, &mut self.cursor) {
                self.stage += 1;
                self.cursor.move_to(0);
            }
        }
        self.stage == STAGES.len()
    }

    /// Takes up to `most` pending findings. Also returns how many findings were dropped because the buffer was full.
    pub fn take(&mut self, most: usize) -> (Vec<Finding>, u64) {
        self.book.take(most)
    }

    /// Returns whether any findings are pending.
    #[must_use]
    pub fn has_findings(&self) -> bool {
        self.book.has_findings()
    }

    /// Returns the last record that the checked state includes.
    #[must_use]
    pub fn index(&self) -> LogIndex {
        self.state.applied
    }

    /// Returns the numbers of objects checked so far.
    #[must_use]
    pub fn looked(&self) -> Looked {
        self.book.looked
    }
}

/// The budget of each step in [`State::check`].
const ALL: usize = 1 << 20;

impl State {
    /// Checks the entire state. Ignores chunks below their goal, because whether that is a fault depends on which
    /// servers are alive.
    ///
    /// # Errors
    /// The findings, if there are any.
    pub fn check(&self) -> Result<(), Vec<Finding>> {
        let mut checker = Checker::new(self.clone());
        while !checker.step(ALL) {}
        let (mut found, _) = checker.take(usize::MAX);
        found.retain(|finding| finding.kind != FindingKind::BelowGoal);
        if found.is_empty() { Ok(()) } else { Err(found) }
    }
}
