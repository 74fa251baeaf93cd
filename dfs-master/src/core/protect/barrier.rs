//! Takes snapshots, one at a time. Writes bypass the master, so the tree must be quiet before the record is logged:
//!
//! 1. Delay new writers, and wait for the records that were proposed before.
//! 2. Recall the directory grants, and pause the clients that buffer writes, until they have flushed.
//! 3. Issue no write capability, and finalize or suspend every chunk that an earlier one can still reach.
//! 4. Log the snapshot, and release the writers.
//!
//! Invariant (P2): when the record is applied, no capability allows a write to a chunk in the snapshot.

use std::collections::VecDeque;

use dfs_proto::admin::Severity;
use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::protect::SNAPSHOT_DEADLINE_MS;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::finalizing::Finalizing;
use super::pauses::Pauses;
use super::{Refusal, Step, refusal};
use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::fs::freeze::Freeze;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::namespace::Authority;
use crate::core::state::protect::{NewSnapshot, ProtectCommand};

/// Snapshots that wait for their turn.
const QUEUE_MAX: usize = 256;
/// Writers are delayed for at most this long.
const FREEZE_MAX_MS: u64 = 30_000;
/// After a failure, writers get this long before the next snapshot delays them again.
const REST_MS: u64 = 2_000;
/// A snapshot waits at most this long for the leases of unresponsive servers before it delays writers.
const PREPARE_MAX_MS: u64 = 10_000;
/// A server that has sent no heartbeat for this long may be about to lose its lease.
const UNRESPONSIVE_MS: u64 = 2_000;

#[derive(Debug)]
pub(super) struct Job {
    pub(super) snapshot: NewSnapshot,
    authority: Authority,
    /// `None` for a scheduled snapshot.
    pub(super) caller: Option<Caller>,
    deadline: Micros,
    /// When it could first have begun.
    turn: Option<Micros>,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// The tree is frozen, and the records up to `after` may still change it.
    Quiescing {
        after: LogIndex,
    },
    Proposed,
}

#[derive(Debug, Default)]
pub(super) struct Barrier {
    /// The first is in progress.
    jobs: VecDeque<Job>,
    phase: Phase,
    pub(super) pauses: Pauses,
    pub(super) chunks: Finalizing,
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
        authority: Authority,
        caller: Option<Caller>,
    ) -> Result<(), Status> {
        let barrier = &mut self.protection.barrier;
        let is_same =
            |job: &&mut Job| (job.snapshot.root, job.snapshot.token) == (snapshot.root, snapshot.token);
        if let Some(job) = barrier.jobs.iter_mut().find(is_same) {
            if let Some(old) = std::mem::replace(&mut job.caller, caller) {
                self.fail(old, Status::Deadline);
            }
            return Ok(());
        }
        if barrier.jobs.len() >= QUEUE_MAX {
            return Err(Status::Overloaded);
        }
        // The margin leaves time for the record and the reply.
        let deadline = self.now.mono.plus_ms(SNAPSHOT_DEADLINE_MS - SNAPSHOT_DEADLINE_MS / 6);
        barrier.jobs.push_back(Job { snapshot, authority, caller, deadline, turn: None });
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
        let is_blocked = matches!(barrier.phase, Phase::Quiescing { after } if self.state.applied < after);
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
            Phase::Idle if now < barrier.rests_until || !self.coherence.sessions().all_resumed() => Ok(()),
            Phase::Idle => {
                let may_wait = now.ms_since(*job.turn.get_or_insert(now)) < PREPARE_MAX_MS;
                self.awaits_truncation(root)?;
                if may_wait && self.awaits_lease(root) {
                    return Ok(());
                }
                let barrier = &mut self.protection.barrier;
                if let Some(job) = barrier.jobs.front_mut() {
                    job.deadline = job.deadline.min(now.plus_ms(FREEZE_MAX_MS));
                }
                barrier.phase = Phase::Quiescing { after: self.engine.last_proposal() };
                barrier.wake();
                self.fs.set_freeze(Some(Freeze { root, blocks_writes: false }));
                Ok(())
            }
            Phase::Quiescing { .. } => self.quiesce(root),
        }
    }

    /// Returns whether an open chunk below `root` is on a server that does not respond and still has its lease. Only
    /// the lease's end lets the chunk continue, and writers need not wait for that.
    fn awaits_lease(&self, root: Ino) -> bool {
        let now = self.now.mono;
        let unresponsive = self.cluster.servers().iter().filter(|(server, live)| {
            let responds =
                self.cluster.servers().is_up(*server, now) && now.ms_since(live.heard) < UNRESPONSIVE_MS;
            !responds && !live.lease.is_over(now)
        });
        let unresponsive: Vec<ServerNum> = unresponsive.map(|(server, _)| server).collect();
        !unresponsive.is_empty()
            && self.state.chunks.open().any(|(chunk, meta)| {
                unresponsive.iter().any(|server| meta.layout.is_held_by(*server))
                    && self.is_writable_below(root, chunk, &meta)
            })
    }

    /// Returns whether a file below `root` is being truncated.
    ///
    /// # Errors
    /// If such a truncation cannot end.
    fn awaits_truncation(&self, root: Ino) -> Result<bool, Refusal> {
        let mut awaits = false;
        for (ino, intent) in self.state.ns.intents().filter(|(ino, _)| self.state.ns.is_below(root, *ino)) {
            let chunk = intent.boundary.chunk;
            if self.fs.truncations().zeroing_obstacle(&self.state, ino) == Some(Status::NoSpace) {
                let why =
                    format!("no snapshot was taken: the truncation of inode {ino} waits for disk space");
                return Err(refusal(Status::NoSpace, why));
            }
            if self.state.chunks.get(chunk).is_some_and(|meta| {
                self.replicas().is_unavailable(chunk, &meta)
                    || self.is_unrecoverable(chunk, &meta, intent.boundary.from)
            }) {
                let why = format!(
                    "no snapshot was taken: the truncation of inode {ino} waits for an unavailable chunk; see `dfs damaged`"
                );
                return Err(refusal(Status::TimedOut, why));
            }
            awaits = true;
        }
        Ok(awaits)
    }

    fn timeout_reason(&self) -> Refusal {
        let pending = self.protection.barrier.chunks.pending.len();
        let why = match &self.protection.barrier.phase {
            Phase::Quiescing { .. } if pending > 0 => {
                format!("{pending} chunks could not be finalized in time; check `dfs status` and repeat")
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
        let awaits_truncation = self.awaits_truncation(root)?;
        self.pause_writers(root);
        let is_flushed = self.drive_pauses() & self.recall_dir_grants(root);
        self.fs.set_freeze(Some(Freeze { root, blocks_writes: is_flushed }));
        if !is_flushed {
            // A suspended chunk may be recovered and get a write capability now.
            self.protection.barrier.chunks = Finalizing::default();
        }
        if !is_flushed || !self.finalize_pending() {
            return Ok(());
        }
        let (committed, writable) = self.writable_chunks(root);
        if !committed.is_empty() && !planted!(SnapshotSkipsFinalize) {
            self.protection.barrier.chunks.add(committed);
            self.finalize_pending();
            return Ok(());
        }
        let Some(job) = self.protection.barrier.jobs.front() else { return Ok(()) };
        if !awaits_truncation {
            let unresponsive = self.protection.barrier.pauses.unresponsive();
            let snapshot = NewSnapshot { writable, unresponsive, ..job.snapshot.clone() };
            let command = match job.authority {
                Authority::User => ProtectCommand::CreateUserSnapshot(snapshot, job.snapshot.creator),
                Authority::Root => ProtectCommand::CreateSnapshot(snapshot),
                Authority::Admin => ProtectCommand::CreateAdminSnapshot(snapshot),
            };
            match self.propose_step(command, Step::Snapshot) {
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
        let suspended = &self.protection.barrier.chunks.suspended;
        for (chunk, meta) in self.state.chunks.open() {
            if self.is_writable_below(root, chunk, &meta) && !suspended.contains(&chunk) {
                if self.state.is_committed(chunk, &meta) { &mut committed } else { &mut beyond }.push(chunk);
            }
        }
        (committed, beyond)
    }

    fn is_writable_below(&self, root: Ino, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.replication.finalizer().may_be_written(chunk)
            && !meta.index.is_spare()
            && meta.slots().any(|slot| self.state.ns.is_below(root, slot.ino))
    }

    pub(super) fn snapshot_logged(&mut self, result: Result<(), Status>) {
        if result == Err(Status::Recovering) {
            // A commit or a truncation overtook the record.
            self.protection.barrier.phase = Phase::Quiescing { after: LogIndex(0) };
            self.protection.barrier.wake();
        } else {
            self.end_snapshot(result.map_err(super::snapshots::explain));
        }
    }

    fn end_snapshot(&mut self, result: Result<(), Refusal>) {
        self.fs.set_freeze(None);
        self.end_pauses();
        let barrier = &mut self.protection.barrier;
        barrier.phase = Phase::Idle;
        barrier.wake();
        let suspended = std::mem::take(&mut barrier.chunks).suspended.len();
        if let Some(job) = barrier.jobs.pop_front() {
            if suspended > 0 && result.is_ok() {
                let message = format!(
                    "{}: {suspended} chunks of the snapshot were unavailable and could not be synced; see `dfs damaged`",
                    self.path_label(job.snapshot.root)
                );
                self.event(Severity::Warning, "snapshot-created", &message);
            }
            self.report_snapshot(&job, result);
        }
    }

    /// Returns the caller of the snapshot in progress.
    pub(crate) fn snapshot_caller(&self) -> Option<Caller> {
        self.protection.barrier.jobs.front()?.caller
    }
}
