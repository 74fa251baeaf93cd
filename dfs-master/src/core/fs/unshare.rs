//! Copy-on-write: gives a chunk slot a private copy of an immutable chunk, its *source*.
//!
//! An immutable chunk gets no write capability (I19, P3). A client that wants to write or truncate it is told to retry.
//! Meanwhile the members that [`plan`] chooses clone their replicas on their own disks. When all have finished, the clone
//! takes the slot, and re-replication brings it to its goal. For a coded source, any servers build the clone from its fragments.
//!
//! The clone is allocated first, at a spare index beyond any file size, so that no replica belongs to a chunk that the log
//! does not know. If a member fails, the clone is discarded, and the next attempt goes without that member. A new leader
//! discards the clones that it finds.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::CloneChunk;
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::plan::{Fault, Plan};
use super::context::Context;
use crate::core::Core;
use crate::core::coding::jobs::BUILD_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::command::{Command, CommandResult, LearnerChange, NewChunk, Unshare, Unused};

/// A disk may have to copy a whole chunk, and to sync it.
const CLONE_DEADLINE_MS: u32 = 60_000;
/// A member is slow if it needs this much longer than three times the time of the fastest one.
const LAG_MS: u64 = 5_000;
/// Further copies avoid a slow server for this long, so that it costs one wait and not one per chunk.
const AVOID_SLOW_MS: u64 = 60_000;
/// A member that is not ready is asked again at this interval, and for at most this long.
const RESEND_MS: u64 = 100;
const NOT_READY_MAX_MS: u64 = 5_000;
/// The pause after the fragments of a coded source did not reply. A few of them outlast a dead server's lease.
const NO_SOURCE_PAUSE_MS: u64 = 2_000;
/// Such attempts that do not count towards [`ATTEMPTS_MAX`]. With their pauses, a write waits for at least two minutes.
const NO_SOURCE_RETRIES: u32 = 44;
/// Clones and moves for one write. Then it fails with EIO.
const ATTEMPTS_MAX: u32 = 16;
/// A job ends when no client has asked for this long. A waiting client asks every second.
const ABANDONED_MS: u64 = 10_000;
/// After a refusal, the faults of a job's servers count for this long, so that concurrent writes fail together.
const REFUSED_MS: u64 = 1_000;

/// The copy-on-write of one slot.
#[derive(Debug, Default)]
struct Job {
    source: ChunkId,
    /// The estimated size of a replica.
    bytes: u64,
    phase: Phase,
    faults: BTreeMap<ServerNum, Fault>,
    source_state: SourceState,
    has_moved: bool,
    attempts: u32,
    space_retries: u32,
    no_source_retries: u32,
    /// The servers that could not read the fragments of a coded source.
    cut_off: BTreeSet<ServerNum>,
    last_request: Micros,
    refused: Option<Micros>,
    /// No attempt begins before this time.
    not_before: Micros,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum SourceState {
    #[default]
    Trusted,
    /// A clone failed in a way that an unreadable source would explain.
    Suspect,
    /// A recovery has examined it for this job.
    Verified,
}

#[derive(Debug, Default)]
enum Phase {
    /// The next request chooses the next step.
    #[default]
    Planning,
    /// No member can clone, so a replica of the source moves to this server.
    Moving(ServerNum),
    /// The clone's allocation is proposed.
    Allocating { own: ChunkId, digest: u128 },
    /// The members create the clone.
    Cloning(Attempt),
    /// The record that puts the clone into the slot is proposed.
    Placing(ChunkId),
}

#[derive(Debug)]
struct Attempt {
    own: ChunkId,
    digest: u128,
    /// The source's version when the attempt began.
    version: ChunkVersion,
    since: Micros,
    /// The members that have not finished.
    waits: BTreeMap<ServerNum, Wait>,
    /// When those count as slow. Set once one member has finished.
    slow_at: Option<Micros>,
}

#[derive(Clone, Copy, Debug)]
struct Wait {
    /// When to send the request. `None` while it is in flight.
    due: Option<Micros>,
    first_refusal: Option<Micros>,
}

impl Job {
    /// Returns the clone that is being created.
    fn own(&self) -> Option<ChunkId> {
        match self.phase {
            Phase::Planning | Phase::Moving(_) => None,
            Phase::Allocating { own, .. } | Phase::Cloning(Attempt { own, .. }) | Phase::Placing(own) => {
                Some(own)
            }
        }
    }

    /// Returns the source, while a client still waits for its copy in this slot.
    fn wanted_source(&self, state: &State, slot: ChunkSlot, now: Micros) -> Option<ChunkMeta> {
        let is_wanted = now.ms_since(self.last_request) < ABANDONED_MS
            && state.ns.chunk_at(slot.ino, slot.index) == Ok(Some(self.source));
        state.chunks.get(self.source).filter(|meta| is_wanted && state.is_immutable(self.source, meta))
    }

    /// Begins an attempt, if the allocated chunk is this job's clone.
    fn begin_cloning(&mut self, state: &State, allocated: ChunkId, since: Micros) {
        let Phase::Allocating { own, digest } = self.phase else { return };
        if own != allocated {
            return;
        }
        // The members of an empty chunk may have no file to copy, and the slot becomes a hole anyway.
        let members =
            state.chunks.get(own).filter(|_| !is_of_nothing(digest)).map(|meta| *meta.layout.replicas());
        let wait = Wait { due: Some(since), first_refusal: None };
        let waits = members.unwrap_or_default().iter().map(|server| (server, wait)).collect();
        let version = state.chunks.get(self.source).map(|source| source.version).unwrap_or_default();
        self.phase = Phase::Cloning(Attempt { own, digest, since, version, waits, slow_at: None });
    }

    /// Returns the attempt in progress, if it creates this clone.
    fn attempt(&mut self, own: ChunkId) -> Option<&mut Attempt> {
        match &mut self.phase {
            Phase::Cloning(attempt) if attempt.own == own => Some(attempt),
            _ => None,
        }
    }

    /// Takes a member's reply to a clone request. Returns its error, unless the request will be repeated.
    fn note_reply(
        &mut self,
        own: ChunkId,
        server: ServerNum,
        result: Result<Done, Status>,
        now: Micros,
    ) -> Option<Status> {
        let Err(status) = result else {
            let attempt = self.attempt(own)?;
            attempt.waits.remove(&server);
            attempt.slow_at.get_or_insert(now.plus_ms(2 * now.ms_since(attempt.since) + LAG_MS));
            return None;
        };
        if is_not_ready(status) {
            let wait = self.attempt(own)?.waits.get_mut(&server)?;
            if now.ms_since(*wait.first_refusal.get_or_insert(now)) < NOT_READY_MAX_MS {
                wait.due = Some(now.plus_ms(RESEND_MS));
                return None;
            }
        }
        Some(status)
    }
}

/// The condition of an attempt.
enum Review {
    Failed,
    /// It fails because these members are slow, or have lost their replica after refusing.
    Slow(Vec<ServerNum>),
    /// A change of its members has reopened the source. The clones that exist stay valid.
    Reopened,
    Complete,
    /// Members have yet to create this clone.
    Continue(ChunkMeta),
}

impl Attempt {
    fn review(&self, cx: &Context<'_>, from: ChunkId, source: &ChunkMeta) -> Review {
        let (now, comparison) = (cx.now.mono, &cx.state.comparison);
        let has_left = |server: ServerNum, wait: &Wait| {
            wait.due.is_some() && !source.is_coded() && !source.layout.replicas().contains(server)
        };
        // Re-replication may return the replica to the failing disk, where each further attempt would end like this one.
        let failing =
            self.waits.iter().find(|(server, wait)| wait.first_refusal.is_some() && has_left(**server, wait));
        if let Some((server, _)) = failing {
            return Review::Slow(vec![*server]);
        }
        let is_lost = |(server, wait): (&ServerNum, &Wait)| {
            !cx.cluster.servers().is_up(*server, now) || has_left(*server, wait)
        };
        let Some(meta) = cx.state.chunks.get(self.own).filter(|_| !self.waits.iter().any(is_lost)) else {
            return Review::Failed;
        };
        let in_flight = self.waits.iter().filter(|(_, wait)| wait.due.is_none()).map(|(server, _)| *server);
        let slow: Vec<ServerNum> = in_flight.filter(|_| self.slow_at.is_some_and(|at| now >= at)).collect();
        if !slow.is_empty() {
            return Review::Slow(slow);
        }
        if source.open {
            return Review::Reopened;
        }
        // The repair of a conflict can change the source and leave its digest.
        let may_be_repaired =
            source.version != self.version && comparison.conflicts_of(from).next().is_some();
        if source.digest != self.digest || may_be_repaired || comparison.is_disputed(from) {
            return Review::Failed;
        }
        if self.waits.is_empty() { Review::Complete } else { Review::Continue(meta) }
    }
}

/// The copies in progress: at most one per slot that a client waits for.
#[derive(Debug, Default)]
pub(crate) struct Unsharing {
    jobs: BTreeMap<ChunkSlot, Job>,
    /// Slow servers, and until when they are avoided.
    slow: BTreeMap<ServerNum, Micros>,
}

impl Unsharing {
    /// Removes the slot's job. Returns it unless it is idle and either has another source or was refused a while ago.
    fn take_current(&mut self, slot: ChunkSlot, source: ChunkId, now: Micros) -> Option<Job> {
        self.jobs.remove(&slot).filter(|job| {
            let is_over = job.refused.is_some_and(|at| now.ms_since(at) >= REFUSED_MS);
            job.own().is_some() || (job.source == source && !is_over)
        })
    }

    fn avoid(&mut self, server: ServerNum, now: Micros) {
        self.slow.insert(server, now.plus_ms(AVOID_SLOW_MS));
    }

    /// Stops avoiding the servers whose time is over. Returns the slots that have a job.
    fn expire(&mut self, now: Micros) -> Vec<ChunkSlot> {
        self.slow.retain(|_, until| now < *until);
        self.jobs.keys().copied().collect()
    }

    fn note_fault(&mut self, job: &mut Job, server: ServerNum, status: Status, now: Micros) {
        match status {
            // The fragments of a coded source did not reply, although their servers are up. The next attempt avoids this
            // server, which may be the one that is cut off. Other jobs do not: one bad fragment server would make them avoid
            // every server but itself.
            Status::NoSource => {
                if now >= job.not_before && job.no_source_retries < NO_SOURCE_RETRIES {
                    (job.attempts, job.no_source_retries) =
                        (job.attempts.saturating_sub(1), job.no_source_retries + 1);
                }
                job.not_before = now.plus_ms(NO_SOURCE_PAUSE_MS);
                job.cut_off.insert(server);
            }
            Status::NoSpace => _ = job.faults.insert(server, Fault::Full(now)),
            Status::Deadline | Status::Disconnected | Status::Overloaded => self.avoid(server, now),
            _ => {
                job.faults.insert(server, Fault::Broken);
                if job.source_state == SourceState::Trusted {
                    job.source_state = SourceState::Suspect;
                }
            }
        }
    }
}

impl Core {
    /// Starts or continues the copy of the chunk in a slot. Returns the status for the client that waits for it.
    pub(super) fn unshare(&mut self, slot: ChunkSlot, source: ChunkId, meta: &ChunkMeta) -> Status {
        let now = self.now.mono;
        let job = self.fs.unsharing.take_current(slot, source, now);
        let new = || Job { source, bytes: self.state.replica_size(slot), not_before: now, ..Job::default() };
        let mut job = job.unwrap_or_else(new);
        job.last_request = now;
        let status = match job.phase {
            Phase::Planning => self.begin_attempt(slot, &mut job, meta).err().unwrap_or(Status::Recovering),
            _ => Status::Recovering,
        };
        let status = self.defer_no_space(status);
        job.refused = if status.passes() { None } else { job.refused.or(Some(now)) };
        self.fs.unsharing.jobs.insert(slot, job);
        status
    }

    fn begin_attempt(&mut self, slot: ChunkSlot, job: &mut Job, meta: &ChunkMeta) -> Result<(), Status> {
        if let Some(discarded) = self.state.ns.chunk_at(slot.ino, slot.index.spare())? {
            self.drop_spare(slot, discarded);
            return Ok(());
        }
        if job.attempts >= ATTEMPTS_MAX {
            log::error!(
                chunk:% = job.source, ino:% = slot.ino;
                "copy-on-write gave up after {ATTEMPTS_MAX} attempts; check `dfs status`"
            );
            return Err(Status::Io);
        }
        match self.plan_unshare(slot, job, meta)? {
            Plan::Wait => return Ok(()),
            Plan::Clone(members) => {
                let own = self.new_id()?;
                let chunk = NewChunk { id: own, members };
                if !self.propose_own(Command::Allocate { ino: slot.ino, index: slot.index.spare(), chunk }) {
                    return Ok(());
                }
                job.phase = Phase::Allocating { own, digest: meta.digest };
            }
            Plan::Move { from, to } => {
                let (chunk, primary) = (job.source, meta.layout.replicas().primary().unwrap_or(from));
                self.replication.track_backfill(chunk, primary, to, self.now.mono);
                if !self.add_learners(&[LearnerChange { chunk, server: to }]) {
                    return Ok(());
                }
                self.replication.begin_move(chunk, from, to);
                log::info!(chunk:% = job.source; "no member can clone the chunk; moving a replica from {from} to {to}");
                (job.phase, job.has_moved) = (Phase::Moving(to), true);
            }
        }
        job.attempts += 1;
        Ok(())
    }

    /// Runs `step` on the slot's job, if there is one, and then advances the job.
    fn update_unshare(&mut self, slot: ChunkSlot, step: impl FnOnce(&mut Core, &mut Job)) {
        let Some(mut job) = self.fs.unsharing.jobs.remove(&slot) else { return };
        step(self, &mut job);
        if self.advance_unshare(slot, &mut job) {
            self.fs.unsharing.jobs.insert(slot, job);
        } else {
            self.discard_attempt(slot, &mut job);
            self.verify_source(&mut job);
            if job.has_moved {
                self.replication.end_move(job.source);
            }
        }
    }

    pub(crate) fn unshare_tick(&mut self) {
        for slot in self.fs.unsharing.expire(self.now.mono) {
            self.update_unshare(slot, |_, _| {});
        }
    }

    /// Returns whether the job is still needed.
    fn advance_unshare(&mut self, slot: ChunkSlot, job: &mut Job) -> bool {
        if matches!(job.phase, Phase::Allocating { .. } | Phase::Placing(_)) {
            return true;
        }
        let Some(source) = job.wanted_source(&self.state, slot, self.now.mono) else { return false };
        match &mut job.phase {
            &mut Phase::Moving(to) if self.replication.backfills().is_running_to(job.source, to) => {}
            &mut Phase::Moving(to) => {
                job.faults
                    .extend((!source.layout.replicas().contains(to)).then_some((to, Fault::TakesNoReplica)));
                job.phase = Phase::Planning;
            }
            Phase::Cloning(attempt) => match self.advance_attempt(slot, attempt, (job.source, &source)) {
                Progress::Waiting => {}
                Progress::Failed => self.discard_attempt(slot, job),
                Progress::Proposed => job.phase = Phase::Placing(attempt.own),
            },
            Phase::Planning | Phase::Allocating { .. } | Phase::Placing(_) => {}
        }
        true
    }

    fn advance_attempt(
        &mut self,
        slot: ChunkSlot,
        attempt: &mut Attempt,
        (from, source): (ChunkId, &ChunkMeta),
    ) -> Progress {
        let (now, own, digest) = (self.now.mono, attempt.own, attempt.digest);
        let meta = match attempt.review(&self.fs_context(), from, source) {
            Review::Failed => return Progress::Failed,
            Review::Slow(servers) => {
                log::warn!(chunk:% = from, servers:?; "copy-on-write continues without slow or failing servers");
                servers.into_iter().for_each(|server| self.fs.unsharing.avoid(server, now));
                return Progress::Failed;
            }
            Review::Reopened if self.finalize_source(from).is_ok() => return Progress::Waiting,
            Review::Reopened => return Progress::Failed,
            Review::Complete => {
                let unshare = Unshare { ino: slot.ino, index: slot.index, own, digest };
                let is_quiet =
                    self.state.ns.intent(slot.ino).is_none() && !self.replication.recovery().is_running(from);
                let is_proposed = is_quiet && self.propose_own(Command::Unshare(unshare));
                return if is_proposed { Progress::Proposed } else { Progress::Waiting };
            }
            Review::Continue(meta) => meta,
        };
        for (&server, wait) in
            attempt.waits.iter_mut().filter(|(_, wait)| wait.due.is_some_and(|at| at <= now))
        {
            let mut to = self.replicas().active_config(own, &meta, Vec::new(), Seq(1));
            (to.index, to.closed) = (slot.index, true);
            let (term, version, note) =
                (self.term(), source.version, self.replication.backref_of(&self.state, slot.ino));
            let is_sent = if source.is_coded() {
                let pending_call = PendingCall::CloneCoded { slot, own, server };
                let request = self.copy_request(from, source, to, note);
                request.is_ok_and(|request| {
                    self.call(server, &request, pending_call, BUILD_DEADLINE_MS, self.state.applied)
                })
            } else {
                let request = CloneChunk { term, from, version, digest, to, note };
                let pending_call = PendingCall::Clone { slot, own, server };
                self.call(server, &request, pending_call, CLONE_DEADLINE_MS, self.state.applied)
            };
            if !is_sent {
                return Progress::Failed;
            }
            wait.due = None;
        }
        Progress::Waiting
    }

    /// Handles an applied allocation. If it is a slot's clone, its members create it.
    pub(crate) fn spare_allocated(&mut self, slot: ChunkSlot, allocated: ChunkId) {
        self.update_unshare(slot, |core, job| job.begin_cloning(&core.state, allocated, core.now.mono));
    }

    /// Handles a member's reply to a clone request.
    pub(crate) fn cloned(
        &mut self,
        slot: ChunkSlot,
        own: ChunkId,
        server: ServerNum,
        result: Result<Done, Status>,
    ) {
        self.update_unshare(slot, |core, job| {
            let now = core.now.mono;
            let Some(status) = job.note_reply(own, server, result, now) else { return };
            log::warn!(chunk:% = job.source, server:%, ino:% = slot.ino; "copy-on-write failed on a member: {status}");
            core.fs.unsharing.note_fault(job, server, status, now);
            if job.attempt(own).is_some() {
                core.discard_attempt(slot, job);
            }
        });
    }

    /// Handles an applied `Unshare` record.
    pub(crate) fn unshared(&mut self, unshare: &Unshare, answer: &CommandResult) {
        let Unshare { ino, index, own, .. } = *unshare;
        let slot = ChunkSlot { ino, index };
        self.update_unshare(slot, |core, job| match answer {
            _ if job.own() != Some(own) => {}
            CommandResult::Done => job.phase = Phase::Planning,
            _ => core.discard_attempt(slot, job),
        });
        if let Some(meta) = self.state.chunks.get(own).filter(|_| *answer == CommandResult::Done)
            && meta.layout.is_below(self.state.goal_of(&meta))
        {
            let members = meta.layout.replicas().len();
            self.replication.request_repair(own, members, members < self.state.min_write(&meta));
        }
    }

    /// Drops the job's clone, and counts its replicas as space that is about to be free.
    fn discard_attempt(&mut self, slot: ChunkSlot, job: &mut Job) {
        let Some(own) = job.own() else { return };
        job.phase = Phase::Planning;
        let Some(meta) = self.state.chunks.get(own) else { return };
        for server in meta.layout.replicas().iter().filter(|server| !job.faults.contains_key(server)) {
            self.replication.gc_mut().expect_deletion(server, own, job.bytes);
        }
        self.drop_spare(slot, own);
    }

    /// Starts a recovery of a suspect source, and returns whether there was one. It excludes the replicas that their
    /// servers cannot read. The members that remain get a second try.
    fn verify_source(&mut self, job: &mut Job) -> bool {
        let source = self.state.chunks.get(job.source).filter(|_| job.source_state == SourceState::Suspect);
        let Some(meta) = source else { return false };
        self.recover_anyway(job.source, &meta);
        job.source_state = SourceState::Verified;
        job.faults.retain(|_, fault| *fault != Fault::Broken);
        true
    }

    /// Drops an allocation at a spare index, unless a job is making it.
    pub(crate) fn drop_spare(&mut self, slot: ChunkSlot, own: ChunkId) {
        let is_in_use = self.fs.unsharing.jobs.get(&slot).is_some_and(|job| job.own() == Some(own));
        let unused = Unused { ino: slot.ino, index: slot.index.spare(), chunk: own };
        if !is_in_use
            && !self.fs.dropping.contains(&own)
            && self.propose_own(Command::DropUnused { chunks: vec![unused] })
        {
            self.fs.dropping.insert(own);
        }
    }
}

/// The result of advancing an attempt.
enum Progress {
    Waiting,
    Failed,
    Proposed,
}

/// Returns whether a member refused before it began, for a reason that normally passes: it lacks the newest
/// configuration or a measurement of its space, or is repairing a block.
fn is_not_ready(status: Status) -> bool {
    matches!(
        status,
        Status::Recovering
            | Status::WrongChunkVersion
            | Status::NotServing
            | Status::Overloaded
            | Status::Corrupt
    )
}
