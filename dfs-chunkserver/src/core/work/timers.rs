//! The timer queue. Timers are never cancelled, so each handler ignores one that is no longer needed.

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::units::Micros;

use crate::core::io::DiskIx;
use crate::core::work::jobs::JobId;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    /// Send secondaries the commit notices that no FORWARD has carried.
    Committed,
    /// Resend a write to the members that have not applied it.
    Resend { chunk: ChunkId, seq: Seq },
    /// Resend a sync.
    RetrySync { job: JobId },
    /// Reply to a FENCE with the results so far.
    FenceDeadline { job: JobId },
    /// Repeat a chunk's unresolved reports to the master.
    Remind { chunk: ChunkId },
    /// Persist the high-water mark.
    HighWater,
    /// Start the next step of a disk's scrub.
    Scrub { disk: DiskIx },
    /// Start the next step of a hash job on one disk.
    Hash { job: JobId, disk: DiskIx },
    /// Check a hash job for stalled disks.
    HashStall { job: JobId },
    /// Repair a chunk's corrupt blocks.
    Repair { chunk: ChunkId },
    /// Report the replicas on read-only disks to the master.
    Stranded,
    /// Start moves between disks.
    Moves,
    /// Abandon the moves that have kept operations waiting for too long.
    MoveDeadline,
    /// Start the disk's next recheck.
    Recheck { disk: DiskIx },
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    due: BTreeSet<(Micros, Timer)>,
}

impl Timers {
    pub(crate) fn add(&mut self, at: Micros, timer: Timer) {
        self.due.insert((at, timer));
    }

    /// Adds a timer, unless an equal one is set for any time.
    pub(crate) fn add_unless_pending(&mut self, at: Micros, timer: Timer) {
        if self.due.iter().all(|(_, other)| *other != timer) {
            self.add(at, timer);
        }
    }

    pub(crate) fn next(&self) -> Option<Micros> {
        self.due.first().map(|&(at, _)| at)
    }

    pub(crate) fn pop_due(&mut self, now: Micros) -> Option<Timer> {
        self.next().filter(|at| *at <= now)?;
        self.due.pop_first().map(|(_, timer)| timer)
    }
}
