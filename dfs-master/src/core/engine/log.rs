//! Proposes commands, and tracks how far the log is persisted, durable and applied.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::ids::{Ino, LogIndex, Term};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Engine;
use super::persist::Syncing;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::offline::TERMS_KEPT;
use crate::core::state::audit::Requester;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::core::state::command::{Command, Origin, Record};
use crate::core::state::durability::DurabilityCommand;
use crate::wal::entry::{ConfState, EntryId, EntryKind, HardState, LogEntry};

/// A record must fit one message to a follower.
const REPLICATED_RECORD_MAX: usize = dfs_proto::header::META_MAX as usize - (64 << 10);

/// A proposal that is not applied.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) term: Term,
    pub(crate) then: Then,
    /// The file whose attributes the command changes.
    file: Option<Ino>,
}

/// The positions of the log and its checkpoints.
#[derive(Debug, Default)]
pub(crate) struct LogProgress {
    /// Committed and on this master's disk up to here. Only such records are reported to peers (G3).
    pub(crate) durable: LogIndex,
    /// On this master's disk up to here.
    pub(super) synced: LogIndex,
    /// The last applied membership change.
    pub(crate) members_changed: LogIndex,
    pub(super) applied_term: Term,
    /// The first index of each known term. Compacted entries before the first have that term or a lower one.
    terms: BTreeMap<LogIndex, Term>,
    /// The last hard state in the log.
    pub(super) written: HardState,
    /// Writes that wait for their sync.
    pub(super) syncing: VecDeque<Syncing>,
    /// Logged since the last checkpoint was taken.
    pub(super) bytes: u64,
    pub(crate) records: u64,
    /// The newest checkpoint on the disk.
    pub(crate) checkpoint: LogIndex,
    /// The last checkpoint that came from a leader, or else the one that this process started from.
    pub(crate) gapless_after: LogIndex,
    /// A checkpoint is being written, or waits to be.
    pub(super) checkpointing: bool,
    /// A checkpoint that waits until the log is durable up to its index. It must not get ahead of the log.
    pub(super) held: Option<(LogIndex, Term, StateCheckpoint)>,
    /// A checkpoint was requested before the log size requires one.
    pub(super) checkpoint_wanted: bool,
    /// Another master waits for it.
    pub(super) checkpoint_urgent: bool,
    /// The members as of the checkpoint that is being written.
    pub(super) checkpoint_members: ConfState,
    /// When the last checkpoint was started.
    pub(super) checkpoint_at: Micros,
}

impl LogProgress {
    /// Returns the commit index that a restart would find.
    pub(crate) fn stored_commit(&self) -> LogIndex {
        self.written.commit
    }

    /// Returns the progress at startup: the log is synced up to `last`, and applied up to `applied`.
    pub(crate) fn recovered(
        last: LogIndex,
        applied: LogIndex,
        applied_term: Term,
        checkpoint: LogIndex,
        written: HardState,
    ) -> LogProgress {
        let records = last.0 - checkpoint.0;
        LogProgress {
            durable: applied,
            synced: last,
            applied_term,
            written,
            checkpoint,
            gapless_after: checkpoint,
            records,
            ..LogProgress::default()
        }
    }

    /// Returns the term of the last applied entry.
    pub(crate) fn newest_term(&self) -> Term {
        self.terms.last_key_value().map(|(_, term)| *term).unwrap_or_default()
    }

    /// Returns the last term before `term` that has an entry.
    pub(crate) fn term_before(&self, term: Term) -> Term {
        self.terms.values().rev().copied().find(|known| *known < term).unwrap_or_default()
    }

    /// Returns when the oldest unfinished sync was requested, and the entry that it covers.
    pub(crate) fn oldest_sync(&self) -> Option<(Micros, LogIndex)> {
        self.syncing.front().map(|sync| (sync.since, sync.last))
    }

    /// Records an entry's term.
    pub(crate) fn note_term(&mut self, id: EntryId) {
        if self.terms.last_key_value().is_none_or(|(_, term)| *term < id.term) {
            self.terms.insert(id.index, id.term);
        }
    }

    /// Returns the first entry of each term that a checkpoint at `index` retains.
    pub(super) fn terms_up_to(&self, index: LogIndex) -> Vec<EntryId> {
        let firsts = self.terms.range(..=index).map(|(index, term)| EntryId { index: *index, term: *term });
        let mut kept: Vec<EntryId> = firsts.rev().take(TERMS_KEPT).collect();
        kept.reverse();
        kept
    }

    /// Returns the term of the entry at `index`, or an upper bound if that term is no longer retained.
    pub(crate) fn term_at(&self, index: LogIndex) -> Term {
        let first = || self.terms.first_key_value().map(|(_, term)| *term);
        self.known_term_at(index).or_else(first).unwrap_or_default()
    }

    /// Returns the term of the entry at `index`, if it is still retained.
    pub(crate) fn known_term_at(&self, index: LogIndex) -> Option<Term> {
        self.terms.range(..=index).next_back().map(|(_, term)| *term)
    }

    /// Returns whether the term occurs in this log, or may be one that is no longer retained.
    pub(crate) fn may_have_had(&self, term: Term) -> bool {
        let is_covered = self.terms.first_key_value().is_none_or(|(_, first)| term <= *first);
        is_covered || self.terms.values().any(|known| *known == term)
    }
}

impl Engine {
    /// Returns the entries that were committed since the last call.
    pub(crate) fn take_committed(&mut self) -> Vec<LogEntry> {
        let committed = self.raft.committed();
        self.update_durable();
        committed
    }

    /// Records the term of an entry that is being applied.
    pub(crate) fn note_applied(&mut self, entry: &LogEntry) {
        assert!(entry.index <= self.raft.commit(), "I25: entry {} is applied before its commit", entry.index);
        self.log.note_term(entry.id());
        // A checkpoint names the term of the last command. A later election does not change the state.
        if entry.kind == EntryKind::Command {
            self.log.applied_term = entry.term;
        } else if entry.kind == EntryKind::ConfChange {
            self.log.members_changed = entry.index;
        }
    }

    /// Removes the proposal that was made for this index, if any.
    pub(crate) fn take_pending(&mut self, index: LogIndex) -> Option<Pending> {
        let oldest = self.pending.first_key_value().map_or(index, |(oldest, _)| *oldest);
        assert!(oldest >= index, "G2: record {index} is applied before the proposal at {oldest}");
        self.pending.remove(&index)
    }

    /// Returns the index of the newest proposal that is not applied yet, or 0.
    pub(crate) fn last_proposal(&self) -> LogIndex {
        self.pending.last_key_value().map(|(index, _)| *index).unwrap_or_default()
    }

    /// Returns the continuations of all proposals that are not applied yet.
    pub(crate) fn continuations(&self) -> impl Iterator<Item = &Then> {
        self.pending.values().map(|pending| &pending.then)
    }

    /// Returns whether a proposal that is not applied yet may change the size of a file.
    pub(crate) fn may_resize(&self, ino: Ino) -> bool {
        self.pending.values().any(|pending| pending.file == Some(ino))
    }

    /// Removes all proposals that are not applied yet.
    pub(crate) fn take_continuations(&mut self) -> Vec<Then> {
        std::mem::take(&mut self.pending).into_values().map(|pending| pending.then).collect()
    }

    /// Continues from the leader's checkpoint at `id`.
    pub(crate) fn checkpoint_installed(&mut self, id: EntryId, terms: &[EntryId]) {
        let log = &mut self.log;
        log.terms.clear();
        terms.iter().chain([&id]).for_each(|first| log.note_term(*first));
        (log.applied_term, log.checkpoint, log.bytes, log.records) = (id.term, id.index, 0, 0);
        log.gapless_after = id.index;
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
    /// The status to return to the caller. Nothing was proposed.
    pub(crate) fn propose(
        &mut self,
        origin: Option<Origin>,
        command: Command,
        mut then: Then,
    ) -> Result<LogIndex, Status> {
        let via =
            then.caller_mut().map(|caller| caller.via).filter(|via| origin.is_some() && via.name().is_some());
        self.propose_for(origin, via.map(|via| Requester { via, ..Requester::default() }), command, then)
    }

    /// Works like [`Core::propose`], and names the tool that asked for the command.
    pub(crate) fn propose_for(
        &mut self,
        origin: Option<Origin>,
        requester: Option<Requester>,
        command: Command,
        then: Then,
    ) -> Result<LogIndex, Status> {
        if self.engine.hold.is_active() {
            return Err(Status::Hold);
        }
        if self.engine.pending.len() >= self.config.inflight_max {
            return Err(Status::Overloaded);
        }
        self.check_log_space(&command)?;
        self.check_growth(&command)?;
        let group = &self.state.group;
        // The only gate on record versions. A feature whose records are newer than the migration's fails here during an upgrade.
        if !group.accepts(command.version()) {
            return Err(Status::NotSupported);
        }
        let file = match &command {
            Command::Commit(file) => Some(file.commit.ino),
            Command::Ns(command) => command.inode(),
            _ => None,
        };
        let record = Record { origin, wall: self.now.wall, command }.encode();
        let record = requester.iter().fold(record, |record, requester| requester.append_to(record));
        if group.is_formed() && record.len() > REPLICATED_RECORD_MAX {
            return Err(Status::TooBig);
        }
        let id = self.engine.raft.propose(record).map_err(|refused| match refused {
            crate::core::raft::Refused::NotLeader(_) => Status::NotLeader,
            crate::core::raft::Refused::Busy => Status::Overloaded,
        })?;
        assert!(id.index > self.engine.last_proposal(), "G2: {id:?} replaces a proposal in flight");
        if let Some(origin) = origin {
            self.engine.inflight.insert((origin.session, origin.rid), id.index);
        }
        self.engine.pending.insert(id.index, Pending { term: id.term, then, file });
        Ok(id.index)
    }

    /// Proposes a change of the data that a crash may lose. Returns its index if it was accepted.
    pub(crate) fn propose_durability(&mut self, command: DurabilityCommand) -> Option<LogIndex> {
        self.propose(None, Command::Durability(command), Then::Nothing).ok()
    }

    /// Proposes an internal command that has no caller. Returns whether it was accepted.
    pub(crate) fn propose_own(&mut self, command: Command) -> bool {
        self.propose(None, command, Then::Nothing).is_ok()
    }

    /// Starts an election at once if no other voter exists.
    pub(crate) fn campaign_if_sole_voter(&mut self) {
        if !self.engine.raft.leads() && self.engine.raft.members().is_sole_voter(self.config.node) {
            self.engine.raft.campaign();
        }
    }
}
