//! The oracle for a directory that one actor changes. It tracks all states that are consistent with the results so far.
//!
//! An operation with a result keeps only the states that explain that result. An operation in doubt (after a timeout or
//! a lost client) may take effect now, later or never, so each state is kept both with and without its effect. If no
//! state is left, that is a violation.
//!
//! A client that queues its changes may lose a suffix of them. That restores the states since its last barrier.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Tick, Violation};

/// A name in the model.
pub type Name = u8;

/// An operation on the directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameOp {
    /// Creates a file, and fails if the name exists.
    Create(Name),
    Unlink(Name),
    /// Replaces an existing target.
    Rename(Name, Name),
    Lookup(Name),
}

/// The result of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NameOutcome {
    /// Success, with the inode that the name refers or referred to, if the result includes it.
    Done(Option<u64>),
    NotFound,
    Exists,
}

/// The inode of each name; 0 while it is unknown.
type Names = BTreeMap<Name, u64>;

/// One possible state of the directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct State {
    names: Names,
    /// One bit for each operation in doubt that has taken effect in this state, so that none does so twice.
    happened: u64,
}

/// The limits on states and on operations in doubt. Beyond either, checking stops.
const STATES_MAX: usize = 1 << 12;
const IN_DOUBT_MAX: usize = 64;
/// The number of recent events that a violation reports.
const RECENT_MAX: usize = 40;

/// One directory.
#[derive(Clone, Debug)]
pub struct Directory {
    states: BTreeSet<State>,
    /// The states before each operation, for a lost tail of the log.
    before: Vec<(Tick, BTreeSet<State>)>,
    /// Operations in doubt. Each may still take effect once, in the states in which it has not yet.
    in_doubt: Vec<NameOp>,
    /// The operation in flight. If its actor dies, it stays in doubt forever.
    pending: Option<NameOp>,
    /// The master lost its log tail while the pending operation was in flight. The reply may already have been sent,
    /// and may depend on a lost record.
    pending_may_be_lost: bool,
    /// The client answers from a directory lease, and may queue changes.
    is_leased: bool,
    /// The operations that returned by this time have left the client's queue.
    applied: Tick,
    /// The states that a lost tail may have restored, and its time. A lease can hide them until the next sync.
    hidden: (BTreeSet<State>, Tick),
    too_many: bool,
    /// The most recent events, which explain a violation.
    recent: VecDeque<String>,
}

impl Default for Directory {
    fn default() -> Directory {
        Directory {
            states: BTreeSet::from([State::default()]),
            before: Vec::new(),
            in_doubt: Vec::new(),
            pending: None,
            pending_may_be_lost: false,
            is_leased: false,
            applied: Tick(0),
            hidden: Default::default(),
            too_many: false,
            recent: VecDeque::new(),
        }
    }
}

fn apply(names: &Names, op: NameOp, ino: Option<u64>) -> (Names, NameOutcome) {
    let mut next = names.clone();
    let outcome = match op {
        NameOp::Create(name) => match next.entry(name) {
            std::collections::btree_map::Entry::Occupied(_) => NameOutcome::Exists,
            std::collections::btree_map::Entry::Vacant(free) => {
                free.insert(ino.unwrap_or(0));
                NameOutcome::Done(ino)
            }
        },
        NameOp::Unlink(name) => next.remove(&name).map_or(NameOutcome::NotFound, |_| NameOutcome::Done(None)),
        NameOp::Rename(from, to) => match next.remove(&from) {
            Some(ino) => {
                next.insert(to, ino);
                NameOutcome::Done(None)
            }
            None => NameOutcome::NotFound,
        },
        NameOp::Lookup(name) => match next.get_mut(&name) {
            // The first lookup after a create whose reply was lost reveals the inode.
            Some(known) => {
                if *known == 0 {
                    *known = ino.unwrap_or(0);
                }
                NameOutcome::Done(Some(*known))
            }
            None => NameOutcome::NotFound,
        },
    };
    (next, outcome)
}

fn fits(op: NameOp, got: NameOutcome, expected: NameOutcome) -> bool {
    match (got, expected) {
        (NameOutcome::Done(Some(got)), NameOutcome::Done(Some(known))) => got == known || known == 0,
        (NameOutcome::Done(_), NameOutcome::Done(_)) => true,
        (NameOutcome::NotFound, NameOutcome::NotFound) => !matches!(op, NameOp::Create(_)),
        (NameOutcome::Exists, NameOutcome::Exists) => matches!(op, NameOp::Create(_)),
        (NameOutcome::Done(_) | NameOutcome::NotFound | NameOutcome::Exists, _) => false,
    }
}

impl Directory {
    /// Creates a directory whose names are all known and durable, with no operation in flight.
    #[must_use]
    pub fn with_names(names: BTreeMap<Name, u64>) -> Directory {
        Directory { states: BTreeSet::from([State { names, happened: 0 }]), ..Directory::default() }
    }

    /// Creates an empty directory whose client uses directory leases.
    #[must_use]
    pub fn leased() -> Directory {
        Directory { is_leased: true, ..Directory::default() }
    }

    fn log_event(&mut self, what: String) {
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(what);
    }

    /// Records the start of an operation.
    pub fn begin(&mut self, op: NameOp) {
        self.pending = Some(op);
        self.pending_may_be_lost = false;
    }

    /// Records and checks the result of an operation.
    pub fn check_outcome(&mut self, at: Tick, op: NameOp, got: NameOutcome) -> Option<Violation> {
        match self.pending.take() {
            Some(pending) if pending != op => self.unknown(pending),
            Some(_) | None => {}
        }
        self.states.extend(self.hidden.0.iter().cloned());
        self.apply_in_doubt();
        self.log_event(format!("{at:?} {op:?} answered {got:?}"));
        if self.too_many {
            return None;
        }
        self.before.push((at, self.states.clone()));
        let ino = match got {
            NameOutcome::Done(ino) => ino,
            NameOutcome::NotFound | NameOutcome::Exists => None,
        };
        let mut next = BTreeSet::new();
        for state in &self.states {
            let (names, expected) = apply(&state.names, op, ino);
            if fits(op, got, expected) {
                next.insert(State { names, happened: state.happened });
            }
        }
        if next.is_empty() {
            let events = self.recent.iter().map(|entry| format!("\n    {entry}")).collect::<String>();
            let what =
                format!("{op:?} answered {got:?}, possible were {:?}; before that:{events}", self.states);
            return Some(Violation::new("names", Some(at), what));
        }
        if self.pending_may_be_lost {
            next.append(&mut self.states);
        }
        self.states = next;
        self.pending_may_be_lost = false;
        None
    }

    /// Like [`Directory::check_outcome`], for a kernel that may still cache names from before a loss, and so may have
    /// returned a stale result without asking the master.
    pub fn check_cached_outcome(&mut self, at: Tick, op: NameOp, got: NameOutcome) -> Option<Violation> {
        match (op, got) {
            (NameOp::Lookup(_), NameOutcome::Done(_)) | (NameOp::Create(_), NameOutcome::Exists) => {
                self.pending = None;
                self.log_event(format!("{at:?} {op:?} answered {got:?}, as it may be believed"));
                None
            }
            // The kernel does nothing if its cache maps both names to one file.
            (NameOp::Rename(..), NameOutcome::Done(_)) => {
                self.unknown(op);
                None
            }
            _ => self.check_outcome(at, op, got),
        }
    }

    /// Records that an operation ended with an unknown result.
    pub fn unknown(&mut self, op: NameOp) {
        self.pending = None;
        self.log_event(format!("{op:?} without an answer"));
        if matches!(op, NameOp::Lookup(_)) {
            return;
        }
        self.too_many |= self.in_doubt.len() >= IN_DOUBT_MAX;
        if !self.too_many {
            self.in_doubt.push(op);
        }
    }

    /// Records that an fsync of the directory succeeded, so all results from before its start at `began` are durable.
    pub fn synced(&mut self, began: Tick) {
        self.log_event(format!("all of before {began:?} synced"));
        self.before.retain(|(at, _)| *at > began);
        if began > self.hidden.1 {
            self.states.append(&mut self.hidden.0);
        }
    }

    /// Records that the operation that returned `at` has waited for the client's queue.
    pub fn queue_drained(&mut self, at: Tick) {
        self.applied = at;
    }

    /// Records that the client has lost its queue. Any state since the last barrier may be the surviving one.
    pub fn queue_lost(&mut self) {
        self.states.extend(self.states_since(self.applied));
        self.log_event(format!("what was queued after {:?} may be lost", self.applied));
    }

    fn states_since(&self, since: Tick) -> BTreeSet<State> {
        self.before.iter().filter(|(at, _)| *at > since).flat_map(|(_, states)| states.clone()).collect()
    }

    /// Records that the master lost its records after `since`. Any state since then may be the surviving one.
    pub fn tail_lost(&mut self, since: Tick) {
        if self.is_leased {
            // A queued change is logged after it has returned.
            let latest = self.before.last().map_or(since, |(at, _)| since.max(*at));
            self.hidden.0.extend(self.states_since(Tick(0)));
            self.hidden.1 = latest;
        }
        self.states.extend(self.states_since(since));
        self.log_event(format!("what the master logged after {since:?} may be lost"));
        self.pending_may_be_lost = self.pending.is_some();
    }

    /// Adds the states that result if operations in doubt take effect now, in any order.
    fn apply_in_doubt(&mut self) {
        let mut fresh: Vec<State> = self.states.iter().cloned().collect();
        while let Some(state) = fresh.pop() {
            for (number, op) in self.in_doubt.iter().enumerate() {
                let bit = 1 << number;
                if state.happened & bit != 0 {
                    continue;
                }
                let names = apply(&state.names, *op, None).0;
                let next = State { names, happened: state.happened | bit };
                if self.states.insert(next.clone()) {
                    fresh.push(next);
                }
            }
            if self.states.len() > STATES_MAX {
                self.too_many = true;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_narrow_the_possible_states() {
        let mut dir = Directory::default();
        let mut at = 0;
        let mut accepts = |dir: &mut Directory, op, got| {
            at += 1;
            dir.check_outcome(Tick(at), op, got).is_none()
        };
        assert!(accepts(&mut dir, NameOp::Create(1), NameOutcome::Done(Some(5))));
        assert!(accepts(&mut dir, NameOp::Lookup(1), NameOutcome::Done(Some(5))));
        dir.unknown(NameOp::Rename(1, 2));
        let mut not_yet = dir.clone();
        assert!(accepts(&mut dir, NameOp::Lookup(1), NameOutcome::NotFound));
        assert!(accepts(&mut dir, NameOp::Lookup(2), NameOutcome::Done(Some(5))));
        assert!(!accepts(&mut dir, NameOp::Lookup(2), NameOutcome::Done(Some(6))));
        // The rename may still take effect, but a result that it cannot explain is a violation.
        assert!(accepts(&mut not_yet, NameOp::Lookup(1), NameOutcome::Done(Some(5))));
        assert!(!accepts(&mut not_yet.clone(), NameOp::Unlink(1), NameOutcome::Exists));
        assert!(!accepts(&mut not_yet.clone(), NameOp::Lookup(3), NameOutcome::Done(Some(5))));
        assert!(accepts(&mut not_yet, NameOp::Create(1), NameOutcome::Done(Some(7))));
        assert!(accepts(&mut not_yet, NameOp::Lookup(2), NameOutcome::Done(Some(5))));
    }

    #[test]
    fn operation_in_doubt_takes_effect_at_most_once() {
        let mut dir = Directory::default();
        assert!(dir.check_outcome(Tick(1), NameOp::Create(1), NameOutcome::Done(Some(5))).is_none());
        dir.unknown(NameOp::Unlink(1));
        assert!(
            dir.check_outcome(Tick(2), NameOp::Create(1), NameOutcome::Done(Some(6))).is_none(),
            "it happened"
        );
        assert!(dir.check_outcome(Tick(3), NameOp::Lookup(1), NameOutcome::NotFound).is_some(), "again");
    }

    #[test]
    fn operations_in_doubt_take_effect_in_any_order() {
        let mut dir = Directory::default();
        dir.unknown(NameOp::Rename(1, 2));
        dir.unknown(NameOp::Create(1));
        assert!(dir.check_outcome(Tick(1), NameOp::Lookup(2), NameOutcome::Done(Some(5))).is_none());
    }

    #[test]
    fn lost_tail_restores_older_states() {
        let mut dir = Directory::default();
        assert!(dir.check_outcome(Tick(1), NameOp::Create(1), NameOutcome::Done(Some(5))).is_none());
        assert!(dir.check_outcome(Tick(5), NameOp::Unlink(1), NameOutcome::Done(None)).is_none());
        dir.tail_lost(Tick(3));
        assert!(dir.check_outcome(Tick(9), NameOp::Lookup(1), NameOutcome::Done(Some(5))).is_none());
    }

    #[test]
    fn lost_queue_undoes_a_suffix_after_the_last_barrier() {
        let mut dir = Directory::leased();
        for name in 1..=3 {
            let done = NameOutcome::Done(Some(name.into()));
            assert!(dir.check_outcome(Tick(name.into()), NameOp::Create(name), done).is_none());
        }
        dir.queue_drained(Tick(1));
        let misses = |dir: &mut Directory, name| {
            dir.check_outcome(Tick(9), NameOp::Lookup(name), NameOutcome::NotFound).is_none()
        };
        assert!(!misses(&mut dir.clone(), 3));
        dir.queue_lost();
        assert!(!misses(&mut dir.clone(), 1));
        assert!(misses(&mut dir, 2));
        assert!(dir.check_outcome(Tick(10), NameOp::Lookup(3), NameOutcome::Done(Some(3))).is_some());
    }

    #[test]
    fn cached_results_are_not_checked_after_a_lost_tail() {
        let mut dir = Directory::default();
        assert!(dir.check_outcome(Tick(1), NameOp::Create(1), NameOutcome::Done(Some(5))).is_none());
        assert!(dir.check_outcome(Tick(2), NameOp::Rename(1, 2), NameOutcome::Done(None)).is_none());
        dir.tail_lost(Tick(1));
        // This result comes from the master: the rename is lost.
        assert!(dir.check_outcome(Tick(5), NameOp::Create(1), NameOutcome::Exists).is_none());
        assert!(dir.clone().check_outcome(Tick(6), NameOp::Lookup(2), NameOutcome::Done(Some(5))).is_some());
        assert!(dir.check_cached_outcome(Tick(6), NameOp::Lookup(2), NameOutcome::Done(Some(5))).is_none());
        assert!(dir.check_cached_outcome(Tick(7), NameOp::Rename(1, 2), NameOutcome::Done(None)).is_none());
        assert!(dir.clone().check_outcome(Tick(8), NameOp::Lookup(1), NameOutcome::Done(Some(5))).is_none());
        assert!(dir.clone().check_outcome(Tick(8), NameOp::Lookup(2), NameOutcome::Done(Some(5))).is_none());
        assert!(dir.check_cached_outcome(Tick(8), NameOp::Lookup(3), NameOutcome::NotFound).is_none());
        assert!(dir.check_cached_outcome(Tick(9), NameOp::Unlink(3), NameOutcome::Done(None)).is_some());
    }

    #[test]
    fn reply_in_flight_may_depend_on_a_lost_record() {
        let mut dir = Directory::default();
        assert!(dir.check_outcome(Tick(1), NameOp::Create(1), NameOutcome::Done(Some(5))).is_none());
        dir.begin(NameOp::Unlink(1));
        dir.tail_lost(Tick(2));
        assert!(dir.check_outcome(Tick(4), NameOp::Unlink(1), NameOutcome::Done(None)).is_none());
        assert!(dir.clone().check_outcome(Tick(5), NameOp::Lookup(1), NameOutcome::NotFound).is_none());
        assert!(dir.check_outcome(Tick(5), NameOp::Lookup(1), NameOutcome::Done(Some(5))).is_none());
    }
}
