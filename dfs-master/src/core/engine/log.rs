//! Proposes commands, and tracks how far the log is persisted, durable and applied.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::ids::{LogIndex, Term};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Engine;
use crate::core::Core;
use crate::core::config::MetadataSync;
use crate::core::dispatch::continuations::Then;
use crate::core::io::Effect;
use crate::core::raft::ReadyOut;
use crate::core::state::checkpoint::StateImage;
use crate::core::state::command::{Command, Origin, Record};
use crate::wal::entry::{EntryId, EntryKind, HardState, LogEntry};

/// A checkpoint keeps where so many terms began. Who was away for more starts of the master is taken to have seen lost records.
const TERMS_KEPT: usize = 4096;

/// A proposal that is not applied.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) term: Term,
    pub(crate) origin: Option<Origin>,
    pub(crate) then: Then,
}

/// Where the log is.
#[derive(Debug, Default)]
pub(crate) struct LogProgress {
    /// On the disk up to here.
    pub(crate) durable: LogIndex,
    pub(super) applied_term: Term,
    /// Where each term that is known begins; before the first is what checkpoints forgot, of that term or lower ones.
    terms: BTreeMap<LogIndex, Term>,
    /// The term and vote written last.
    voted: HardState,
    /// Persist effects under way that are synced: when they are done the log is durable up to there.
    syncing: VecDeque<(u64, LogIndex)>,
    /// Logged since the last checkpoint was taken.
    pub(super) bytes: u64,
    pub(crate) records: u64,
    /// The newest checkpoint on the disk.
    pub(crate) checkpoint: LogIndex,
    /// One is being written, or waits to be.
    pub(super) checkpointing: bool,
    /// Taken, and waiting for the log to be on the disk up to it: a checkpoint must not outrun its log.
    pub(super) held: Option<(LogIndex, Term, StateImage)>,
    /// One is wanted though little was logged.
    pub(super) checkpoint_wanted: bool,
    /// When the last one was begun.
    pub(super) checkpoint_at: Micros,
}

impl LogProgress {
    /// What a process begins with: all that was recovered is durable.
    pub(crate) fn recovered(
        last: EntryId,
        applied_term: Term,
        checkpoint: LogIndex,
        voted: HardState,
    ) -> LogProgress {
        LogProgress { durable: last.index, applied_term, voted, checkpoint, ..LogProgress::default() }
    }

    /// Takes note of an entry's term.
    pub(crate) fn note_term(&mut self, id: EntryId) {
        if self.terms.last_key_value().is_none_or(|(_, term)| *term < id.term) {
            self.terms.insert(id.index, id.term);
        }
    }

    /// The first entries of the terms that a checkpoint at `index` keeps.
    pub(super) fn terms_up_to(&self, index: LogIndex) -> Vec<EntryId> {
        let firsts = self.terms.range(..=index).map(|(index, term)| EntryId { index: *index, term: *term });
        let mut kept: Vec<EntryId> = firsts.rev().take(TERMS_KEPT).collect();
        kept.reverse();
        kept
    }

    /// The term of the entry at `index`; where that is forgotten, the highest that it can be.
    pub(crate) fn term_at(&self, index: LogIndex) -> Term {
        let first = || self.terms.first_key_value().map(|(_, term)| *term);
        self.known_term_at(index).or_else(first).unwrap_or_default()
    }

    /// The term of the entry at `index`, unless it is forgotten.
    pub(crate) fn known_term_at(&self, index: LogIndex) -> Option<Term> {
        self.terms.range(..=index).next_back().map(|(_, term)| *term)
    }

    /// Whether a term is one of this log's, or may be one of those that are forgotten.
    pub(crate) fn may_have_had(&self, term: Term) -> bool {
        let is_covered = self.terms.first_key_value().is_none_or(|(_, first)| term <= *first);
        is_covered || self.terms.values().any(|known| *known == term)
    }
}

impl Engine {
    pub(crate) fn tick_raft(&mut self) {
        self.raft.tick();
    }

    /// Returns the entries that were committed since the last call.
    pub(crate) fn take_committed(&mut self) -> Vec<LogEntry> {
        self.raft.committed()
    }

    /// Records the term of an entry that is being applied.
    pub(crate) fn note_applied(&mut self, entry: &LogEntry) {
        self.log.note_term(entry.id());
        // A checkpoint names the term of the last command. A later election does not change the state.
        if entry.kind == EntryKind::Command {
            self.log.applied_term = entry.term;
        }
    }

    /// Removes the proposal that was made for this index, if any.
    pub(crate) fn take_pending(&mut self, index: LogIndex) -> Option<Pending> {
        self.pending.remove(&index)
    }

    /// Returns the continuations of all proposals that are not applied yet.
    pub(crate) fn continuations(&self) -> impl Iterator<Item = &Then> {
        self.pending.values().map(|pending| &pending.then)
    }

    /// Returns the continuation of a mutation that is in flight, so that a retry can take it over.
    pub(crate) fn continuation_of(&mut self, origin: Origin) -> Option<&mut Then> {
        let index = self.inflight.get(&(origin.session, origin.rid))?;
        self.pending.get_mut(index).map(|pending| &mut pending.then)
    }

    /// Records that a mutation is no longer in flight.
    pub(crate) fn end_mutation(&mut self, origin: Origin) {
        self.inflight.remove(&(origin.session, origin.rid));
    }
}

impl Core {
    /// Proposes a command. Its record has this index if it is ever applied.
    ///
    /// # Errors
    /// The status for whoever asked: nothing was proposed.
    pub(crate) fn propose(
        &mut self,
        origin: Option<Origin>,
        command: Command,
        then: Then,
    ) -> Result<LogIndex, Status> {
        if self.engine.hold.stands() {
            return Err(Status::Hold);
        }
        if self.engine.pending.len() >= self.config.inflight_max {
            return Err(Status::Overloaded);
        }
        let record = Record { origin, wall: self.now.wall, command };
        let id = self.engine.raft.propose(record.encode()).map_err(|refused| match refused {
            crate::core::raft::Refused::NotLeader(_) => Status::NotLeader,
            crate::core::raft::Refused::Busy => Status::Overloaded,
        })?;
        if let Some(origin) = origin {
            self.engine.inflight.insert((origin.session, origin.rid), id.index);
        }
        self.engine.pending.insert(id.index, Pending { term: id.term, origin, then });
        Ok(id.index)
    }

    /// Proposes something of the core's own, for which nobody waits. Whether it was taken.
    pub(crate) fn propose_own(&mut self, command: Command) -> bool {
        self.propose(None, command, Then::Nothing).is_ok()
    }

    fn persist(&mut self, ready: ReadyOut) {
        let voted = ready.hard_state.is_some_and(|hard_state| {
            (hard_state.term, hard_state.vote) != (self.engine.log.voted.term, self.engine.log.voted.vote)
        });
        if let Some(hard_state) = ready.hard_state {
            self.engine.log.voted = hard_state;
        }
        let alone = self.engine.raft.conf().is_sole_voter(self.config.node);
        let must_sync = voted || !alone || self.config.metadata_sync == MetadataSync::Always;
        self.engine.log.records += u64::try_from(ready.entries.len()).unwrap_or(0);
        let bytes: usize = ready.entries.iter().map(|entry| entry.data.len()).sum();
        self.engine.log.bytes += u64::try_from(bytes).unwrap_or(0);
        if must_sync && let Some(last) = ready.entries.last() {
            self.engine.log.syncing.push_back((ready.number, last.index));
        }
        let ReadyOut { number, entries, hard_state, install: _, must_sync: _ } = ready;
        // What a sole voter has written is committed, whatever its hard state says: only a new term or vote is worth
        // a record.
        let hard_state = hard_state.filter(|_| voted || !alone);
        self.engine.effects.push(Effect::Persist { number, entries, hard_state, must_sync });
    }

    pub(crate) fn persisted(&mut self, number: u64) {
        while let Some((_, index)) = self.engine.log.syncing.pop_front_if(|(synced, _)| *synced <= number) {
            self.durable(index);
        }
        self.engine.raft.on_persisted(number);
    }

    pub(crate) fn durable(&mut self, index: LogIndex) {
        self.engine.log.durable = self.engine.log.durable.max(index);
        self.release_checkpoint();
    }

    /// Starts an election at once if no other voter exists.
    pub(crate) fn campaign_if_sole_voter(&mut self) {
        if !self.engine.raft.leads() && self.engine.raft.conf().is_sole_voter(self.config.node) {
            self.engine.raft.campaign();
        }
    }

    /// Hands the driver everything that Raft needs persisted.
    pub(crate) fn persist_ready(&mut self) {
        while let Some(ready) = self.engine.raft.ready() {
            self.persist(ready);
        }
    }
}
