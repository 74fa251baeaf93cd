//! Erasure coding: encodes cold chunks, repairs and moves fragments, and builds replicas of coded chunks.
//!
//! Owns the queue of chunks with such work, and the jobs in progress. May use `replication` and the folders below it, which
//! mark the chunks to examine. [`plan`] decides what a chunk needs, and [`jobs`] carries it out.
//!
//! Invariants E1 to E3 hold: see `docs/design/erasure-coding.md`.

mod builds;
pub(crate) mod jobs;
mod plan;
mod report;
mod targets;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::jobs::{Failed, Job, Kind};
pub(crate) use self::plan::Task;
use crate::core::Core;
use crate::core::replication::context;
use crate::core::replication::ranked_queue::{Key, RankedQueue};
use crate::core::state::command::FinalizedChunk;

/// Most chunks queued, and most with a recorded failure. A later scan finds the others.
const QUEUED_MAX: usize = 65_536;
/// Most chunks that a tick takes into the queue, and most that it tries to start.
const EXAMINED_MAX: usize = 2048;
const TRIED_MAX: usize = 128;
/// The first and the longest pause after a chunk's job has failed.
const RETRY_MIN_MS: u64 = 500;
const RETRY_MAX_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(crate) struct Coding {
    /// Ordered by [`Task::rank`].
    queue: RankedQueue,
    jobs: BTreeMap<ChunkId, Job>,
    next_job: u64,
    failures: BTreeMap<ChunkId, Failure>,
    /// Chunks to examine again at these times.
    retries: BTreeSet<(Micros, ChunkId)>,
    /// A `Discard` of reserved fragments is proposed.
    is_discarding: bool,
}

/// The last of a chunk's consecutive failed jobs.
#[derive(Clone, Copy, Debug)]
struct Failure {
    kind: Kind,
    tries: u32,
    until: Micros,
    status: Status,
    /// The server whose build failed.
    server: Option<ServerNum>,
}

/// The result of an attempt to start a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Start {
    Begun,
    /// A limit or the budget delays the job.
    Later,
    /// The job lacks servers or space. The scan offers its chunk again.
    Impossible,
}

impl Coding {
    pub(crate) fn is_running(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    /// Drops the state of a chunk, except its job, which notices the change itself.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.queue.remove(chunk);
        self.failures.remove(&chunk);
    }

    fn take_job_if(&mut self, chunk: ChunkId, is_meant: impl Fn(&Job) -> bool) -> Option<Job> {
        self.jobs.get(&chunk).is_some_and(is_meant).then(|| self.jobs.remove(&chunk))?
    }

    fn retry_at(&mut self, chunk: ChunkId, at: Micros) {
        if self.retries.len() < QUEUED_MAX {
            self.retries.insert((at, chunk));
        }
    }

    fn note_failure(&mut self, chunk: ChunkId, kind: Kind, (status, server): Failed, now: Micros) {
        if self.failures.len() >= QUEUED_MAX {
            self.failures.pop_first();
        }
        let last = self.failures.get(&chunk).filter(|failure| failure.kind == kind);
        let tries = last.map_or(1, |failure| failure.tries.saturating_add(1));
        let until = now.plus_ms((RETRY_MIN_MS << (tries - 1).min(16)).min(RETRY_MAX_MS));
        self.failures.insert(chunk, Failure { kind, tries, until, status, server });
        self.retry_at(chunk, until);
    }
}

impl Core {
    /// Advances the jobs, and starts the repairs that are more urgent than any re-replication.
    pub(crate) fn coding_tick(&mut self) {
        if self.engine.hold().is_active() {
            return;
        }
        self.replication.expire_departures(context!(self));
        let running: Vec<ChunkId> = self.coding.jobs.keys().copied().collect();
        running.into_iter().for_each(|chunk| self.advance_job(chunk));
        self.discard_unused_fragments();
        while let Some(&(at, chunk)) = self.coding.retries.first().filter(|(at, _)| *at <= self.now.mono) {
            self.coding.retries.remove(&(at, chunk));
            self.replication.mark_for_coding(chunk);
        }
        for chunk in self.replication.take_marked(EXAMINED_MAX) {
            let meta = self.state.chunks.get(chunk).filter(|_| !self.coding.is_running(chunk));
            match meta.and_then(|meta| self.tasks(chunk, &meta).first().map(Task::rank)) {
                Some(rank) => self.coding.queue.insert(chunk, rank, QUEUED_MAX),
                None => self.coding.queue.remove(chunk),
            }
        }
        if let Some(rank) = self.replication.backfills().first_rank() {
            self.start_queued(rank);
        }
    }

    /// Queues newly finalized chunks whose files have a cold layout, which may apply at once.
    pub(crate) fn offer_finalized(&mut self, chunks: &[FinalizedChunk]) {
        if self.state.ns.settings.is_empty() {
            return;
        }
        for FinalizedChunk { chunk, .. } in chunks {
            if self.state.chunks.get(*chunk).is_some_and(|meta| self.wanted_code(&meta).is_ok()) {
                self.replication.mark_for_coding(*chunk);
            }
        }
    }

    /// Starts the queued jobs up to a rank, as far as the limits allow.
    pub(crate) fn start_queued(&mut self, last_rank: usize) {
        if let Some((rank, next)) = self.start_from((0, ChunkId(0)), last_rank) {
            let stop = self.start_from(self.coding.queue.begin_turn((rank, next), rank), rank);
            self.coding.queue.end_turn(stop);
        }
    }

    /// Starts jobs within one budget of visits. Returns the key at which that ran out.
    fn start_from(&mut self, first: Key, last_rank: usize) -> Option<Key> {
        let mut is_conversion_delayed = self.engine.hold().is_active();
        let visits_end = self.cluster.visits_end();
        for (rank, chunk) in self.coding.queue.keys(first, last_rank, TRIED_MAX) {
            if is_conversion_delayed && rank == plan::CONVERSION_RANK {
                break;
            }
            if self.cluster.visits() >= visits_end {
                return Some((rank, chunk));
            }
            match self.start_next(chunk) {
                // The next ones would meet the same budget.
                Start::Later => {
                    is_conversion_delayed |= rank == plan::CONVERSION_RANK && !self.has_conversion_capacity()
                }
                Start::Begun | Start::Impossible => self.coding.queue.remove(chunk),
            }
        }
        None
    }

    /// Starts the first of the chunk's tasks that is possible.
    fn start_next(&mut self, chunk: ChunkId) -> Start {
        let Some(meta) = self.state.chunks.get(chunk).filter(|_| !self.coding.is_running(chunk)) else {
            return Start::Impossible;
        };
        let failure = self.coding.failures.get(&chunk).filter(|failure| self.now.mono < failure.until);
        let pause = failure.map(|failure| failure.kind);
        // Only a failed repair delays the next repair, which comes after the dropping of lost replicas.
        let is_due = |task: &Task| match task {
            Task::DropReplicas(_) => true,
            Task::Repair { .. } => pause != Some(Kind::Repair),
            _ => pause.is_none(),
        };
        let due = self.tasks(chunk, &meta).into_iter().filter(is_due);
        let mut starts = due.map(|task| self.start_task(chunk, &meta, task));
        starts.find(|start| *start != Start::Impossible).unwrap_or(Start::Impossible)
    }
}
