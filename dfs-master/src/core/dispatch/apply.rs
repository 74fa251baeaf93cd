//! The commit loop: applies committed records to the replicated state, notifies the folders, and resumes the
//! continuations.

use std::ops::Deref;

use dfs_proto::ids::{ChunkId, LogIndex, NodeId};

use crate::core::Core;
use crate::core::replication::context;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::{Command, CommandResult, Record};
use crate::core::state::dir_grants::DirCommand;
use crate::core::state::durability::DurabilityCommand;
use crate::core::state::group::GroupCommand;
use crate::core::state::ops::SetGoal;
use crate::core::state::sizes::ChunkSizes;
use crate::core::state::storage::StorageCommand;
use crate::core::state::{Outcome, State};
use crate::wal::entry::{EntryKind, LogEntry};

/// The replicated state. Every folder reads it, and only this module can change it.
#[derive(Debug)]
pub(crate) struct AppliedState(State);

impl AppliedState {
    pub(super) fn new(state: State) -> AppliedState {
        AppliedState(state)
    }
}

impl Deref for AppliedState {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl Core {
    /// Applies committed records and runs the work that they unblock, until nothing more is committed.
    pub(crate) fn pump(&mut self) {
        loop {
            self.continue_transfer();
            self.follow_role();
            let committed = self.engine.take_committed();
            let mut quiet = committed.is_empty();
            // A committed membership change can end this node's leadership.
            self.follow_role();
            for entry in committed {
                self.take_entry(&entry);
            }
            self.lead_if_ready();
            self.serve_deferred();
            if self.dispatcher.leading {
                self.migrate();
                self.serve_truncation_queues();
                self.recovery_pump();
                self.send_report_requests();
                self.push_events();
                self.release_inventories();
                self.reply_to_hole_waiters();
                quiet &= !(self.is_serving() && self.serve_parked());
                quiet &= !(self.is_serving() && self.serve_scheduled());
                quiet &= !(self.is_serving() && self.snapshot_pump());
            }
            // Followers sync a record while this master does.
            self.send_peer_messages();
            self.persist_ready();
            if quiet {
                break;
            }
        }
    }

    fn take_entry(&mut self, entry: &LogEntry) {
        self.engine.note_applied(entry);
        if entry.kind != EntryKind::Command {
            return;
        }
        // Every record was encoded by this build or an older one, or was checked when it was recovered.
        let record = Record::decode(&entry.data)
            .unwrap_or_else(|why| panic!("record {} of the log does not decode: {why}", entry.index));
        let last_master = self.state.group.last;
        if let Command::Group(GroupCommand::Remove { node }) = &record.command
            && self.dispatcher.leading
        {
            self.master_removed(*node);
        }
        let (outgrown, sizes) = if self.dispatcher.leading {
            (self.state.outgrown_by(&record.command), self.state.sizes_before(&record.command))
        } else {
            (Vec::new(), ChunkSizes::new())
        };
        let removed = self.entries_removed_by(&record.command);
        if self.dispatcher.leading {
            self.before_apply(&record.command);
        }
        let trust = self.trust_version();
        let converted = match &record.command {
            Command::Storage(command) => command.basis().and_then(|basis| self.state.chunks.get(basis.chunk)),
            _ => None,
        };
        let outcome = self.state.0.apply(entry.index, &record);
        self.audit_applied(entry, &record);
        match &record.command {
            Command::StateHash(_) if self.dispatcher.leading => self.hold_on_hash_mismatch(),
            Command::Group(command) => self.group_applied(command, last_master),
            Command::Security(command) if self.dispatcher.leading => self.security_applied(command, trust),
            _ => {}
        }
        if let Some(origin) = &record.origin {
            self.engine.end_mutation(*origin);
        }
        if self.dispatcher.leading {
            for chunk in &outcome.dropped {
                self.replication.gc_mut().schedule_deletion(&self.state, *chunk, &sizes);
                self.remove_chunk(*chunk);
            }
            self.references_dropped(&record.command, &sizes);
            self.applied(entry.index, &record, &outcome);
            if let Command::Storage(command) = &record.command {
                self.storage_applied(entry.index, command, converted.as_ref(), &outcome.result);
            }
            self.log_counts(outgrown);
        }
        let mut pending = self.engine.take_pending(entry.index);
        if self.dispatcher.leading {
            let caller = pending.as_mut().and_then(|pending| pending.then.caller_mut().copied());
            let is_snapshot = matches!(&record.command, Command::Protect(it) if it.new_snapshot().is_some());
            let caller = if is_snapshot { self.snapshot_caller() } else { caller };
            let by_record = record.origin.map(|origin| (origin.session, origin.rid));
            let request_key = by_record.or_else(|| caller.and_then(|caller| self.request_key_of(&caller)));
            match &record.command {
                Command::Protect(command) => self.call_back_protect(command, removed, request_key),
                command => self.call_back(command, &outcome.result, request_key),
            }
        }
        if let Some(pending) = pending {
            assert_eq!(pending.term, entry.term, "G2: a proposal outlived its leader's term");
            self.then(entry.index, pending.then, &outcome);
        }
    }

    /// Notes on the leader what a record is about to change.
    fn before_apply(&mut self, command: &Command) {
        self.note_goals(command);
        self.replication.finalizer_mut().note_reconfigured(&self.state, command);
        if let Command::DropHoles { chunks } = command {
            self.block_counts_changed(chunks.iter().map(|hole| hole.chunk));
        }
    }

    fn audit_applied(&mut self, entry: &LogEntry, record: &Record) {
        let audited = self.state.0.take_audited(record, &entry.data);
        audited.iter().for_each(|audited| self.charge_audited(audited, record.origin.is_some()));
        self.engine.audit(audited.filter(|_| self.config.audit_from.is_some_and(|from| entry.index >= from)));
    }

    /// Notes the goals that a record is about to change.
    fn note_goals(&mut self, command: &Command) {
        match command {
            Command::SetGoal(set) => self.note_goal_change(set),
            Command::Storage(StorageCommand::Set { inos, goal: Some(goal), .. }) => {
                self.note_goal_change(&SetGoal { inos: inos.clone(), goal: *goal });
            }
            Command::Publish { publish, .. } => self.note_inherited_goal(publish),
            _ => {}
        }
    }

    /// Notifies the folders of an applied group record. `last_master` is the highest member id before it.
    fn group_applied(&mut self, command: &GroupCommand, last_master: NodeId) {
        if matches!(command, GroupCommand::Add(_) | GroupCommand::Update { .. } | GroupCommand::Remove { .. })
        {
            self.note_members_changed();
        }
        match command {
            _ if !self.dispatcher.leading => {}
            GroupCommand::Add(_) => {
                self.observe_join_of_master(last_master);
                if self.state.group.masters.len() == 2 && self.state.group.last > last_master {
                    self.reconnect_clients();
                }
            }
            GroupCommand::TrackClaims { session, inos } => self.tracking_logged(*session, inos),
            GroupCommand::Claim { session, ino } => self.claim_logged(*session, *ino),
            GroupCommand::ReleaseClaims { .. } => self.claims_released(),
            _ => {}
        }
    }

    /// Notifies the folders of an applied record, whichever leader proposed it.
    #[expect(clippy::too_many_lines, reason = "a table; a new record has to take its place in it")]
    fn applied(&mut self, index: LogIndex, record: &Record, outcome: &Outcome) {
        self.replication.finalizer_mut().note_finalized(&record.command, index);
        self.note_mtimes(record);
        self.replication.learn_name(&self.state, &record.command, &outcome.result);
        self.fs_decide(|fs, cx| fs.follow_quotas(cx, &record.command, &outcome.result));
        if let Some(origin) = record.origin {
            for ino in outcome.created_by(&record.command) {
                self.claim_logged(origin.session, *ino);
            }
        }
        match &record.command {
            Command::EndSession { session } => {
                let allocations = self.session_ended(index, *session);
                self.drop_unused_allocations(*session, allocations);
                self.fs.recalls().note_grants_changed();
            }
            Command::Dirs(DirCommand::Stage { first: None, .. }) => {}
            Command::Dirs(DirCommand::StageBatch { firsts, .. }) => {
                for chunk in firsts.iter().flatten() {
                    self.replication.allocated(context!(self), chunk.id);
                }
            }
            Command::Create { first: Some(chunk), .. }
            | Command::Stage { first: Some(chunk), .. }
            | Command::Dirs(DirCommand::Stage { first: Some(chunk), .. }) => {
                self.replication.allocated(context!(self), chunk.id)
            }
            Command::Dirs(command) => {
                if let DirCommand::Batch { session, steps } = command {
                    self.batch_applied(*session, steps, &outcome.result);
                }
                self.fs.recalls().note_grants_changed();
                self.wake_snapshot();
            }
            Command::CountBlocks { chunks } => self.block_counts_changed(chunks.iter().map(|it| it.chunk)),
            Command::ReserveIds { below } => self.engine.ids_reserved(index, *below),
            Command::Recovering { chunks } => self.recovering_applied(index, chunks),
            Command::Activate { chunks } => self.activate_applied(index, chunks),
            Command::AddLearners { learners }
            | Command::Raise { learners }
            | Command::RaiseParallel { learners } => {
                self.learners_applied(index, learners);
            }
            Command::DropLearners { learners } => self.learners_dropped(learners),
            Command::CommitLearner { .. } if matches!(outcome.result, CommandResult::Failed(_)) => {}
            Command::CommitLearner { chunk, server, .. } => self.learner_committed(index, *chunk, *server),
            Command::BeginRemovals { leaving } => self.leave_applied(leaving),
            Command::FinishRemovals { left } => self.left_applied(index, left),
            Command::DrainServer { .. } => {
                self.refresh_candidates();
                self.cluster.request_scan();
            }
            Command::MaintainServer { .. } => {
                self.maintenance_applied();
                self.replication.stop_awaiting_returns(&self.state);
            }
            Command::RemoveServer { server, .. } => {
                self.removal_applied(*server);
                self.replication.stop_awaiting_returns(&self.state);
            }
            Command::Comparison(command) => self.comparison_applied(index, command, &outcome.result),
            Command::Durability(
                DurabilityCommand::ReportUnsynced(chunk) | DurabilityCommand::ReportTorn(chunk),
            ) => self.replication.announce_crash_loss(&self.state, *chunk),
            Command::Durability(DurabilityCommand::Adopt(adoption))
                if outcome.result == CommandResult::Done =>
            {
                self.copy_adopted(adoption)
            }
            Command::SetLogMirrors { .. } => self.log_mirrors_applied(),
            Command::LogEvents { events } => self.engine.events_logged(events.len()),
            Command::Storage(StorageCommand::Adopt { chunk, stripe, .. })
                if outcome.result == CommandResult::Done =>
            {
                self.recall_cached_data(*chunk);
                self.stripe_adopted(*chunk, stripe)
            }
            Command::DeleteUnknown { .. } => self.unknown_deleted(index, &outcome.dropped),
            Command::FinalizeChunks { chunks } => {
                self.trim_tails(chunks);
                self.finalize_applied(chunks);
                self.offer_finalized(chunks);
                self.wake_snapshot();
            }
            Command::Users(command) => self.users_applied(*command),
            Command::Protect(command) => self.protect_applied(command),
            Command::DropHoles { chunks } => self.holes_applied(chunks),
            Command::Reopen { chunk, .. } => self.replication.finalizer_mut().opened(*chunk, index),
            Command::NewGeneration { .. } => self.reregister_servers(),
            Command::FreeInodes(_) => self.replication.gc_mut().freed(),
            Command::Tombstones { .. } => self.replication.gc_mut().finished(),
            Command::Allocate { ino, index: at, chunk } => {
                self.replication.allocated(context!(self), chunk.id);
                self.spare_allocated(ChunkSlot { ino: *ino, index: at.awaited() }, chunk.id);
            }
            Command::Dismiss(departure) => self.dismissed(index, departure, &outcome.result),
            Command::Unshare(unshare) => self.unshared(unshare, &outcome.result),
            Command::AcceptDataLoss(give_up) => {
                self.salvage_applied(give_up.chunk);
                self.data_loss_accepted(index, give_up, &outcome.result);
            }
            Command::Storage(StorageCommand::Set { .. }) => self.cluster.request_scan(),
            Command::Commit(commit) | Command::Publish { commit, .. } => {
                self.commit_applied(record.origin, commit)
            }
            Command::DropUnused { chunks } => self.unused_dropped(chunks),
            Command::Genesis { .. }
            | Command::SetPolicy(_)
            | Command::SetGoal(_)
            | Command::Create { first: None, .. }
            | Command::Stage { first: None, .. }
            | Command::Ns(_)
            | Command::Remove { .. }
            | Command::OpenSession { .. }
            | Command::RegisterServer(_)
            | Command::ServerReconciled { .. }
            | Command::SkipInodes { .. }
            | Command::SkipSessions { .. }
            | Command::Group(_)
            | Command::Security(_)
            | Command::Storage(_)
            | Command::Durability(_)
            | Command::KeepContentEpochs
            | Command::Upload(_)
            | Command::StateHash(_) => {}
        }
        if let Some(mark) = self.state.running_hash.mark_at(index) {
            self.propose_own(Command::StateHash(mark));
        }
    }

    /// Drops the leader's state of a chunk that was deleted or discarded.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.replication.remove_chunk(chunk);
        self.coding.remove_chunk(chunk);
        self.balancing.remove_chunk(chunk);
        self.coherence.resolve_abandoned_writes(chunk);
    }
}
