//! The table of comparisons in progress, and their recent results.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{COMMAND_BATCH, ReplicaHash};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpenNum, ServerNum};
use dfs_proto::units::Micros;

use crate::core::state::chunks::ChunkMeta;

/// No further comparison is accepted on demand while this many are in progress.
const JOBS_MAX: usize = 8192;
const RESULTS_MAX: usize = 65_536;
/// How long a comparison's result is reused: if the replicas were equal, and if it failed.
const EQUAL_MS: u64 = 3_600_000;
const FAILED_MS: u64 = 30_000;
/// The pause before a job's next attempt, and the most attempts that read the replicas.
const RETRY_MS: u64 = 1_000;
const ATTEMPTS_MAX: u32 = 3;
/// The longest pause before another job for a chunk whose hashes differed.
const SUSPECT_PAUSE_MAX_MS: u64 = 3_600_000;

/// Who waits for a comparison. Later variants go first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Reason {
    Periodic,
    First,
    Forced,
    Demanded,
    /// The repair of a lost replica.
    Repair,
}

impl Reason {
    pub(super) fn is_paced(self) -> bool {
        !matches!(self, Reason::Forced | Reason::Repair)
    }

    /// Returns how many pauses a job waits for a chunk whose members do not all serve. The periodic pass waits for a reboot, because
    /// it returns to the chunk only after weeks.
    fn waits_max(self) -> u32 {
        if self == Reason::Periodic { 600 } else { 10 }
    }
}

/// The state of a comparison that other work depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Compared {
    Equal,
    Pending,
    /// The replicas cannot be compared now, or have an unresolved conflict.
    Failed,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Waits for all members to serve.
    Waiting,
    /// The members of this configuration hash their replicas. Those that have not done so are `Postponed`.
    Hashing((ChunkVersion, ConfigNum), Vec<(ServerNum, ReplicaHash)>),
    /// The chunk needs a recovery, which compares or repairs its blocks.
    Suspect,
    /// The primary completes its writes in flight.
    Pausing,
    Recovering,
    /// This server checks a stripe.
    Checking(ServerNum),
    /// The stripe has failed its check, and is to be checked without this fragment.
    Locating(u8),
}

#[derive(Debug)]
struct Job {
    reason: Reason,
    step: Step,
    not_before: Micros,
    waits: u32,
    attempts: u32,
}

/// A chunk whose hashes differed. It gets one job after another, until a comparison succeeds.
#[derive(Debug, Default)]
struct Suspect {
    pause_ms: u64,
    due: Micros,
    is_reported: bool,
}

/// The replicas that one server hashes in one call.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) reason: Reason,
    pub(super) chunks: Vec<(ChunkId, ChunkVersion)>,
}

#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    jobs: BTreeMap<ChunkId, Job>,
    /// The number and the batch of each server's outstanding call.
    calls: BTreeMap<ServerNum, (u64, Batch)>,
    last_call: u64,
    suspects: BTreeMap<ChunkId, Suspect>,
    /// The jobs that have failed since a forced pass began.
    pub(super) failures: u64,
    /// The failed jobs of the periodic pass that are not reported yet.
    pub(super) skipped: u64,
    /// For demanded comparisons: the write epoch in which the replicas were equal, if they were, and when the result expires.
    results: BTreeMap<ChunkId, (Option<OpenNum>, Micros)>,
}

impl Comparisons {
    pub(super) fn add(&mut self, chunk: ChunkId, reason: Reason) {
        let new = Job { reason, step: Step::Waiting, not_before: Micros(0), waits: 0, attempts: 0 };
        let job = self.jobs.entry(chunk).or_insert(new);
        job.reason = job.reason.max(reason);
    }

    /// Returns whether the chunk's hashes differed, and its next job is not due.
    pub(super) fn is_deferred(&self, chunk: ChunkId, now: Micros) -> bool {
        self.suspects.get(&chunk).is_some_and(|suspect| now < suspect.due)
    }

    /// Returns whether the chunk's replicas are known to differ, so that it gets jobs at its own pace.
    pub(crate) fn is_known_to_differ(&self, chunk: ChunkId) -> bool {
        self.suspects.contains_key(&chunk)
    }

    pub(super) fn resume_suspects(&mut self, now: Micros) {
        let due = self.suspects.iter().filter(|(_, suspect)| now >= suspect.due).map(|(chunk, _)| *chunk);
        for chunk in due.take(JOBS_MAX.saturating_sub(self.jobs.len())).collect::<Vec<_>>() {
            self.add(chunk, Reason::First);
        }
    }

    fn suspect(&mut self, chunk: ChunkId) -> Option<&mut Suspect> {
        (self.suspects.len() < RESULTS_MAX || self.suspects.contains_key(&chunk))
            .then(|| self.suspects.entry(chunk).or_default())
    }

    /// Returns whether this is the first report that the chunk's conflict cannot be logged.
    pub(crate) fn note_reported(&mut self, chunk: ChunkId) -> bool {
        self.suspect(chunk).is_some_and(|suspect| !std::mem::replace(&mut suspect.is_reported, true))
    }

    /// Has a recovery compare the chunk's blocks, and repair its decided conflicts.
    pub(crate) fn repair(&mut self, chunk: ChunkId) {
        if !self.is_suspect(chunk) {
            self.add(chunk, Reason::Forced);
            self.set_step(chunk, Step::Suspect);
        }
    }

    /// Returns a recent result, or else starts a comparison.
    pub(super) fn demand(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        reason: Reason,
        now: Micros,
    ) -> Compared {
        match self.results.get(&chunk).filter(|(_, until)| now < *until) {
            _ if self.is_deferred(chunk, now) => return Compared::Failed,
            Some((None, _)) => return Compared::Failed,
            Some((Some(epoch), _)) if *epoch == meta.open_num => return Compared::Equal,
            _ if self.jobs.len() < JOBS_MAX || self.is_running(chunk) => self.add(chunk, reason),
            _ => {}
        }
        Compared::Pending
    }

    pub(super) fn is_running(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    /// Returns whether a recovery must compare the chunk's blocks, whatever the sequence numbers say.
    pub(crate) fn is_suspect(&self, chunk: ChunkId) -> bool {
        let step = self.jobs.get(&chunk).map(|job| &job.step);
        matches!(step, Some(Step::Suspect | Step::Pausing | Step::Recovering))
    }

    pub(super) fn is_pausing(&self, chunk: ChunkId) -> bool {
        self.jobs.get(&chunk).is_some_and(|job| job.step == Step::Pausing)
    }

    /// Counts the jobs that hold up their chunk's writes.
    pub(super) fn count_paused(&self) -> usize {
        self.jobs.values().filter(|job| matches!(job.step, Step::Pausing | Step::Recovering)).count()
    }

    /// Returns the servers that are checking a stripe.
    pub(super) fn checkers(&self) -> BTreeSet<ServerNum> {
        let checker = |job: &Job| if let Step::Checking(server) = job.step { Some(server) } else { None };
        self.jobs.values().filter_map(checker).collect()
    }

    pub(super) fn suspects(&self) -> impl Iterator<Item = ChunkId> {
        self.suspects.keys().copied()
    }

    /// Returns the jobs that wait for no reply, with their steps.
    pub(super) fn due(&self, now: Micros) -> Vec<(ChunkId, Step)> {
        let is_due = |job: &Job| match &job.step {
            Step::Hashing(_, hashes) => hashes.iter().all(|(_, hash)| *hash != ReplicaHash::Postponed),
            Step::Pausing | Step::Checking(_) => false,
            Step::Waiting | Step::Suspect | Step::Recovering | Step::Locating(_) => now >= job.not_before,
        };
        let due = self.jobs.iter().filter(|(_, job)| is_due(job));
        due.map(|(chunk, job)| (*chunk, job.step.clone())).collect()
    }

    pub(super) fn set_step(&mut self, chunk: ChunkId, step: Step) {
        if step == Step::Suspect {
            self.results.remove(&chunk);
            self.suspect(chunk);
        }
        self.jobs.entry(chunk).and_modify(|job| job.step = step);
    }

    /// Returns whether the job's current attempt is its last.
    pub(super) fn is_last_attempt(&self, chunk: ChunkId) -> bool {
        self.jobs.get(&chunk).is_some_and(|job| job.attempts + 1 >= ATTEMPTS_MAX)
    }

    /// Repeats the job's step after a pause, or fails the job if it has waited long enough.
    pub(super) fn wait(&mut self, chunk: ChunkId, now: Micros) {
        let Some(job) = self.jobs.get_mut(&chunk) else { return };
        (job.waits, job.not_before) = (job.waits + 1, now.plus_ms(RETRY_MS));
        if job.waits > job.reason.waits_max() || job.attempts >= ATTEMPTS_MAX {
            self.failures += u64::from(job.reason >= Reason::Forced);
            self.skipped += u64::from(job.reason == Reason::Periodic);
            self.back_off(chunk, now);
        }
    }

    /// Ends the chunk's job without a result. If its hashes differed, doubles the pause before the next one.
    pub(super) fn back_off(&mut self, chunk: ChunkId, now: Micros) {
        if let Some(suspect) = self.suspects.get_mut(&chunk) {
            suspect.pause_ms = (2 * suspect.pause_ms).clamp(FAILED_MS, SUSPECT_PAUSE_MAX_MS);
            suspect.due = now.plus_ms(suspect.pause_ms);
        }
        self.end_job(chunk, None, now);
    }

    /// Counts a failed attempt, and continues with `step` after a pause.
    pub(super) fn retry(&mut self, chunk: ChunkId, step: Step, now: Micros) {
        self.jobs.entry(chunk).and_modify(|job| (job.step, job.attempts) = (step, job.attempts + 1));
        self.wait(chunk, now);
    }

    /// Ends the comparison of a chunk whose replicas are equal in the write epoch `equal_in`, or that was deleted.
    pub(super) fn finish(&mut self, chunk: ChunkId, equal_in: Option<OpenNum>, now: Micros) {
        self.suspects.remove(&chunk);
        self.end_job(chunk, equal_in, now);
    }

    fn end_job(&mut self, chunk: ChunkId, equal_in: Option<OpenNum>, now: Micros) {
        self.results.remove(&chunk);
        if self.jobs.remove(&chunk).is_some_and(|job| job.reason >= Reason::Demanded) {
            if self.results.len() >= RESULTS_MAX {
                self.results.clear();
            }
            let valid_ms = if equal_in.is_some() { EQUAL_MS } else { FAILED_MS };
            self.results.insert(chunk, (equal_in, now.plus_ms(valid_ms)));
        }
    }

    /// Returns the most urgent replicas of each server that has no outstanding call.
    pub(super) fn next_batches(&self) -> BTreeMap<ServerNum, Batch> {
        let mut batches = BTreeMap::new();
        for (chunk, &Job { reason, ref step, .. }) in &self.jobs {
            let Step::Hashing((version, _), hashes) = step else { continue };
            let unhashed = hashes.iter().filter(|(_, hash)| *hash == ReplicaHash::Postponed);
            for (server, _) in unhashed.filter(|(server, _)| !self.calls.contains_key(server)) {
                let batch = batches.entry(*server).or_insert(Batch { reason, chunks: Vec::new() });
                if reason > batch.reason {
                    *batch = Batch { reason, chunks: Vec::new() };
                }
                if reason == batch.reason && batch.chunks.len() < COMMAND_BATCH {
                    batch.chunks.push((*chunk, *version));
                }
            }
        }
        batches
    }

    /// Records a call, and returns its number.
    pub(super) fn begin_call(&mut self, server: ServerNum, batch: Batch) -> u64 {
        self.last_call += 1;
        self.calls.insert(server, (self.last_call, batch));
        self.last_call
    }

    /// Ends the calls to the servers that pass `is_lost`, without results.
    pub(super) fn end_calls(&mut self, is_lost: impl Fn(ServerNum) -> bool) {
        let calls = self.calls.iter().map(|(server, (number, _))| (*server, *number));
        for (server, number) in calls.filter(|(server, _)| is_lost(*server)).collect::<Vec<_>>() {
            self.end_call(server, number, &[]);
        }
    }

    /// Records the results of a call. The replicas without one are unavailable.
    pub(super) fn end_call(&mut self, server: ServerNum, number: u64, results: &[ReplicaHash]) {
        let Some((_, (_, batch))) = self.calls.extract_if(server..=server, |_, call| call.0 == number).next()
        else {
            return;
        };
        for (at, (chunk, asked)) in batch.chunks.iter().enumerate() {
            if let Some(Job { step: Step::Hashing((version, _), hashes), .. }) = self.jobs.get_mut(chunk)
                && let Some((_, hash)) =
                    hashes.iter_mut().find(|(member, _)| *member == server && version == asked)
            {
                *hash = results.get(at).copied().unwrap_or(ReplicaHash::Unavailable);
            }
        }
    }
}
