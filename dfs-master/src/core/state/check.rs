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

pub(crate) use replicas::{Inventory, comparison_end};

/// The progress of a check. Each stage relies on the counts of the earlier ones.
#[derive(Debug)]
enum Stage {
    Names(names::At),
    Inodes(u64),
    Lists(sides::ListAt),
    Sides(sides::At),
    Reach(reach::At),
    Trash(u64),
    History(u64),
    Chunks(u64),
    Tombstones(u64),
    Rest,
    Done,
}

/// A consistency check in progress.
#[derive(Debug)]
pub struct Checker {
    state: State,
    stage: Stage,
    book: Book,
}

impl Checker {
    /// Starts a check of `state`.
    #[must_use]
    pub fn new(state: State) -> Checker {
        Checker { state, stage: Stage::Names(names::At::default()), book: Book::default() }
    }

    /// Checks up to `budget` more entries. Returns whether the check is complete.
    pub fn step(&mut self, budget: usize) -> bool {
        let (state, book) = (&self.state, &mut self.book);
        let mut left = budget.max(1);
        while left > 0 {
            let next = match &mut self.stage {
                Stage::Names(at) => names::step(state, book, at, &mut left).then_some(Stage::Inodes(0)),
                Stage::Inodes(at) => {
                    inodes::step(state, book, at, &mut left).then(|| Stage::Lists(Default::default()))
                }
                Stage::Lists(at) => {
                    sides::lists(state, book, at, &mut left).then(|| Stage::Sides(Default::default()))
                }
                Stage::Sides(at) => {
                    sides::step(state, book, at, &mut left).then(|| Stage::Reach(Default::default()))
                }
                Stage::Reach(at) => reach::step(state, book, at, &mut left).then_some(Stage::Trash(0)),
                Stage::Trash(at) => protect::trash(state, book, at, &mut left).then_some(Stage::History(0)),
                Stage::History(at) => {
                    protect::history(state, book, at, &mut left).then_some(Stage::Chunks(0))
                }
                Stage::Chunks(at) => chunks::step(state, book, at, &mut left).then_some(Stage::Tombstones(0)),
                Stage::Tombstones(at) => {
                    chunks::tombstones(state, book, at, &mut left).then_some(Stage::Rest)
                }
                Stage::Rest => {
                    rest::check(state, book);
                    protect::finish(&state.ns, book);
                    Some(Stage::Done)
                }
                Stage::Done => return true,
            };
            if let Some(next) = next {
                self.stage = next;
            }
        }
        matches!(self.stage, Stage::Done)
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
