//! Runs passes over the history on demand. All waiting users share one pass, which advances by one slice per tick, so no
//! number of requests makes it take more of the master's time.

use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::state::State;
use crate::core::state::namespace::Cursor;

/// A user has this long to fetch the result of a pass.
const VALID_MS: u64 = 5_000;

/// The totals that a pass computes.
pub(super) trait Totals: Default {
    /// Adds the history from a position on, and the steps to `spent`. Returns where to continue.
    fn count(&mut self, state: &State, from: Cursor, spent: &mut u64) -> Option<Cursor>;
}

#[derive(Debug, Default)]
pub(super) struct Passes<T> {
    running: Option<(Cursor, T)>,
    /// The steps since the last tick.
    spent: u64,
    /// The number of passes that have ended, and the time and result of the last one.
    passes: u64,
    ended: Micros,
    totals: T,
    /// The pass that each user waits for.
    awaited: BTreeMap<u32, u64>,
}

impl<T: Totals> Passes<T> {
    /// Returns the result of the last pass, which is empty before the first.
    pub(super) fn totals(&self) -> &T {
        &self.totals
    }

    /// Returns when the last pass ended.
    pub(super) fn ended(&self) -> Option<Micros> {
        (self.passes > 0).then_some(self.ended)
    }

    /// Continues the pass while a user waits for it.
    pub(super) fn tick(&mut self, state: &State, now: Micros) {
        self.spent = 0;
        if self.awaited.values().any(|pass| *pass > self.passes) {
            self.advance(state, now);
        } else if now.ms_since(self.ended) > VALID_MS {
            self.awaited.clear();
        }
    }

    fn advance(&mut self, state: &State, now: Micros) {
        let (from, mut totals) = self.running.take().unwrap_or_default();
        match totals.count(state, from, &mut self.spent) {
            Some(next) => self.running = Some((next, totals)),
            None => (self.passes, self.ended, self.totals) = (self.passes + 1, now, totals),
        }
    }

    /// Fails with `Recovering` until a pass has ended that began after the user's first attempt.
    pub(super) fn await_new(&mut self, uid: u32, state: &State, now: Micros) -> Result<(), Status> {
        let is_idle = self.running.is_none();
        let pass = *self.awaited.entry(uid).or_insert(self.passes + if is_idle { 1 } else { 2 });
        if is_idle && pass > self.passes {
            self.advance(state, now);
        }
        if pass > self.passes {
            return Err(Status::Recovering);
        }
        self.awaited.remove(&uid);
        Ok(())
    }
}
