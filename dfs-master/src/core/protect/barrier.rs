//! Takes snapshots, one at a time. Writes bypass the master, so the tree must be quiet before the record is logged:
//!
//! 1. Delay new writers, and wait for the records that were proposed before.
//! 2. Pause the clients that buffer writes, until they have flushed.
//! 3. Issue no write capability, and finalize every chunk that an earlier one can still reach.
//! 4. Log the snapshot, and release the writers.
//!
//! Invariant (P2): when the record is applied, no capability allows a write to a chunk in the snapshot.

use std::collections::VecDeque;

use dfs_proto::ids::{ChunkId, Ino, LogIndex};
use dfs_proto::planted;
use dfs_proto::protect::SNAPSHOT_DEADLINE_MS;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::pauses::Pauses;
use super::{Refusal, Step, refusal};
use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::fs::freeze::Freeze;
use crate::core::state::protect::{NewSnapshot, ProtectCommand};

/// Snapshots that wait for their turn.
const QUEUE_MAX: usize = 256;
/// Writers are delayed for at most this long.
const FREEZE_MAX_MS: u64 = 30_000;
/// After a failure, writers get this long before the next snapshot delays them again.
const REST_MS: u64 = 2_000;
/// Chunks that are finalized at the same time.
const CHUNKS_AT_ONCE: usize = 4096;
/// The interval between attempts to finalize a chunk.
const RETRY_MS: u64 = 100;

#[derive(Debug)]
pub(super) struct Job {
    pub(super) snapshot: NewSnapshot,
    /// `None` for a scheduled snapshot.
    pub(super) caller: Option<Caller>,
    deadline: Micros,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// The tree is frozen, and the records up to `after` may still change it.
    Quiescing {
        after: LogIndex,
        chunks: Vec<(ChunkId, Micros)>,
    },
    Proposed,
}

#[derive(Debug, Default)]
pub(super) struct Barrier {
    /// The first is in progress.
    jobs: VecDeque<Job>,
    phase: Phase,
    pub(super) pauses: Pauses,
    is_awake: bool,
    rests_until: Micros,
}

impl Barrier {
    pub(super) fn wake(&mut self) {
        self.is_awake = true;
    }

    pub(super) fn queued(&self) -> impl Iterator<Item = &NewSnapshot> {
        self.jobs.iter().map(|job| &job.snapshot)
    }
}

impl Core {
    /// Queues a snapshot. A repeated request takes the place of the earlier one.
    pub(super) fn queue_snapshot(
        &mut self,
        snapshot: NewSnapshot,
        caller: Option<Caller>,
    ) -> Result<(), Status> {
        let barrier = &mut self.protection.barrier;
        let is_same =
            |job: &&mut Job| (job.snapshot.root, job.snapshot.token) == (snapshot.root, snapshot.token);
        if let Some(job) = barrier.jobs.iter_mut().find(is_same) {
            std::mem::replace(&mut job.caller, caller)
                .into_iter()
                .for_each(|old| self.fail(old, Status::Deadline));
            return Ok(());
        }
        if barrier.jobs.len() >= QUEUE_MAX {
            return Err(Status::Overloaded);
        }
        // The margin leaves time for the record and the reply.
        let deadline = self.now.mono.plus_ms(SNAPSHOT_DEADLINE_MS - SNAPSHOT_DEADLINE_MS / 6);
        barrier.jobs.push_back(Job { snapshot, caller, deadline });
        barrier.wake();
        Ok(())
    }

    /// Fails with `Recovering` while a tree is frozen. A restore could move a file with writers into it.
    pub(super) fn check_no_snapshot_in_progress(&self) -> Result<(), Status> {
        if matches!(self.protection.barrier.phase, Phase::Idle) { Ok(()) } else { Err(Status::Recovering) }
    }

    /// Lets the snapshot in progress continue after chunks were finalized.
    pub(crate) fn wake_snapshot(&mut self) {
        self.protection.barrier.wake();
    }

    /// Advances the snapshots as far as possible. Returns whether it may have proposed a record.
    pub(crate) fn snapshot_pump(&mut self) -> bool {
        let barrier = &mut self.protection.barrier;
        let is_blocked =
            matches!(barrier.phase, Phase::Quiescing { after, .. } if self.state.applied < after);
        let is_late = barrier.jobs.front().is_some_and(|job| self.now.mono >= job.deadline);
        if barrier.jobs.is_empty() || (is_blocked && !is_late) || !std::mem::take(&mut barrier.is_awake) {
            return false;
        }
        if let Err(refusal) = self.advance_snapshot() {
            self.protection.barrier.rests_until = self.now.mono.plus_ms(REST_MS);
            self.end_snapshot(Err(refusal));
        }
        true
    }

    fn advance_snapshot(&mut self) -> Result<(), Refusal> {
        let (now, barrier) = (self.now.mono, &mut self.protection.barrier);
        let Some(job) = barrier.jobs.front_mut() else { return Ok(()) };
        let root = job.snapshot.root;
        match barrier.phase {
            Phase::Proposed => Ok(()),
            _ if now >= job.deadline => Err(self.timeout_reason()),
            // A session that has not resumed since the election may buffer writes to any file.
            Phase::Idle if now < barrier.rests_until || !self.coherence.sessions().all_spoke() => Ok(()),
            Phase::Idle => {
                job.deadline = job.deadline.min(now.plus_ms(FREEZE_MAX_MS));
                barrier.phase = Phase::Quiescing { after: self.engine.last_proposal(), chunks: Vec::new() };
                barrier.wake();
                self.set_freeze(Some(Freeze { root, blocks_writes: false }));
                Ok(())
            }
            Phase::Quiescing { .. } => self.quiesce(root),
        }
    }

    fn timeout_reason(&self) -> Refusal {
        let why = match &self.protection.barrier.phase {
            Phase::Quiescing { chunks, .. } if !chunks.is_empty() => {
                format!(
                    "{} chunks could not be finalized in time; check `dfs status` and repeat",
                    chunks.len()
                )
            }
            Phase::Quiescing { .. } => {
                "clients could not flush their writes in time; check `dfs status` and repeat".to_owned()
            }
            Phase::Idle | Phase::Proposed => {
                "it waited too long for other snapshots, or for clients to reconnect; see `dfs session list`"
                    .to_owned()
            }
        };
        refusal(Status::TimedOut, format!("no snapshot was taken: {why}"))
    }

    fn quiesce(&mut self, root: Ino) -> Result<(), Refusal> {
        self.pause_writers(root);
        let is_flushed = self.drive_pauses();
        self.set_freeze(Some(Freeze { root, blocks_writes: is_flushed }));
        if !is_flushed || !self.finalize_pending() {
            return Ok(());
        }
        let (committed, writable) = self.writable_chunks(root);
        if !committed.is_empty() && !planted!(SnapshotSkipsFinalize) {
            let barrier = &mut self.protection.barrier;
            if let Phase::Quiescing { chunks, .. } = &mut barrier.phase {
                *chunks = committed.into_iter().map(|chunk| (chunk, Micros(0))).collect();
            }
            self.finalize_pending();
            return Ok(());
        }
        let ns = &self.state.ns;
        let Some(job) = self.protection.barrier.jobs.front() else { return Ok(()) };
        if !ns.intents().any(|(ino, _)| ns.is_below(root, ino)) {
            let unresponsive = self.protection.barrier.pauses.unresponsive();
            let snapshot = NewSnapshot { writable, unresponsive, ..job.snapshot.clone() };
            match self.propose_step(ProtectCommand::CreateSnapshot(snapshot), Step::Snapshot) {
                Ok(()) => self.protection.barrier.phase = Phase::Proposed,
                Err(Refusal(Status::Overloaded, _)) => {}
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(())
    }

    /// Returns the chunks below `root` that a client may still write: those within their file's size, and the others.
    fn writable_chunks(&self, root: Ino) -> (Vec<ChunkId>, Vec<ChunkId>) {
        let (mut committed, mut beyond) = (Vec::new(), Vec::new());
        for (chunk, meta) in self.state.chunks.open().filter(|(chunk, _)| self.may_be_written(*chunk)) {
            if !meta.index.is_spare() && meta.pointers().any(|slot| self.state.ns.is_below(root, slot.ino)) {
                if self.state.is_committed(chunk, &meta) { &mut committed } else { &mut beyond }.push(chunk);
            }
        }
        (committed, beyond)
    }

    /// Starts to finalize the next chunks that the snapshot waits for. Returns whether none is left.
    fn finalize_pending(&mut self) -> bool {
        let Phase::Quiescing { chunks, .. } = &mut self.protection.barrier.phase else { return false };
        let (mut pending, now) = (std::mem::take(chunks), self.now.mono);
        pending.retain(|(chunk, _)| {
            let meta = self
                .state
                .chunks
                .get(*chunk)
                .filter(|meta| meta.open && self.state.is_committed(*chunk, meta));
            meta.is_some() && self.may_be_written(*chunk)
        });
        let due = pending.iter_mut().take(CHUNKS_AT_ONCE).filter(|(_, due)| *due <= now);
        self.finalize_now(due.map(|(chunk, due)| {
            *due = now.plus_ms(RETRY_MS);
            *chunk
        }));
        let is_done = pending.is_empty();
        if let Phase::Quiescing { chunks, .. } = &mut self.protection.barrier.phase {
            *chunks = pending;
        }
        is_done
    }

    pub(super) fn snapshot_logged(&mut self, result: Result<(), Status>) {
        if result == Err(Status::Recovering) {
            // A commit or a truncation overtook the record.
            self.protection.barrier.phase = Phase::Quiescing { after: LogIndex(0), chunks: Vec::new() };
            self.protection.barrier.wake();
        } else {
            self.end_snapshot(result.map_err(super::snapshots::explain));
        }
    }

    fn end_snapshot(&mut self, result: Result<(), Refusal>) {
        self.set_freeze(None);
        self.end_pauses();
        let barrier = &mut self.protection.barrier;
        barrier.phase = Phase::Idle;
        barrier.wake();
        if let Some(job) = barrier.jobs.pop_front() {
            self.report_snapshot(&job, result);
        }
    }

    /// Returns the caller of the snapshot in progress.
    pub(crate) fn snapshot_caller(&self) -> Option<Caller> {
        self.protection.barrier.jobs.front()?.caller
    }
}
