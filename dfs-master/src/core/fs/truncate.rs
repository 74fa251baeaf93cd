//! Serves setattr and truncation. A truncation inside a chunk takes two records, with a ZERO call to the
//! chunk's primary between them. Every other change takes one.
//!
//! Invariant: between the two records, no capability is issued for the inode and no size is committed. A new
//! leader resumes the truncation from the log; zeroing is idempotent.

mod full_disk;
mod queue;
mod tails;

use std::collections::BTreeMap;

use dfs_proto::admin::{DamagedReplica, ReplicaFault};
use dfs_proto::control::Zero;
use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, LogIndex, SizeEpoch};
use dfs_proto::meta::{self, Done, SetTime};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, Micros};

use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::{PendingCall, Then};
use crate::core::engine::request::{Caller, Client};
use crate::core::engine::waiting::Reason;
use crate::core::replication::recovery::MemberState;
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::command::{Command, CommandResult, Origin};
use crate::core::state::namespace::Caller as By;
use crate::core::state::ops::{self, NsCommand, TruncateBy, TruncateStep};

/// The delay before a failed ZERO is retried.
const ZERO_RETRY_MS: u64 = 200;

/// A size change that spans several records.
#[derive(Clone, Debug)]
pub(crate) struct Truncation {
    pub(crate) caller: Option<Caller>,
    ino: Ino,
    /// Attributes to set along with the size.
    rest: Option<ops::Setattr>,
    /// The request whose result is that of the last record.
    origin: Option<Origin>,
    /// The master has begun it, to remove data beyond the end of the file.
    is_trim: bool,
}

impl Truncation {
    fn without_caller(ino: Ino) -> Truncation {
        Truncation { caller: None, ino, rest: None, origin: None, is_trim: false }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The ZERO is sent at the first tick from this time on.
    Waiting(Micros),
    /// The ZERO was sent to the primary of this chunk version.
    Zeroing(ChunkVersion),
    Ending,
}

/// Truncations whose boundary chunk is being zeroed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Truncations {
    jobs: BTreeMap<Ino, (Truncation, Phase)>,
    turns: BTreeMap<Ino, queue::Turns>,
    delays: full_disk::Delays,
}

impl Truncations {
    /// Returns the caller of the truncation that this request started, if it is in progress, so that a retry can replace it.
    pub(crate) fn caller_of(&mut self, origin: Origin) -> Option<&mut Option<Caller>> {
        let is_same = |other: Origin| (other.session, other.rid) == (origin.session, origin.rid);
        let (truncation, _) = self.jobs.values_mut().find(|(job, _)| job.origin.is_some_and(is_same))?;
        Some(&mut truncation.caller)
    }

    /// Removes the inode's job if `origin` started it. Another request's job stays: a second intent fails, and the
    /// first continues.
    fn end(&mut self, ino: Ino, origin: Option<Origin>) -> Option<Truncation> {
        let mine = self.jobs.get(&ino).is_some_and(|(truncation, _)| truncation.origin == origin);
        if mine { self.jobs.remove(&ino).map(|(truncation, _)| truncation) } else { None }
    }

    /// Adds a job whose intent is applied.
    fn add(&mut self, truncation: Truncation, now: Micros) {
        self.jobs.insert(truncation.ino, (truncation, Phase::Waiting(now)));
    }

    /// Handles a failed record. If the session's end was logged before the truncation's last record, the truncation must
    /// still finish, without a caller.
    fn record_failed(&mut self, state: &State, &Truncation { ino, origin, .. }: &Truncation, now: Micros) {
        if self.end(ino, origin).is_some() && state.ns.intent(ino).is_some() {
            self.add(Truncation::without_caller(ino), now);
        }
    }

    fn phase(&self, ino: Ino) -> Option<Phase> {
        self.jobs.get(&ino).map(|(_, phase)| *phase)
    }

    fn set_phase(&mut self, ino: Ino, phase: Phase) {
        self.jobs.get_mut(&ino).expect("only a truncation in progress has phases").1 = phase;
    }

    /// Returns the inode's truncation, and the request id for its last record. That has one only if no attributes follow
    /// and the session still exists. The truncation must finish either way.
    fn ending(&self, state: &State, ino: Ino) -> (Truncation, Option<Origin>) {
        let (truncation, phase) = self.jobs.get(&ino).expect("only a truncation in progress ends");
        assert_ne!(*phase, Phase::Ending, "the truncation of {ino} ends twice");
        let is_kept =
            |origin: &Origin| truncation.rest.is_none() && state.sessions.get(origin.session).is_some();
        (truncation.clone(), truncation.origin.filter(is_kept))
    }
}

impl Core {
    pub(crate) fn setattr(&mut self, client: &Client, request: &meta::Setattr) -> Result<(), Status> {
        let meta::Setattr { ino, handle, mode, uid, gid, size, atime, mtime, ref creds } = *request;
        if ino.is_in_snapshot() {
            return Err(Status::ReadOnly);
        }
        let (now, by) = (self.now.wall, By::from(creds));
        let rest = ops::Setattr { ino, mode, uid, gid, atime, mtime, now, by: by.clone() };
        let Some(size) = size else {
            let command = NsCommand::Setattr(rest);
            let may_buffer = || {
                let writer = self.coherence.grants().buffering_writer(ino, client.session);
                writer.is_some() || !self.coherence.sessions().all_resumed()
            };
            if matches!(mtime, Some(SetTime::At(_))) && may_buffer() {
                self.state.ns.check(&command)?;
                // A client with buffered writes must commit them first, or their mtime would overwrite this one.
                self.clear_grants(ino, client.session, false)?;
            }
            if mtime.is_some() {
                self.coherence.end_grant_wait(ino, client.session, false);
            }
            return self.change_by(client, command, None);
        };
        let alone = mode.is_none() && uid.is_none() && gid.is_none() && atime.is_none() && mtime.is_none();
        if !alone {
            self.state.ns.check(&NsCommand::Setattr(rest.clone()))?;
        }
        let by_handle =
            handle.is_some_and(|handle| self.coherence.grants().writes(ino, client.session, handle));
        let by = TruncateBy { caller: by, by_handle };
        let step = self.state.ns.truncate_step(ino, size)?;
        if let TruncateStep::Boundary { chunk, index, from, .. } = step
            && let Some(meta) = self.state.chunks.get(chunk)
        {
            let (checked, slot) = (self.check_can_zero(chunk, &meta, from), ChunkSlot { ino, index });
            checked.inspect_err(|status| self.note_stall(client.caller, slot, *status, None))?;
        }
        let needs_zeroing = matches!(step, TruncateStep::Boundary { .. });
        let command = match step {
            TruncateStep::Direct => NsCommand::Truncate(ops::Truncate { ino, size, now, by }),
            TruncateStep::Boundary { .. } => {
                NsCommand::TruncateIntent(ops::TruncateIntent { ino, size, now, by })
            }
        };
        self.state.ns.check(&command)?;
        if let TruncateStep::Boundary { chunk, index, .. } = step
            && let Some(meta) =
                self.state.chunks.get(chunk).filter(|meta| self.state.is_immutable(chunk, meta))
        {
            let status = self.unshare(ChunkSlot { ino, index }, chunk, &meta);
            self.note_stall(client.caller, ChunkSlot { ino, index }, status, None);
            return Err(status);
        }
        self.clear_grants(ino, client.session, true)?;
        if size > self.state.ns.inode(ino)?.size {
            self.await_trim(ino)?;
        }
        self.check_not_running(ino, client.session, !by_handle, false)?;
        self.coherence.end_grant_wait(ino, client.session, true);
        self.rewind_future_mtime(ino)?;
        self.take_over(ino);
        if alone && !needs_zeroing {
            return self.propose(client.origin, Command::Ns(command), Then::Reply(client.caller)).map(drop);
        }
        let rest = (!alone).then_some(rest);
        let truncation =
            Truncation { caller: Some(client.caller), ino, rest, origin: client.origin, is_trim: false };
        // If attributes follow, their record carries the request id and provides the reply.
        let origin = if alone { client.origin } else { None };
        let index = self.propose(origin, Command::Ns(command), Then::Truncation(Box::new(truncation)))?;
        self.fs.truncations.begin(ino, index);
        Ok(())
    }

    /// Checks that a chunk can be zeroed from an offset on. Once the intent is logged, the file is blocked until it is.
    fn check_can_zero(&mut self, chunk: ChunkId, meta: &ChunkMeta, from: u32) -> Result<(), Status> {
        self.check_disks(chunk, meta)?;
        if self.replicas().is_lost(chunk, meta) {
            return Err(Status::Io);
        }
        if !meta.is_coded()
            && !meta.layout.is_readable_from(|server| self.cluster.servers().is_up(server, self.now.mono))
        {
            return Err(Status::Recovering);
        }
        if self.is_unrecoverable(chunk, meta, from) {
            return Err(Status::Io);
        }
        Ok(())
    }

    /// Returns whether a truncation at this offset must keep part of a block that is known to be unrecoverable, or would
    /// change a disputed block.
    pub(crate) fn is_unrecoverable(&self, chunk: ChunkId, meta: &ChunkMeta, offset: u32) -> bool {
        let has_block = |replica: &DamagedReplica| matches!(&replica.why, ReplicaFault::Corrupt { blocks } if blocks.contains(&(offset / BLOCK_SIZE)));
        let is_disputed = meta.is_active()
            && self.state.comparison.disputed_blocks(chunk).iter().any(|block| block >= offset / BLOCK_SIZE);
        is_disputed
            || (!offset.is_multiple_of(BLOCK_SIZE)
                && self.replicas().faults(chunk, meta).is_some_and(|all| all.iter().any(has_block)))
    }

    /// Continues a truncation after one of its records was applied.
    pub(crate) fn continue_truncation(
        &mut self,
        truncation: Truncation,
        answer: &CommandResult,
        index: LogIndex,
    ) {
        let ino = truncation.ino;
        match answer {
            CommandResult::Intended => {
                if let Some(intent) = self.state.ns.intent(ino) {
                    let chunk = intent.boundary.chunk;
                    self.replication.finalizer_mut().opened(chunk, index);
                }
                self.fs.truncations.add(truncation, self.now.mono);
                return self.zero(ino);
            }
            CommandResult::Failed(status) => {
                self.fs.truncations.record_failed(&self.state, &truncation, self.now.mono);
                if let Some(caller) = truncation.caller {
                    self.fail(caller, *status);
                }
                return;
            }
            CommandResult::Attr(_)
            | CommandResult::Done
            | CommandResult::Created(_)
            | CommandResult::Removed(_)
            | CommandResult::Renamed(_)
            | CommandResult::Placed(_)
            | CommandResult::Session(_)
            | CommandResult::Applied { .. }
            | CommandResult::Staged(_)
            | CommandResult::Server(_) => {}
        }
        // If the client has retried meanwhile, the job holds its newest caller.
        let caller =
            self.fs.truncations.end(ino, truncation.origin).and_then(|job| job.caller).or(truncation.caller);
        match (truncation.rest, caller) {
            (Some(rest), Some(caller)) => self.propose_attributes(truncation.origin, rest, caller),
            (_, Some(caller)) => self.reply_with_result(caller, answer, index, false),
            (_, None) => {}
        }
    }

    /// Proposes the attributes that follow a truncation. Their record provides its reply.
    fn propose_attributes(&mut self, origin: Option<Origin>, set: ops::Setattr, caller: Caller) {
        if let Err(status) = self.propose(origin, Command::Ns(NsCommand::Setattr(set)), Then::Reply(caller)) {
            self.fail(caller, status);
        }
    }

    /// Sends the ZERO, if the boundary chunk's primary serves.
    fn zero(&mut self, ino: Ino) {
        if !matches!(self.fs.truncations.phase(ino), Some(Phase::Waiting(_))) {
            return;
        }
        let Some(boundary) = self.state.ns.intent(ino).map(|intent| intent.boundary) else {
            return self.abort_truncation(ino);
        };
        let (chunk, size_epoch) = (boundary.chunk, boundary.size_epoch);
        if planted!(SkipZero) {
            return self.finish_truncation(ino, size_epoch);
        }
        let Some(meta) = self.state.chunks.get(chunk) else { return self.abort_truncation(ino) };
        let primary = meta.layout.replicas().primary().filter(|server| {
            meta.is_active()
                && matches!(self.replicas().member_state(chunk, &meta, 0, *server), MemberState::Serving(_))
        });
        let sent = primary.is_some_and(|primary| {
            let (version, config, open_num) = (meta.version, meta.config, meta.open_num);
            let offset = boundary.from;
            let request = Zero { term: self.term(), chunk, version, config, open_num, offset, size_epoch };
            let pending_call = PendingCall::Zero { ino, size_epoch, version };
            self.call(primary, &request, pending_call, COMMAND_DEADLINE_MS, self.state.applied)
        });
        let phase = if sent { Phase::Zeroing(meta.version) } else { Phase::Waiting(self.now.mono) };
        self.fs.truncations.set_phase(ino, phase);
        if !sent {
            self.recover_on_demand(chunk, &meta);
            if let Some(caller) = self.fs.truncations.jobs.get(&ino).and_then(|(job, _)| job.caller) {
                self.note_stall(caller, ChunkSlot { ino, index: meta.index }, Status::Recovering, None);
            }
        }
    }

    /// Ends a truncation whose inode or boundary chunk was deleted meanwhile.
    fn abort_truncation(&mut self, ino: Ino) {
        if let Some(caller) = self.fs.truncations.jobs.remove(&ino).and_then(|(job, _)| job.caller) {
            self.fail(caller, Status::Stale);
        }
    }

    pub(crate) fn zeroed(
        &mut self,
        ino: Ino,
        (size_epoch, version): (SizeEpoch, ChunkVersion),
        result: Result<Done, Status>,
    ) {
        let intent = self.state.ns.intent(ino).map(|intent| intent.boundary);
        // The reply is stale if its truncation has ended, or has sent another ZERO since.
        let Some(boundary) = intent.filter(|boundary| boundary.size_epoch == size_epoch) else { return };
        if self.fs.truncations.phase(ino) != Some(Phase::Zeroing(version)) {
            return;
        }
        // Schedule the next attempt, in case this ZERO has failed.
        let wait_ms = if matches!(result, Err(Status::NoChunk)) { 0 } else { ZERO_RETRY_MS };
        self.fs.truncations.set_phase(ino, Phase::Waiting(self.now.mono.plus_ms(wait_ms)));
        let Some(meta) = self.state.chunks.get(boundary.chunk) else { return self.abort_truncation(ino) };
        let delay = meta.layout.replicas().primary().zip(self.fs.truncations.delayed_since(ino, size_epoch));
        let is_stuck = delay
            .is_some_and(|(primary, since)| self.replicas().is_stuck(boundary.chunk, &meta, primary, since));
        match result {
            Ok(Done {}) => self.finish_truncation(ino, size_epoch),
            // The chunk was never written. A recovery revokes the old capabilities, so that no late write of an older
            // epoch creates the replica file. The primary then knows the chunk and can zero it.
            Err(Status::NoChunk) => self.recover_anyway(boundary.chunk, &meta),
            Err(Status::NoSpace) => {
                self.defer_zeroing(ino, size_epoch, Status::NoSpace);
                self.recover_on_demand(boundary.chunk, &meta);
            }
            Err(_) if self.is_unrecoverable(boundary.chunk, &meta, boundary.from) => {
                self.defer_zeroing(ino, size_epoch, Status::Io);
            }
            // A primary refuses the ZERO while that of an earlier leader hangs on its disk.
            Err(status) if meta.version == version && (status == Status::Deadline || is_stuck) => {
                self.replace_slow_primary(boundary.chunk, &meta)
            }
            Err(status) => {
                log::debug!("inode {ino}: truncation cannot zero the end of the last chunk yet: {status}");
                self.recover_on_demand(boundary.chunk, &meta);
            }
        }
    }

    fn finish_truncation(&mut self, ino: Ino, size_epoch: SizeEpoch) {
        let intended = self.state.ns.intent(ino).map(|intent| intent.boundary.size_epoch);
        assert_eq!(intended, Some(size_epoch), "I21: the ZERO of another truncation ends that of {ino}");
        let (truncation, origin) = self.fs.truncations.ending(&self.state, ino);
        let ends = if truncation.is_trim {
            NsCommand::Trim(ops::Trim { ino, size_epoch })
        } else {
            NsCommand::TruncateFinal(ops::TruncateFinal { ino, size_epoch, now: self.now.wall })
        };
        if self.propose(origin, Command::Ns(ends), Then::Truncation(Box::new(truncation))).is_ok() {
            self.fs.truncations.set_phase(ino, Phase::Ending);
        }
    }

    pub(crate) fn truncate_tick(&mut self) {
        self.fs.truncations.expire_turns(self.now.mono);
        self.refuse_overdue(Reason::Truncation);
        self.full_disks_tick();
        self.tails_tick();
        let now = self.now.mono;
        let phases: Vec<_> =
            self.fs.truncations.jobs.iter().map(|(ino, (_, phase))| (*ino, *phase)).collect();
        for (ino, phase) in phases {
            match phase {
                Phase::Waiting(until) if until <= now => self.zero(ino),
                Phase::Zeroing(version) => self.check_zeroing(ino, version),
                Phase::Waiting(_) | Phase::Ending => {}
            }
        }
    }

    /// Checks on a ZERO in flight. A primary that hangs with its connection open delays the truncation only until its
    /// lease expires, not until the ZERO's deadline.
    fn check_zeroing(&mut self, ino: Ino, version: ChunkVersion) {
        if let Some(chunk) = self.state.ns.intent(ino).map(|intent| intent.boundary.chunk)
            && let Some(meta) = self.state.chunks.get(chunk).filter(|meta| meta.version == version)
        {
            self.recover_on_demand(chunk, &meta);
        } else {
            self.fs.truncations.set_phase(ino, Phase::Waiting(self.now.mono));
            self.zero(ino);
        }
    }

    /// Resumes the truncations that an earlier leader left unfinished.
    pub(crate) fn resume_truncations(&mut self) {
        for (ino, _) in self.state.ns.intents() {
            let origin = self.state.truncations.get(&ino).copied();
            self.fs.truncations.add(Truncation { origin, ..Truncation::without_caller(ino) }, self.now.mono);
        }
    }
}
