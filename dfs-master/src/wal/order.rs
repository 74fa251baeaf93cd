//! The rules for valid record sequences. The writer asserts them before it writes, and recovery reports violations of
//! the same rules as errors.
//!
//! Invariants:
//! - Entry indices have no gaps or repeats, except where a later term's leader replaces an uncommitted tail.
//! - The term never decreases.
//! - A node votes once per term.

use dfs_proto::ids::{LogIndex, Term};

use super::entry::{EntryId, EntryKind, HardState, LogEntry, RecordNum};
use super::record::{Marker, Record};

/// A record that is invalid at its position in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OrderViolation {
    #[error("found entry {found}, expected at most {expected}")]
    Gap { found: LogIndex, expected: LogIndex },
    #[error("duplicate entry {0} in one term")]
    Repeated(LogIndex),
    #[error("entry {found} overwrites a committed entry (commit index {commit})")]
    Committed { found: LogIndex, commit: LogIndex },
    #[error("entry {index} has term {found}, expected {from} to {to}")]
    Term { index: LogIndex, found: Term, from: Term, to: Term },
    #[error("the Raft hard state regresses or votes twice in term {term}")]
    HardState { term: Term },
    #[error("election entry {0} is not empty")]
    Election(LogIndex),
    #[error("the checkpoint installed at {found} is older than entry {last}")]
    Installed { found: LogIndex, last: LogIndex },
    #[error("the checkpoint installed at {0} is beyond any possible log")]
    Implausible(LogIndex),
}

/// The state of the log after the records seen so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct LogState {
    /// The last record.
    pub(super) record: RecordNum,
    /// The last entry that has not been replaced.
    pub(super) last: EntryId,
    pub(super) hard: HardState,
    /// All entries after this index are present.
    pub(super) floor: LogIndex,
    /// The last installed checkpoint. Unlike the entries before a segment, it is known to be committed.
    installed: LogIndex,
    /// The node's term when it appended its last entry.
    appended_in: Term,
}

impl LogState {
    /// Returns the state at the start of a segment. The hard state is left empty because the segment's first record
    /// repeats it.
    pub(super) fn at_start(record_before: RecordNum, before: EntryId) -> LogState {
        LogState { record: record_before, last: before, floor: before.index, ..LogState::default() }
    }

    /// Validates and applies the next record. Returns `Some(index)` if it invalidates all earlier entries from `index`
    /// on.
    pub(super) fn follow(&mut self, record: &Record) -> Result<Option<LogIndex>, OrderViolation> {
        let void = match record {
            Record::Entry(entry) => self.entry(entry)?,
            Record::HardState(state) => self.hard_state(*state)?,
            Record::Marker(Marker::Opened | Marker::Synced) => None,
            Record::Marker(Marker::Installed(id)) => self.installed(*id)?,
        };
        self.record = self.record.next();
        Ok(void)
    }

    fn entry(&mut self, entry: &LogEntry) -> Result<Option<LogIndex>, OrderViolation> {
        let index = entry.index;
        let expected = LogIndex(self.last.index.0 + 1);
        let replaces = index < expected;
        if index > expected {
            return Err(OrderViolation::Gap { found: index, expected });
        }
        let commit = self.hard.commit.max(self.installed);
        if replaces && index <= commit {
            return Err(OrderViolation::Committed { found: index, commit });
        }
        if replaces && self.appended_in >= self.hard.term {
            return Err(OrderViolation::Repeated(index));
        }
        let from = if replaces { Term(1) } else { self.last.term };
        if entry.term < from || entry.term > self.hard.term {
            return Err(OrderViolation::Term { index, found: entry.term, from, to: self.hard.term });
        }
        if entry.kind == EntryKind::Election && !entry.data.is_empty() {
            return Err(OrderViolation::Election(index));
        }
        self.last = entry.id();
        self.floor = self.floor.min(LogIndex(index.0 - 1));
        self.appended_in = self.hard.term;
        Ok(replaces.then_some(index))
    }

    fn hard_state(&mut self, state: HardState) -> Result<Option<LogIndex>, OrderViolation> {
        let old = self.hard;
        let votes_again = state.term == old.term && old.vote.is_some() && state.vote != old.vote;
        if state.term < old.term || votes_again {
            return Err(OrderViolation::HardState { term: state.term });
        }
        self.hard = state;
        Ok(None)
    }

    fn installed(&mut self, id: EntryId) -> Result<Option<LogIndex>, OrderViolation> {
        if id.index < self.hard.commit.min(self.last.index).max(self.installed) {
            return Err(OrderViolation::Installed { found: id.index, last: self.last.index });
        }
        if !id.is_plausible() {
            return Err(OrderViolation::Implausible(id.index));
        }
        self.last = id;
        (self.floor, self.installed) = (id.index, id.index);
        Ok(Some(LogIndex(0)))
    }
}
