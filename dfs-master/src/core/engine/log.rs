//! From a proposal to its effects: what is persisted, what is committed, what it did, who waits for it,
//! and when a checkpoint is due.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::ids::{LogIndex, Term};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::config::{CoreConfig, MetadataSync};
use crate::core::dispatch::Then;
use crate::core::io::Effect;
use crate::core::raft::ReadyOut;
use crate::core::replication::gc::ChunkSizes;
use crate::core::state::Outcome;
use crate::core::state::checkpoint::StateImage;
use crate::core::state::chunks::Pointer;
use crate::core::state::command::{Command, Origin, Record};
use crate::wal::entry::{EntryId, EntryKind, HardState, LogEntry};

/// A checkpoint that is wanted early, to free space, waits for a millisecond for so many inodes since the last: each server
/// copies every one.
const INODES_A_MS: u64 = 100;
/// That pause is this many times shorter while a writer needs the space.
const URGENT_SPEEDUP: u64 = 10;

/// A checkpoint keeps where so many terms began. Who was away for more starts of the master is taken to have seen lost records.
const TERMS_KEPT: usize = 4096;

/// A proposal that is not applied.
#[derive(Debug)]
pub(crate) struct Pending {
    term: Term,
    origin: Option<Origin>,
    pub(crate) then: Then,
}

/// Where the log is.
#[derive(Debug, Default)]
pub(crate) struct LogProgress {
    /// On the disk up to here.
    pub(crate) durable: LogIndex,
    pub(crate) applied_term: Term,
    /// Where each term that is known begins; before the first is what checkpoints forgot, of that term or lower ones.
    terms: BTreeMap<LogIndex, Term>,
    /// The term and vote written last.
    voted: HardState,
    /// Persist effects under way that are synced: when they are done the log is durable up to there.
    syncing: VecDeque<(u64, LogIndex)>,
    /// Logged since the last checkpoint was taken.
    pub(crate) bytes: u64,
    pub(crate) records: u64,
    /// The newest checkpoint on the disk.
    pub(crate) checkpoint: LogIndex,
    /// One is being written, or waits to be.
    checkpointing: bool,
    /// Taken, and waiting for the log to be on the disk up to it: a checkpoint must not outrun its log.
    held: Option<(LogIndex, Term, StateImage)>,
    /// One is wanted though little was logged.
    pub(crate) checkpoint_wanted: bool,
    /// When the last one was begun.
    checkpoint_at: Micros,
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
    fn terms_up_to(&self, index: LogIndex) -> Vec<EntryId> {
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
        if self.hold.stands() {
            return Err(Status::Hold);
        }
        if self.pending.len() >= self.config.inflight_max {
            return Err(Status::Overloaded);
        }
        let record = Record { origin, wall: self.now.wall, command };
        let id = self.raft.propose(record.encode()).map_err(|refused| match refused {
            crate::core::raft::Refused::NotLeader(_) => Status::NotLeader,
            crate::core::raft::Refused::Busy => Status::Overloaded,
        })?;
        if let Some(origin) = origin {
            self.inflight.insert((origin.session, origin.rid), id.index);
        }
        self.pending.insert(id.index, Pending { term: id.term, origin, then });
        Ok(id.index)
    }

    /// Proposes something of the core's own, for which nobody waits. Whether it was taken.
    pub(crate) fn propose_own(&mut self, command: Command) -> bool {
        self.propose(None, command, Then::Nothing).is_ok()
    }

    /// Brings everything forward that can go forward now.
    pub(crate) fn pump(&mut self) {
        loop {
            let committed = self.raft.committed();
            let quiet = committed.is_empty();
            for entry in committed {
                self.take_entry(&entry);
            }
            if !self.leading && self.raft.leads_safely() {
                self.lead();
            }
            if self.leading {
                self.serve_behind_cuts();
                self.recovery_pump();
                self.push_events();
                self.answer_drops();
            }
            while let Some(ready) = self.raft.ready() {
                self.persist(ready);
            }
            if quiet {
                break;
            }
        }
    }

    fn persist(&mut self, ready: ReadyOut) {
        let voted = ready.hard_state.is_some_and(|hard_state| {
            (hard_state.term, hard_state.vote) != (self.log.voted.term, self.log.voted.vote)
        });
        if let Some(hard_state) = ready.hard_state {
            self.log.voted = hard_state;
        }
        let alone = self.raft.conf().is_sole_voter(self.config.node);
        let must_sync = voted || !alone || self.config.metadata_sync == MetadataSync::Always;
        self.log.records += u64::try_from(ready.entries.len()).unwrap_or(0);
        let bytes: usize = ready.entries.iter().map(|entry| entry.data.len()).sum();
        self.log.bytes += u64::try_from(bytes).unwrap_or(0);
        if must_sync && let Some(last) = ready.entries.last() {
            self.log.syncing.push_back((ready.number, last.index));
        }
        let ReadyOut { number, entries, hard_state, install: _, must_sync: _ } = ready;
        // What a sole voter has written is committed, whatever its hard state says: only a new term or vote is worth
        // a record.
        let hard_state = hard_state.filter(|_| voted || !alone);
        self.effects.push(Effect::Persist { number, entries, hard_state, must_sync });
    }

    pub(crate) fn persisted(&mut self, number: u64) {
        while let Some((_, index)) = self.log.syncing.pop_front_if(|(synced, _)| *synced <= number) {
            self.durable(index);
        }
        self.raft.on_persisted(number);
    }

    pub(crate) fn durable(&mut self, index: LogIndex) {
        self.log.durable = self.log.durable.max(index);
        self.release_checkpoint();
    }

    fn take_entry(&mut self, entry: &LogEntry) {
        self.log.note_term(entry.id());
        match entry.kind {
            // The state stands at this entry; an election's after it does not move it.
            EntryKind::Command => self.log.applied_term = entry.term,
            EntryKind::Election | EntryKind::ConfChange => return,
        }
        // Every record was encoded by this build or an older one, or was checked when it was recovered.
        let record = Record::decode(&entry.data)
            .unwrap_or_else(|why| panic!("record {} of the log does not decode: {why}", entry.index));
        if let Command::SetGoal(set) = &record.command
            && self.leading
        {
            self.goals_change(set);
        }
        let outgrown = if self.leading { self.state.outgrown_by(&record.command) } else { None };
        let sizes = if self.leading { self.sizes_before(&record.command) } else { ChunkSizes::new() };
        let outcome = self.state.apply(entry.index, &record);
        if matches!(record.command, Command::StateHash(_)) {
            self.hold_if_it_differs();
        }
        if let Some(origin) = &record.origin {
            self.inflight.remove(&(origin.session, origin.rid));
        }
        if self.leading {
            self.forget_chunks(&outcome.dropped, &sizes);
            self.applied(entry.index, &record, &outcome);
            self.log_counts(outgrown);
        }
        let mut pending = self.pending.remove(&entry.index);
        if self.leading {
            let caller = pending.as_mut().and_then(|pending| pending.then.caller_mut().copied());
            let by_record = record.origin.map(|origin| (origin.session, origin.rid));
            let asked = by_record.or_else(|| caller.and_then(|caller| self.asked_by(&caller)));
            self.call_back(&record.command, &outcome.answer, asked);
        }
        if let Some(pending) = pending {
            if pending.term == entry.term {
                self.then(entry.index, pending.origin, pending.then, &outcome);
            } else {
                self.not_taken(pending.then);
            }
        }
    }

    /// What a record means to the soft state, whoever proposed it.
    fn applied(&mut self, index: LogIndex, record: &Record, outcome: &Outcome) {
        self.learn_name(&record.command, &outcome.answer);
        match &record.command {
            Command::EndSession { session } => self.session_ended(index, *session),
            Command::ReserveIds { below } => self.soft.ids.reserved(index, *below),
            Command::Recovering { chunks } => self.recovering_applied(index, chunks),
            Command::Activate { chunks } => self.activate_applied(index, chunks),
            Command::AddLearners { learners }
            | Command::Raise { learners }
            | Command::RaiseParallel { learners } => {
                self.learners_applied(index, learners);
            }
            Command::DropLearners { learners } => self.learners_dropped(learners),
            Command::CommitLearner { chunk, server, .. } => self.learner_committed(index, *chunk, *server),
            Command::Leave { leaving } => self.leave_applied(leaving),
            Command::Left { left } => self.left_applied(index, left),
            Command::DrainServer { .. } => {
                self.refresh_candidates();
                self.soft.scan.wake();
            }
            Command::MaintainServer { .. } => self.maintenance_applied(),
            Command::RemoveServer { server, .. } => self.removal_applied(*server),
            Command::LogEvents { .. } => self.soft.events.applied(),
            Command::DeleteUnknown { .. } => self.unknown_deleted(index, &outcome.dropped),
            Command::CloseChunks { chunks } => self.close_applied(chunks),
            Command::DropHoles { chunks } => self.holes_applied(chunks),
            Command::Reopen { chunk, .. } => self.soft.closing.opened(*chunk, index),
            Command::NewGeneration { .. } => self.register_anew(),
            Command::FreeInodes(_) => self.soft.gc.freed(),
            Command::Tombstones { .. } => self.soft.gc.finished(),
            Command::Create { first: Some(chunk), .. } => self.allocated(chunk.id),
            Command::Allocate { ino, index: at, chunk } => {
                self.allocated(chunk.id);
                self.spare_allocated(index, Pointer { ino: *ino, index: at.awaited() }, chunk.id);
            }
            Command::Dismiss(departure) => self.dismissed(index, departure, &outcome.answer),
            Command::Unshare(unshare) => self.unshared(unshare, &outcome.answer),
            Command::GiveUp(give_up) => self.chunk_given_up(index, give_up, &outcome.answer),
            Command::Commit(commit) => self.committed_sizes(record.origin, commit),
            Command::DropUnused { chunks } => {
                for unused in chunks {
                    self.soft.dropping.remove(&unused.chunk);
                }
            }
            Command::Genesis { .. }
            | Command::SetPolicy(_)
            | Command::SetGoal(_)
            | Command::Create { first: None, .. }
            | Command::Ns(_)
            | Command::OpenSession { .. }
            | Command::RegisterServer(_)
            | Command::SettleServer { .. }
            | Command::CountBlocks { .. }
            | Command::PassInodes { .. }
            | Command::PassSessions { .. }
            | Command::StateHash(_) => {}
        }
        if let Some(mark) = self.state.trail.made_at(index) {
            self.propose_own(Command::StateHash(mark));
        }
    }

    /// Returns the minimum time between a checkpoint and an early one that deletions need.
    pub(crate) fn checkpoint_pause_ms(&self) -> u64 {
        self.state.ns.counts().inodes / INODES_A_MS
    }

    /// Takes a checkpoint if enough was logged since the last, or if one is wanted.
    pub(crate) fn checkpoint_tick(&mut self) {
        let CoreConfig { checkpoint_bytes, checkpoint_records, .. } = self.config;
        let (bytes, records) = self.state.log_between_checkpoints(checkpoint_bytes, checkpoint_records);
        let speedup = if self.soft.gc.is_urgent(self.now.mono) { URGENT_SPEEDUP } else { 1 };
        let pause_ms = self.checkpoint_pause_ms() / speedup;
        let rested = self.now.mono.ms_since(self.log.checkpoint_at) >= pause_ms;
        let due =
            self.log.bytes >= bytes || self.log.records >= records || (self.log.checkpoint_wanted && rested);
        if !due || self.log.checkpointing || self.state.applied <= self.log.checkpoint {
            return;
        }
        self.log.checkpointing = true;
        self.log.checkpoint_at = self.now.mono;
        self.log.checkpoint_wanted = false;
        self.log.bytes = 0;
        self.log.records = 0;
        let terms = self.log.terms_up_to(self.state.applied);
        let image = StateImage::new(self.state.clone(), self.raft.conf()).with_terms(terms);
        self.log.held = Some((self.state.applied, self.log.applied_term, image));
        self.release_checkpoint();
    }

    fn release_checkpoint(&mut self) {
        let durable = self.log.durable;
        if let Some((index, term, image)) = self.log.held.take_if(|(index, ..)| *index <= durable) {
            self.effects.push(Effect::Checkpoint { index, term, image });
        }
    }

    pub(crate) fn checkpoint_done(&mut self, index: LogIndex, term: Term) {
        self.log.checkpointing = false;
        self.log.checkpoint = self.log.checkpoint.max(index);
        self.raft.checkpoint_done(EntryId { index, term }, self.raft.conf());
    }

    pub(crate) fn checkpoint_failed(&mut self, index: LogIndex) {
        log::warn!("the snapshot at record {index} failed; retrying");
        self.log.checkpointing = false;
        self.log.checkpoint_wanted = true;
    }
}
