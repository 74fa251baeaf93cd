//! Rechecks replicas that an operation could not read, one at a time per disk.
//!
//! The operation's own error proves little: it may be transient, or come from a race with a deletion or a first write.
//! A recheck reads the whole replica.
//!
//! - Corrupt blocks are repaired, and the replica is rechecked until no more are found.
//! - An unreadable replica fails, so the master re-replicates its chunk.
//! - While the master keeps such a replica as a member, it may be the last. It is retried, and offered to a recovery
//!   once it is readable.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum};
use dfs_proto::meta::Suspicion;
use dfs_proto::units::Micros;

use super::Faults;
use crate::core::Core;
use crate::core::io::{DiskDone, DiskFault, DiskIx, DiskOp};
use crate::core::replica::MemberState;
use crate::core::work::DiskWork;
use crate::core::work::timers::Timer;

/// Most replicas that await a recheck. The next read or the scrub finds the others again.
const SUSPECTS_MAX: usize = 65_536;
/// The first and the longest pause before a replica's next turn. The pause grows by half each time.
const PAUSE_MIN_MS: u64 = 1_000;
const PAUSE_MAX_MS: u64 = 120_000;

#[derive(Debug, Default)]
pub(super) struct Rechecks {
    suspects: BTreeMap<ChunkId, Suspect>,
    queue: BTreeSet<(DiskIx, Micros, ChunkId)>,
    running: BTreeSet<DiskIx>,
}

#[derive(Clone, Copy, Debug)]
struct Suspect {
    disk: DiskIx,
    due: Micros,
    pause_ms: u64,
    stage: Stage,
    /// Blocks were repaired since its recheck began.
    is_outdated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// No recheck has found anything yet.
    New,
    /// The last recheck started the repair of `count` blocks from `first` on.
    Repairing { first: u32, count: usize },
    /// The replica has failed, because it could not be read.
    Unreadable,
    /// Readable again, and waiting for a recovery.
    Offered,
}

impl Faults {
    /// Drops a replica that is no longer a member.
    pub(crate) fn cancel_recheck(&mut self, chunk: ChunkId) {
        if let Some(Suspect { disk, due, .. }) = self.rechecks.suspects.remove(&chunk) {
            self.rechecks.queue.remove(&(disk, due, chunk));
        }
    }
}

impl Core {
    /// Rechecks the replica if the fault may be its own.
    pub(crate) fn recheck_after(&mut self, now: Micros, chunk: ChunkId, fault: DiskFault) {
        if matches!(fault, DiskFault::Io | DiskFault::Missing | DiskFault::Corrupt { .. }) {
            self.recheck(now, chunk);
        }
    }

    /// Schedules a recheck, unless the replica has one.
    pub(crate) fn recheck(&mut self, due: Micros, chunk: ChunkId) {
        let suspects = &self.faults.rechecks.suspects;
        if suspects.len() < SUSPECTS_MAX
            && !suspects.contains_key(&chunk)
            && let Some(disk) = self.disk_of(chunk)
        {
            let suspect =
                Suspect { disk, due, pause_ms: PAUSE_MIN_MS, stage: Stage::New, is_outdated: false };
            self.enqueue(chunk, suspect);
        }
    }

    fn enqueue(&mut self, chunk: ChunkId, suspect: Suspect) {
        self.faults.cancel_recheck(chunk);
        self.faults.rechecks.suspects.insert(chunk, suspect);
        self.faults.rechecks.queue.insert((suspect.disk, suspect.due, chunk));
        self.timers.add(suspect.due, Timer::Recheck { disk: suspect.disk });
    }

    fn postpone_recheck(&mut self, now: Micros, chunk: ChunkId, suspect: Suspect, stage: Stage) {
        let pause_ms = if stage == suspect.stage { suspect.pause_ms } else { PAUSE_MIN_MS };
        let (due, pause_ms) = (now.plus_ms(pause_ms), (pause_ms + pause_ms / 2).min(PAUSE_MAX_MS));
        self.enqueue(chunk, Suspect { due, pause_ms, stage, ..suspect });
    }

    /// Discards the result of a recheck in flight, which may name blocks that have just been repaired.
    pub(crate) fn outdate_recheck(&mut self, chunk: ChunkId) {
        if let Some(suspect) = self.faults.rechecks.suspects.get_mut(&chunk) {
            suspect.is_outdated = true;
        }
    }

    /// Starts the disk's next recheck that is due.
    pub(crate) fn next_recheck(&mut self, now: Micros, disk: DiskIx) {
        let due = (disk, Micros(0), ChunkId(0))..=(disk, now, ChunkId(u64::MAX));
        while !self.faults.rechecks.running.contains(&disk)
            && !self.node.is_stopped()
            && let Some(&key) = self.faults.rechecks.queue.range(due.clone()).next()
        {
            self.faults.rechecks.queue.remove(&key);
            self.start_recheck(now, key.2);
        }
    }

    fn start_recheck(&mut self, now: Micros, chunk: ChunkId) {
        let suspect = self.faults.rechecks.suspects[&chunk];
        let replica =
            self.replicas.get(&chunk).filter(|replica| replica.has_file && replica.disk == suspect.disk);
        let Some((state, of)) = replica.map(|replica| (replica.state, (replica.version, replica.config)))
        else {
            return self.faults.cancel_recheck(chunk);
        };
        let is_repairing = !self.damage.runs(chunk, false).is_empty();
        match (state, suspect.stage) {
            (MemberState::Active | MemberState::Reconfirming, _) if is_repairing => {
                self.postpone_recheck(now, chunk, suspect, suspect.stage);
            }
            (MemberState::Active | MemberState::Reconfirming, _)
            | (MemberState::Failed, Stage::Unreadable) => {
                let disk = suspect.disk;
                self.faults.rechecks.suspects.insert(chunk, Suspect { is_outdated: false, ..suspect });
                self.faults.rechecks.running.insert(disk);
                self.work.disk(disk, DiskWork::Recheck { disk, chunk, of }, DiskOp::Examine { chunk });
            }
            (MemberState::Fenced | MemberState::Unconfirmed, stage) => {
                if stage == Stage::Offered {
                    self.report_own([(chunk, Suspicion::Missing)]);
                }
                self.postpone_recheck(now, chunk, suspect, stage);
            }
            (MemberState::Failed | MemberState::Learner | MemberState::Removed, _) => {
                self.faults.cancel_recheck(chunk)
            }
        }
    }

    pub(crate) fn rechecked(
        &mut self,
        now: Micros,
        (disk, chunk): (DiskIx, ChunkId),
        of: (ChunkVersion, ConfigNum),
        done: &DiskDone,
    ) {
        self.faults.rechecks.running.remove(&disk);
        if let Some(&suspect) = self.faults.rechecks.suspects.get(&chunk) {
            let replica = self.replicas.get(&chunk).filter(|replica| (replica.version, replica.config) == of);
            let is_member = replica.as_ref().is_some_and(|replica| replica.is_member());
            let has_failed = replica.is_some_and(|replica| replica.state == MemberState::Failed);
            let next = match done {
                DiskDone::Examined { is_altered: true, .. } if is_member => {
                    self.fail_replica(chunk, DiskFault::Io);
                    None
                }
                DiskDone::Examined { bad, .. } if is_member && !suspect.is_outdated => {
                    self.repair_found_blocks(now, chunk, suspect.stage, bad)
                }
                DiskDone::Failed(fault @ (DiskFault::Io | DiskFault::Missing)) if is_member => {
                    self.fail_replica(chunk, *fault);
                    Some(Stage::Unreadable)
                }
                DiskDone::Examined { .. } if has_failed && suspect.stage == Stage::Unreadable => {
                    self.offer(chunk);
                    Some(Stage::Offered)
                }
                _ => Some(suspect.stage),
            };
            match next {
                Some(stage) => self.postpone_recheck(now, chunk, suspect, stage),
                None => self.faults.cancel_recheck(chunk),
            }
        }
        self.next_recheck(now, disk);
    }

    /// Starts the repair of the blocks that a recheck found. Returns the next stage, if another recheck is needed.
    fn repair_found_blocks(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        before: Stage,
        bad: &[u32],
    ) -> Option<Stage> {
        if bad.is_empty()
            && matches!(before, Stage::Repairing { .. })
            && let Some(disk) = self.disk_of(chunk)
        {
            // Damage to many blocks may have reached the header and the table, which reads take from memory.
            self.work.disk(disk, DiskWork::ScrubHead { disk }, DiskOp::Scrub { chunk, from: None });
        }
        let stage = Stage::Repairing { first: *bad.first()?, count: bad.len() };
        let known = self.damage.count(chunk);
        if stage == before && known == 0 {
            // Other members supplied these blocks, and the disk lost them again.
            self.fail_replica(chunk, DiskFault::Io);
            return None;
        }
        self.blocks_found(now, chunk, bad);
        (stage != before && self.damage.count(chunk) > known).then_some(stage)
    }

    /// Returns a failed replica to the next recovery. It has every acknowledged write, because it is still a member.
    fn offer(&mut self, chunk: ChunkId) {
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        log::warn!(chunk:%; "the failed replica is readable again; requesting a recovery");
        if replica.is_coded {
            // A coded chunk is immutable, and needs no recovery. The master only confirms this replica again.
            replica.state = MemberState::Unconfirmed;
        } else {
            replica.state = MemberState::Fenced;
            // It has dropped its writes in flight, so it must not continue under the same version.
            let next = ChunkVersion(replica.version.0.saturating_add(1));
            self.replicas.raise_fence(chunk, next);
        }
        self.faults.lost.remove(&chunk);
        self.report_own([(chunk, Suspicion::Missing)]);
    }
}
