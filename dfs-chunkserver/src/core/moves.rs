//! Moves replicas between this server's disks: to even out their usage, to drain one, and to make room for a writer.
//! [`plan`] starts the moves for which nobody waits. The master takes no part, and clients keep reading.
//!
//! 1. Hold the replica's further disk operations, and wait for those in flight.
//! 2. Copy its blocks to a file that is not yet a replica, verifying each, and sync it.
//! 3. Make the copy a durable replica. Reads go to it from now on.
//! 4. Remove the original durably, and then release the held operations.
//!
//! Invariant: while both disks may have the replica, neither changes. A start that finds both can therefore keep either, and
//! repeats step 4. If step 3 or 4 fails, the replica refuses writes until the other copy is removed or outdated. Before step 3, a
//! move can be abandoned at any time. May use `faults` and the layers below it.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::chunk::Range;
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{IO_MAX, Micros};

use self::plan::Planner;
use crate::core::Core;
use crate::core::io::{DiskDone, DiskIx, DiskOp, Input};
use crate::core::replica::{MemberState, Replica};
use crate::core::work::DiskWork;
use crate::core::work::timers::Timer;
use crate::store::Exported;

/// The bytes copied in one step while operations wait. Other moves take short steps, so that reads get in between.
const URGENT_STEP: u32 = 8 << 20;
/// Operations wait this long for a move. A disk that copies a chunk more slowly is of no use to a writer.
const URGENT_MS: u64 = 20_000;
/// After a failed move, the replica's writers go without another for this long. A failed removal is repeated as often.
/// After an interrupted move, they retry for this long.
const RETRY_MS: u64 = 5_000;
/// A fence that interrupts a move later than this counts as its failure. The move's slowness may have caused the fence, and would again.
const SLOW_MS: u64 = 1_000;
/// Most moves that make room on one disk at once. More would share its bandwidth until all miss their deadline.
const FOR_SPACE_MAX: usize = 4;
/// Most moves in progress.
const MOVES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Moves {
    running: BTreeMap<ChunkId, Move>,
    /// When the last move of each replica failed, for [`RETRY_MS`].
    failed: BTreeMap<ChunkId, Micros>,
    /// The replicas that moves have released, each with its parked requests.
    released: Vec<(ChunkId, Vec<Input>)>,
    planner: Planner,
}

#[derive(Debug)]
struct Move {
    from: DiskIx,
    to: DiskIx,
    reason: Reason,
    /// Set if operations wait for the move, until this time. Otherwise it is abandoned for the first one.
    urgent_until: Option<Micros>,
    /// When it was abandoned, unless it failed.
    interrupted_at: Option<Micros>,
    phase: Phase,
    /// The size of its data; `None` until that is known.
    bytes: Option<u64>,
    parked: Vec<Input>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reason {
    Balance,
    Drain,
    /// A write or a clone does not fit on the replica's disk, or a clone would be smaller on another.
    Space,
    /// The start found the replica on both disks.
    Duplicate,
}

#[derive(Debug)]
enum Phase {
    /// Earlier operations are in flight.
    Waiting,
    /// The source disk describes the replica.
    Exporting,
    /// The blocks before `next` are being read or staged.
    Copying { replica: Arc<Exported>, next: u32 },
    /// The copy is being synced.
    Syncing(Arc<Exported>),
    /// The copy becomes a durable replica.
    Importing,
    /// The original is being removed.
    Evicting,
    /// The replica is released but refuses writes, because `from` may still have a copy of this version. The time of the next
    /// removal is `None` while one is in flight.
    Frozen { version: ChunkVersion, retry_at: Option<Micros> },
    /// The replica is released, and the move's last operation is in flight.
    Abandoned,
    /// The partial copy is being removed.
    Cleaning,
}

impl Phase {
    fn holds(&self) -> bool {
        !matches!(self, Phase::Frozen { .. } | Phase::Abandoned | Phase::Cleaning)
    }
}

/// Returns whether the replica's file is neither being built nor in doubt.
fn may_move(replica: &Replica) -> bool {
    replica.has_file
        && !matches!(replica.state, MemberState::Learner | MemberState::Fenced | MemberState::Failed)
}

impl Core {
    /// Starts a move, unless the replica is in a state that excludes one.
    fn begin_move(&mut self, now: Micros, chunk: ChunkId, to: DiskIx, reason: Reason, urgent: bool) -> bool {
        let is_possible = self.moves.running.len() < MOVES_MAX
            && !self.moves.running.contains_key(&chunk)
            && self.moves.failed.get(&chunk).is_none_or(|at| now.ms_since(*at) >= RETRY_MS)
            && !self.replicas.has_older(chunk)
            // A clone's second operation must go to the disk of its first.
            && !self.work.in_flight(chunk).any(|work| matches!(work, DiskWork::Clone(_)));
        let replica = self.replicas.get(&chunk).filter(|replica| is_possible && may_move(replica));
        let Some(from) = replica.map(|replica| replica.disk).filter(|from| !self.disks.has_failed(*from))
        else {
            return false;
        };
        self.track_move(chunk, from, to, reason);
        if urgent {
            self.make_urgent(now, chunk);
        }
        true
    }

    fn track_move(&mut self, chunk: ChunkId, from: DiskIx, to: DiskIx, reason: Reason) {
        // Fences, finalizations and deletions wait for the count to fall to 0, or are refused.
        self.replicas.get_mut(&chunk).into_iter().for_each(|replica| replica.disk_ops += 1);
        if !planted!(MovedUnheld) {
            self.work.hold(chunk);
        }
        let (phase, parked) = (Phase::Waiting, Vec::new());
        let running =
            Move { from, to, reason, urgent_until: None, interrupted_at: None, phase, bytes: None, parked };
        self.moves.running.insert(chunk, running);
    }

    fn make_urgent(&mut self, now: Micros, chunk: ChunkId) {
        if let Some(running) = self.moves.running.get_mut(&chunk).filter(|it| it.urgent_until.is_none()) {
            running.urgent_until = Some(now.plus_ms(URGENT_MS));
            self.timers.add(now.plus_ms(URGENT_MS), Timer::MoveDeadline);
        }
    }

    /// Completes the moves that the previous process left with a replica on both disks.
    pub(crate) fn resume_moves(&mut self) {
        for (chunk, from) in self.replicas.take_duplicates() {
            if let Some(to) = self.disk_of(chunk) {
                self.track_move(chunk, from, to, Reason::Duplicate);
            }
        }
    }

    /// Moves a replica to a disk with room, if its own disk refuses to grow it. Returns whether it is moving.
    ///
    /// # Errors
    /// `Overloaded` if it can move once other moves, or its previous one, have ended.
    pub(crate) fn make_room(&mut self, now: Micros, chunk: ChunkId) -> Result<bool, Status> {
        let from = self.disk_of(chunk).filter(|from| self.disks.check_space(*from).is_err());
        let Some(from) = from else { return Ok(false) };
        if self.is_moving(chunk) {
            self.make_urgent(now, chunk);
            return Ok(true);
        }
        let Some(to) = self.best_target(from, |_| true) else { return Ok(false) };
        // A recovery has given the replica a disk before its first write. It has nothing to copy.
        let is_unwritten = |it: &&mut Replica| !it.has_file && it.disk_ops == 0 && !it.learner;
        if let Some(replica) = self.replicas.get_mut(&chunk).filter(is_unwritten) {
            replica.disk = to;
            return Ok(false);
        }
        // The replica's previous move may still be removing a partial copy. The bound is for a disk that hangs meanwhile.
        let interrupted_at = self.moves.running.get(&chunk).and_then(|it| it.interrupted_at);
        if self.moves_for_space(from) >= FOR_SPACE_MAX
            || interrupted_at.is_some_and(|at| now.ms_since(at) < RETRY_MS)
        {
            return Err(Status::Overloaded);
        }
        Ok(self.begin_move(now, chunk, to, Reason::Space, true))
    }

    /// Moves a replica that is about to be cloned to a disk with reflinks, if its own has none. That takes as long as the copy
    /// that it saves. Returns whether it is moving.
    pub(crate) fn move_to_reflinks(&mut self, now: Micros, chunk: ChunkId, from: DiskIx) -> bool {
        let (disks, bytes) = (&self.disks, 2 * u64::from(self.node.chunk_size()));
        let is_fit = |to| disks.has_reflinks(to) && !disks.is_slow(to) && disks.has_room(to, bytes);
        let is_wanted = !disks.has_reflinks(from) && self.moves_for_space(from) < FOR_SPACE_MAX;
        let to = self.best_target(from, |to| is_wanted && is_fit(to));
        to.is_some_and(|to| self.begin_move(now, chunk, to, Reason::Space, true))
    }

    fn moves_for_space(&self, from: DiskIx) -> usize {
        let is_counted = |it: &&Move| it.from == from && it.reason == Reason::Space && it.phase.holds();
        self.moves.running.values().filter(is_counted).count()
    }

    /// Returns whether a move holds the replica's operations.
    pub(crate) fn is_moving(&self, chunk: ChunkId) -> bool {
        self.moves.running.get(&chunk).is_some_and(|it| it.phase.holds())
    }

    /// Keeps a request until the move of a replica ends. The dispatcher then handles it again.
    pub(crate) fn park_for_move(&mut self, chunk: ChunkId, request: Input) {
        self.moves.running.get_mut(&chunk).expect("the replica is moving").parked.push(request);
    }

    /// Starts the copies that no longer wait, and abandons the moves that are in the way. Returns the replicas that were
    /// released since the last call, each with its parked requests.
    pub(crate) fn review_moves(&mut self, now: Micros) -> Vec<(ChunkId, Vec<Input>)> {
        let (mut ready, mut unwanted, mut frozen) = (Vec::new(), Vec::new(), Vec::new());
        for (&chunk, running) in &self.moves.running {
            let is_in_the_way = || match running.urgent_until {
                Some(until) => now >= until,
                None => !running.parked.is_empty() || self.work.has_held(chunk),
            };
            match running.phase {
                Phase::Importing | Phase::Evicting | Phase::Abandoned | Phase::Cleaning => {}
                Phase::Frozen { version, retry_at } => frozen.push((chunk, version, retry_at)),
                Phase::Waiting if running.reason == Reason::Duplicate => ready.push(chunk),
                _ if self.node.is_stopped()
                    || is_in_the_way()
                    || !self.replicas.get(&chunk).as_deref().is_some_and(may_move) =>
                {
                    unwanted.push(chunk)
                }
                Phase::Waiting if self.work.in_flight(chunk).next().is_none() => ready.push(chunk),
                Phase::Waiting | Phase::Exporting | Phase::Copying { .. } | Phase::Syncing(_) => {}
            }
        }
        for (chunk, version, retry_at) in frozen {
            self.review_frozen(now, chunk, version, retry_at);
        }
        for chunk in unwanted {
            let is_idle = matches!(self.moves.running[&chunk].phase, Phase::Waiting);
            let until = self.moves.running[&chunk].urgent_until;
            if until.is_some_and(|until| now.plus_ms(URGENT_MS - SLOW_MS) >= until) {
                self.note_failed_move(now, chunk);
            } else {
                self.moves.running.entry(chunk).and_modify(|running| running.interrupted_at = Some(now));
            }
            self.abandon_move(chunk);
            if is_idle {
                self.forget_move(now, chunk);
            }
        }
        for chunk in ready {
            match self.moves.running[&chunk].reason {
                Reason::Duplicate => {
                    self.move_step(chunk, Phase::Evicting, DiskOp::Evict { chunk, to_trash: true })
                }
                _ => self.move_step(chunk, Phase::Exporting, DiskOp::Export { chunk }),
            }
        }
        std::mem::take(&mut self.moves.released)
    }

    /// Lets a frozen replica accept writes once its other copy is outdated, and otherwise repeats the removal when it is due.
    fn review_frozen(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        version: ChunkVersion,
        retry_at: Option<Micros>,
    ) {
        let to = self.moves.running[&chunk].to;
        if !self.replicas.get(&chunk).is_some_and(|it| it.version == version && it.disk == to && !it.learner)
        {
            self.work.set_frozen(chunk, false);
            retry_at.into_iter().for_each(|_| self.forget_move(now, chunk));
        } else if retry_at.is_some_and(|at| now >= at) && !self.node.is_stopped() {
            let phase = Phase::Frozen { version, retry_at: None };
            self.move_step(chunk, phase, DiskOp::Evict { chunk, to_trash: true });
        }
    }

    fn move_step(&mut self, chunk: ChunkId, phase: Phase, op: DiskOp) {
        let Some(running) = self.moves.running.get_mut(&chunk) else { return };
        let is_at_target = matches!(op, DiskOp::Stage { .. } | DiskOp::Import(_) | DiskOp::Unstage { .. });
        // The last two steps cannot be abandoned, so a client may come to wait for them.
        let is_background =
            running.urgent_until.is_none() && !matches!(phase, Phase::Importing | Phase::Evicting);
        running.phase = phase;
        let disk = if is_at_target { running.to } else { running.from };
        self.work.disk_as(is_background, disk, DiskWork::Move(chunk), op);
    }

    /// Handles the result of a move's step.
    pub(crate) fn moved_on_disk(&mut self, now: Micros, chunk: ChunkId, done: DiskDone) {
        let Some(running) = self.moves.running.get(&chunk) else { return };
        let (from, to) = (running.from, running.to);
        match (&running.phase, done) {
            (Phase::Abandoned, _) => self.move_step(chunk, Phase::Cleaning, DiskOp::Unstage { chunk }),
            (Phase::Cleaning, _) => self.forget_move(now, chunk),
            (Phase::Exporting, DiskDone::Exported(replica)) => self.exported(now, replica),
            (Phase::Copying { replica, next }, DiskDone::Blocks(runs)) => {
                let phase = Phase::Copying { replica: Arc::clone(replica), next: *next };
                let recent = self.slot_of(chunk).map_or(&[][..], |slot| self.versions.recent(slot, to));
                let seed = recent.last().copied().filter(|_| self.disks.has_reflinks(to));
                self.move_step(chunk, phase, DiskOp::Stage { replica: Arc::clone(replica), runs, seed });
            }
            (Phase::Copying { replica, next }, DiskDone::Done) => self.copy_from(Arc::clone(replica), *next),
            (Phase::Syncing(replica), DiskDone::Done) => {
                self.move_step(chunk, Phase::Importing, DiskOp::Import(Arc::clone(replica)))
            }
            (Phase::Importing, DiskDone::Done) => {
                self.replicas.get_mut(&chunk).into_iter().for_each(|replica| replica.disk = to);
                if let Some(slot) = self.slot_of(chunk) {
                    self.versions.record_arrival(slot, to, chunk);
                }
                self.move_step(chunk, Phase::Evicting, DiskOp::Evict { chunk, to_trash: false });
            }
            // The copy may exist nevertheless, so it is now the one to remove.
            (Phase::Importing, done) => {
                log::warn!(chunk:%, to:% = self.disks.id(to); "cannot complete the replica's move: {done:?}");
                let reverse = |it: &mut Move| (it.from, it.to, it.bytes) = (to, from, Some(0));
                self.moves.running.entry(chunk).and_modify(reverse);
                self.note_failed_move(now, chunk);
                self.pause_moves(now, from);
                self.move_step(chunk, Phase::Evicting, DiskOp::Evict { chunk, to_trash: true });
            }
            (Phase::Evicting | Phase::Frozen { .. }, done) => self.evicted(now, chunk, &done),
            (_, done) => {
                log::warn!(chunk:%, from:% = self.disks.id(from), to:% = self.disks.id(to); "cannot move the replica: {done:?}");
                self.fail_move(now, chunk);
                self.pause_moves(now, from);
            }
        }
    }

    /// Ends a move whose other copy is gone, and otherwise freezes the replica.
    fn evicted(&mut self, now: Micros, chunk: ChunkId, done: &DiskDone) {
        let Some(running) = self.moves.running.get_mut(&chunk) else { return };
        let (from, to, bytes) = (running.from, running.to, running.bytes.replace(0));
        let is_held = running.phase.holds();
        let version = match running.phase {
            Phase::Frozen { version, .. } => Some(version),
            _ => self.replicas.get(&chunk).map(|replica| replica.version),
        };
        let frozen_at = version.filter(|_| *done != DiskDone::Done);
        if let Some(version) = frozen_at {
            running.phase = Phase::Frozen { version, retry_at: Some(now.plus_ms(RETRY_MS)) };
            self.timers.add(now.plus_ms(RETRY_MS), Timer::MoveDeadline);
        }
        self.work.set_frozen(chunk, frozen_at.is_some());
        self.disks.moved(from, to, bytes.unwrap_or(0));
        if is_held {
            self.release_replica(chunk);
        }
        if frozen_at.is_none() {
            self.replicas.remove_older(chunk, from);
            self.forget_move(now, chunk);
        } else if is_held {
            log::error!(
                chunk:%, disk:% = self.disks.id(from);
                "cannot remove a replica's second copy, so it refuses writes for now: {done:?}"
            );
            self.replicas.add_older(chunk, from);
        }
    }

    fn exported(&mut self, now: Micros, replica: Arc<Exported>) {
        let chunk = replica.chunk();
        if !self.admit_move(now, &replica) {
            return self.fail_move(now, chunk);
        }
        if replica.needs_staging() {
            let op = DiskOp::Stage { replica: Arc::clone(&replica), runs: Vec::new(), seed: None };
            self.move_step(chunk, Phase::Copying { replica, next: 0 }, op);
        } else {
            self.move_step(chunk, Phase::Importing, DiskOp::Import(replica));
        }
    }

    /// Reads the next blocks from `offset` on, or syncs the copy if there are none.
    fn copy_from(&mut self, replica: Arc<Exported>, offset: u32) {
        let chunk = replica.chunk();
        let Some(offset) = replica.next_data(offset) else {
            let op = DiskOp::Stage { replica: Arc::clone(&replica), runs: Vec::new(), seed: None };
            return self.move_step(chunk, Phase::Syncing(replica), op);
        };
        let step = if self.moves.running[&chunk].urgent_until.is_some() { URGENT_STEP } else { IO_MAX };
        let range = Range { offset, len: step.min(self.node.chunk_size().saturating_sub(offset)) };
        let phase = Phase::Copying { replica, next: offset + step };
        self.move_step(chunk, phase, DiskOp::ReadBlocks { chunk, range });
    }

    /// Abandons a move that has no operation in flight.
    fn fail_move(&mut self, now: Micros, chunk: ChunkId) {
        if self.moves.running.get(&chunk).is_some_and(|it| it.urgent_until.is_some()) {
            self.note_failed_move(now, chunk);
        }
        self.abandon_move(chunk);
        self.move_step(chunk, Phase::Cleaning, DiskOp::Unstage { chunk });
    }

    /// Releases the replica where it is, without waiting for either disk.
    fn abandon_move(&mut self, chunk: ChunkId) {
        self.release_replica(chunk);
        self.moves.running.entry(chunk).and_modify(|running| running.phase = Phase::Abandoned);
    }

    fn note_failed_move(&mut self, now: Micros, chunk: ChunkId) {
        self.moves.failed.retain(|_, at| now.ms_since(*at) < RETRY_MS);
        self.moves.failed.insert(chunk, now);
    }

    fn release_replica(&mut self, chunk: ChunkId) {
        let Some(running) = self.moves.running.get_mut(&chunk) else { return };
        self.replicas.finish_disk_op(chunk);
        let disk = self.replicas.get(&chunk).map_or(running.from, |replica| replica.disk);
        self.work.release(chunk, disk);
        self.moves.released.push((chunk, std::mem::take(&mut running.parked)));
    }

    fn forget_move(&mut self, now: Micros, chunk: ChunkId) {
        self.moves.running.remove(&chunk);
        self.plan_moves_at(now);
    }
}
