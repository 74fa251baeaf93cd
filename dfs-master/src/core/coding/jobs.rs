//! Runs jobs. A job reserves its fragments, has servers build its pieces, and ends with one record.
//!
//! An encoding has three waves: the data fragments from the old layout, the parity from the stored data fragments, and a check
//! that decodes the stored fragments. A failure ends the job, and its fragments are discarded. So are those that a new
//! leader finds.

use dfs_proto::coding::Shape;
use dfs_proto::control::Built;
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Start;
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::{PendingCall, Then};
use crate::core::replication::ReplicaEvent;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{AcceptDataLoss, Command, CommandResult};
use crate::core::state::storage::{Basis, StorageCommand};

/// A build of a full chunk at less than 560 kB/s is abandoned.
pub(crate) const BUILD_DEADLINE_MS: u32 = 120_000;
/// A job that the budget has delayed for this long is abandoned, which frees its servers' slots.
const JOB_MAX_MS: u64 = 3_600_000;
/// On servers that applications keep busy, a conversion is followed by a pause of this many times its duration, up to the limit.
const PAUSE_FACTOR: u64 = 6;
const PAUSE_MAX_MS: u64 = 30_000;
/// Most fragments discarded by one record.
const DISCARDED_MAX: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Encode,
    Repair,
    Move,
    /// Replicas for read load.
    Raise,
    /// Replicas that will take the stripe's place.
    Decode,
    /// A replica of the blocks that remain.
    Salvage,
}

/// The product of one build.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Piece {
    Fragment(u8),
    Replica,
    /// Nothing: the build verifies the new stripe.
    Check,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Build {
    pub(super) piece: Piece,
    /// The reserved fragment, or else the chunk.
    pub(super) id: ChunkId,
    pub(super) server: ServerNum,
    /// The incarnation that was asked.
    sent: Option<Incarnation>,
    result: Option<Result<u128, Status>>,
}

impl Build {
    fn wave(&self, shape: Shape) -> u8 {
        match self.piece {
            Piece::Fragment(number) => u8::from(number >= shape.code.data),
            Piece::Replica => 0,
            Piece::Check => 2,
        }
    }

    fn digest(&self) -> Option<u128> {
        self.result?.ok()
    }
}

#[derive(Debug)]
pub(super) struct Job {
    number: u64,
    pub(super) kind: Kind,
    pub(super) basis: Basis,
    pub(super) shape: Shape,
    pub(super) builds: Vec<Build>,
    since: Micros,
    /// The failures that its stripe survived when it began.
    redundancy: Option<usize>,
    pub(super) awaits_budget: bool,
    /// The record of the job's result is proposed.
    is_committing: bool,
}

/// Identifies a build in its call's continuation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BuildId {
    chunk: ChunkId,
    job: u64,
    at: usize,
}

/// Why a job ends without its record, and the server to avoid in the next attempt.
pub(super) type Failed = (Status, Option<ServerNum>);

impl Job {
    fn fragments(&self) -> impl Iterator<Item = &Build> {
        self.builds.iter().filter(|build| matches!(build.piece, Piece::Fragment(_)))
    }

    fn servers(&self) -> Vec<ServerNum> {
        self.builds.iter().filter(|build| build.piece != Piece::Check).map(|build| build.server).collect()
    }

    fn first_failure(&self) -> Option<Failed> {
        self.builds.iter().find_map(|build| {
            let status = build.result?.err()?;
            // `NoSource` and `Corrupt` are faults of the sources, not of the server that builds.
            Some((status, (!matches!(status, Status::NoSource | Status::Corrupt)).then_some(build.server)))
        })
    }
}

impl Core {
    pub(super) fn begin_job(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        kind: Kind,
        shape: Shape,
        pieces: Vec<(Piece, ServerNum)>,
    ) -> Start {
        if self.coding.is_running(chunk) || self.engine.hold().is_active() {
            return Start::Later;
        }
        let mut builds = Vec::with_capacity(pieces.len());
        for (piece, server) in pieces {
            let id = if matches!(piece, Piece::Fragment(_)) { self.new_id() } else { Ok(chunk) };
            let Ok(id) = id else { return Start::Later };
            builds.push(Build { piece, id, server, sent: None, result: None });
        }
        let redundancy = self.stripe_redundancy(chunk, meta);
        self.coding.next_job += 1;
        let (number, basis, since) = (self.coding.next_job, Basis::of(chunk, meta), self.now.mono);
        let job = Job {
            number,
            kind,
            basis,
            shape,
            builds,
            since,
            redundancy,
            awaits_budget: false,
            is_committing: false,
        };
        let fragments: Vec<_> = job.fragments().map(|build| (build.id, build.server)).collect();
        if !fragments.is_empty() && !self.propose_own(Command::Storage(StorageCommand::Reserve { fragments }))
        {
            return Start::Later;
        }
        self.replication.backfills_mut().begin_builds(chunk, job.servers());
        self.coding.jobs.insert(chunk, job);
        self.advance_job(chunk);
        Start::Begun
    }

    pub(super) fn advance_job(&mut self, chunk: ChunkId) {
        let Some(mut job) = self.coding.jobs.remove(&chunk) else { return };
        match self.step_job(&mut job) {
            Ok(()) => _ = self.coding.jobs.insert(chunk, job),
            Err(failed) => self.end_job(&job, Some(failed)),
        }
    }

    fn step_job(&mut self, job: &mut Job) -> Result<(), Failed> {
        let (chunk, now) = (job.basis.chunk, self.now.mono);
        if job.is_committing
            || !job.fragments().all(|build| self.state.storage.reserved.contains_key(&build.id))
        {
            return Ok(());
        }
        let meta = self.state.chunks.get(chunk).filter(|meta| job.basis.is_current(meta));
        let meta = meta.ok_or((Status::WrongChunkVersion, None))?;
        for build in job.builds.iter_mut().filter(|build| build.result.is_none_or(|result| result.is_ok())) {
            let live = self.cluster.servers().get_up(build.server, now);
            if live.is_none_or(|live| build.sent.is_some_and(|sent| sent != live.incarnation)) {
                build.result = Some(Err(Status::Disconnected));
            }
        }
        // A repair must not wait for the budget of a conversion.
        if job.awaits_budget && self.stripe_redundancy(chunk, &meta) < job.redundancy {
            return Err((Status::WrongChunkVersion, None));
        }
        if now.ms_since(job.since) > JOB_MAX_MS {
            return Err((Status::Deadline, None));
        }
        // Each replica is of use without the others.
        let can_succeed =
            |build: &Build| build.piece == Piece::Replica && build.result.is_none_or(|result| result.is_ok());
        if let Some(failed) = job.first_failure().filter(|_| !job.builds.iter().any(can_succeed)) {
            return Err(failed);
        }
        let unfinished = job.builds.iter().filter(|build| build.result.is_none());
        match unfinished.map(|build| build.wave(job.shape)).min() {
            Some(2) if planted!(StripeNotVerified) => self.commit_job(job, &meta),
            Some(wave) => self.send_wave(job, &meta, wave),
            None => self.commit_job(job, &meta),
        }
    }

    fn stripe_redundancy(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<usize> {
        self.replicas().health_of(chunk, meta)?.redundancy()
    }

    fn send_wave(&mut self, job: &mut Job, meta: &ChunkMeta, wave: u8) -> Result<(), Failed> {
        let chunk = job.basis.chunk;
        for at in 0..job.builds.len() {
            let build = job.builds[at];
            if build.wave(job.shape) != wave || build.sent.is_some() || build.result.is_some() {
                continue;
            }
            let request = self.build_request(job, &build, meta).map_err(|status| (status, None))?;
            job.awaits_budget = matches!(job.kind, Kind::Encode | Kind::Decode)
                && !self.spend_budget(self.bytes_read(job, &build, meta));
            if job.awaits_budget {
                break;
            }
            let pending_call = PendingCall::Build(BuildId { chunk, job: job.number, at });
            if !self.call(build.server, &request, pending_call, BUILD_DEADLINE_MS, self.state.applied) {
                return Err((Status::Disconnected, Some(build.server)));
            }
            job.builds[at].sent = self.cluster.servers().get(build.server).map(|live| live.incarnation);
        }
        Ok(())
    }

    fn bytes_read(&self, job: &Job, build: &Build, meta: &ChunkMeta) -> u64 {
        let bytes = self.state.stored_bytes(meta, self.state.chunk_bytes(meta));
        let is_data_fragment = matches!(build.piece, Piece::Fragment(number) if number < job.shape.code.data);
        if is_data_fragment { bytes / u64::from(job.shape.code.data) } else { bytes }
    }

    pub(crate) fn build_completed(&mut self, id: BuildId, result: Result<Built, Status>) {
        let job = self.coding.jobs.get_mut(&id.chunk).filter(|job| job.number == id.job);
        let Some(build) = job.map(|job| &mut job.builds[id.at]).filter(|build| build.result.is_none()) else {
            return;
        };
        build.result = Some(result.map(|built| built.digest));
        if let (Piece::Fragment(_), Some(Ok(_)), Some(by)) = (build.piece, build.result, build.sent) {
            self.replication.fragment_built(build.id, by);
        }
        self.advance_job(id.chunk);
    }

    fn commit_job(&mut self, job: &mut Job, meta: &ChunkMeta) -> Result<(), Failed> {
        let (basis, chunk) = (job.basis, job.basis.chunk);
        let serves = |it: &Build| self.replicas().piece_state(it.id, meta, 0, it.server).is_serving();
        if let Some(faulty) = job.fragments().find(|build| !serves(build)) {
            return Err((Status::DiskFailed, Some(faulty.server)));
        }
        let mut fragments: Vec<(ChunkId, u128)> =
            job.fragments().filter_map(|build| Some((build.id, build.digest()?))).collect();
        let built = job.builds.iter().filter(|build| build.digest().is_some()).map(|build| build.server);
        let command = match (job.kind, job.builds[0].piece) {
            (Kind::Encode, _) => {
                let is_safe = meta.is_coded() || !self.may_get_writes(chunk, meta);
                if !is_safe || self.wanted_code(meta) != Ok(job.shape.code) {
                    return Err((Status::WrongChunkVersion, None));
                }
                if planted!(FragmentsSwapped) {
                    fragments.swap(0, 1);
                }
                Command::Storage(StorageCommand::Encode { basis, shape: job.shape, fragments })
            }
            (_, Piece::Fragment(number)) => {
                let (fragment, digest) = fragments[0];
                let old = meta.layout.stripe().and_then(|stripe| stripe.fragments[usize::from(number)]);
                if old.is_some_and(|old| old.digest != digest) {
                    return Err((Status::Io, Some(job.builds[0].server)));
                }
                Command::Storage(StorageCommand::Replace { basis, number, fragment, digest })
            }
            // A server may have returned meanwhile.
            (Kind::Salvage, _) if self.replicas().faults(chunk, meta).is_none() => {
                return Err((Status::WrongChunkVersion, None));
            }
            (Kind::Salvage, _) => {
                let (version, config, members) = (basis.version, basis.config, built.collect());
                let give_up = AcceptDataLoss { chunk, version, config, members, has_replica: true };
                job.is_committing = self.propose_data_loss(give_up, Then::Nothing).is_ok();
                return Ok(());
            }
            _ => {
                let members = meta.layout.replicas().iter().chain(built).collect();
                Command::Storage(StorageCommand::SetReplicas { basis, members })
            }
        };
        job.is_committing = self.propose_own(command);
        Ok(())
    }

    /// Handles an applied record of this folder. `before` is its chunk as it was.
    pub(crate) fn storage_applied(
        &mut self,
        index: LogIndex,
        command: &StorageCommand,
        before: Option<&ChunkMeta>,
        result: &CommandResult,
    ) {
        match command {
            StorageCommand::Reserve { fragments } => {
                let is_of =
                    |job: &&Job| job.fragments().any(|build| fragments.iter().any(|(id, _)| *id == build.id));
                if let Some(chunk) = self.coding.jobs.values().find(is_of).map(|job| job.basis.chunk) {
                    self.advance_job(chunk);
                }
            }
            StorageCommand::Discard { fragments } => {
                fragments.iter().for_each(|id| self.replication.gc_mut().discard_clone(&self.state, *id));
                self.coding.is_discarding = false;
            }
            _ => {}
        }
        let Some(basis) = command.basis() else { return };
        let chunk = basis.chunk;
        let is_own = |job: &Job| job.is_committing && job.basis == *basis && is_record_of(job, command);
        let job = self.coding.take_job_if(chunk, is_own);
        let before = before.filter(|_| *result == CommandResult::Done);
        if let Some(before) = before {
            let builds = job.iter().flat_map(|job| &job.builds).filter(|build| build.piece == Piece::Replica);
            let built: Vec<_> = builds.filter_map(|build| Some((build.server, build.sent?))).collect();
            self.chunk_converted(index, (chunk, before), command, &built);
        }
        match job {
            Some(job) if before.is_some() => self.end_job(&job, job.first_failure()),
            Some(job) => self.end_job(&job, Some((Status::WrongChunkVersion, None))),
            None => _ = self.replication.mark_for_coding(chunk),
        }
    }

    fn chunk_converted(
        &mut self,
        index: LogIndex,
        (chunk, before): (ChunkId, &ChunkMeta),
        command: &StorageCommand,
        built: &[(ServerNum, Incarnation)],
    ) {
        if !before.is_coded() {
            // Changes of its members that were proposed meanwhile have no effect.
            self.remove_chunk(chunk);
        }
        if let StorageCommand::Replace { number, .. } = command
            && let Some(old) =
                before.layout.stripe().and_then(|stripe| stripe.fragments[usize::from(*number)])
        {
            self.replication.gc_mut().discard_clone(&self.state, old.id);
        }
        self.layout_changed(index, chunk, before, built);
        self.note_conversion(chunk, before, command);
    }

    /// Ends the job whose salvaged replica an applied record has accepted or refused.
    pub(crate) fn salvage_applied(&mut self, chunk: ChunkId) {
        let is_own = |job: &Job| job.kind == Kind::Salvage && job.is_committing;
        if let Some(job) = self.coding.take_job_if(chunk, is_own) {
            self.end_job(&job, None);
        }
    }

    fn end_job(&mut self, job: &Job, failed: Option<Failed>) {
        let (chunk, now) = (job.basis.chunk, self.now.mono);
        self.replication.backfills_mut().end_builds(chunk, &job.servers());
        if matches!(job.kind, Kind::Encode | Kind::Decode) {
            let pause_ms = (PAUSE_FACTOR * now.ms_since(job.since)).min(PAUSE_MAX_MS);
            self.replication.backfills_mut().pause_conversions(&job.servers(), now.plus_ms(pause_ms));
        }
        let meta = self.state.chunks.get(chunk);
        // A salvage avoids the holders of stale replicas, so each failed one would use up a server.
        let may_salvage_again = job.kind == Kind::Salvage
            && meta.as_ref().is_some_and(|meta| self.replicas().faults(chunk, meta).is_some());
        for build in job.builds.iter().filter(|build| build.piece == Piece::Replica && !may_salvage_again) {
            if meta.as_ref().is_none_or(|meta| !meta.layout.replicas().contains(build.server)) {
                self.replication.gc_mut().stale(build.server, chunk, self.state.applied, now);
                self.replication.gc_mut().surplus(build.server, chunk);
                self.replica_event(chunk, ReplicaEvent::BackfillFailed { server: build.server });
            }
        }
        if meta.is_none() {
            return;
        }
        match failed {
            None => {
                self.coding.failures.remove(&chunk);
                self.replication.set_undecodable(chunk, false);
            }
            // The chunk has changed, so the next job differs.
            Some((Status::WrongChunkVersion, None)) => {}
            Some((status, server)) => {
                log::warn!(chunk:%, job:? = job.kind, server:?; "an erasure coding job failed: {status}; retrying");
                self.replication.set_undecodable(chunk, status == Status::Corrupt);
                self.coding.note_failure(chunk, job.kind, (status, server), now);
            }
        }
        self.replication.mark_for_coding(chunk);
    }

    /// Discards the reserved fragments that no job is building.
    pub(super) fn discard_unused_fragments(&mut self) {
        if self.state.storage.reserved.is_empty() || self.coding.is_discarding {
            return;
        }
        let used: std::collections::BTreeSet<ChunkId> =
            self.coding.jobs.values().flat_map(Job::fragments).map(|build| build.id).collect();
        let unused = self.state.storage.reserved.keys().filter(|id| !used.contains(id));
        let fragments: Vec<ChunkId> = unused.take(DISCARDED_MAX).copied().collect();
        self.coding.is_discarding = !fragments.is_empty()
            && self.propose_own(Command::Storage(StorageCommand::Discard { fragments }));
    }
}

/// Returns whether the record is the job's own, and not a removal that was proposed from the same state.
fn is_record_of(job: &Job, command: &StorageCommand) -> bool {
    match command {
        StorageCommand::SetReplicas { members, .. } => {
            job.builds.iter().any(|build| build.piece == Piece::Replica && members.contains(&build.server))
        }
        StorageCommand::Encode { .. } | StorageCommand::Replace { .. } => true,
        _ => false,
    }
}
