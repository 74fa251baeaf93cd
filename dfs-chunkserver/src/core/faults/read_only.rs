//! Handles disks that became read-only after a failed sync.
//!
//! Their replicas without unsynced data are intact, and can still be read, fenced and copied. A write is refused before
//! any member applies it. The master is told, so that it can continue the chunk on writable members.

use dfs_proto::control::DiskState;
use dfs_proto::ids::ChunkId;
use dfs_proto::meta::Suspicion;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskIx};
use crate::core::work::timers::Timer;

/// Interval between reports of a chunk. A waiting writer retries many times a second, but the master needs only one
/// report, and a repeat in case it lost that.
const REPORT_EVERY_MS: u64 = 1_000;
/// For idle replicas on read-only disks: how many one step reports, how many it scans, and the pause between passes.
/// Passes repeat because the master neither persists nor acknowledges the reports.
const STRANDED_BATCH: usize = 512;
const STRANDED_SCAN: usize = 8_192;
const STRANDED_REPEAT_MS: u64 = 30_000;

impl Core {
    /// Handles a disk whose sync failed. It gets no new replicas.
    pub(crate) fn disk_is_read_only(&mut self, now: Micros, disk: DiskIx) {
        self.disks.mark_read_only(disk);
        self.report_stranded_soon(now);
    }

    /// Starts the passes of [`Core::report_stranded`], unless they are running.
    pub(crate) fn report_stranded_soon(&mut self, now: Micros) {
        self.timers.add_unless_pending(now.plus_ms(REPORT_EVERY_MS), Timer::Stranded);
    }

    /// Returns whether the disk's replicas must move to other servers: it is read-only, or it is being drained and no other
    /// disk has room for a chunk.
    pub(crate) fn is_stranded(&self, disk: DiskIx) -> bool {
        let has_room = |other| self.disks.has_room(other, self.node.chunk_size().into());
        match self.disks.state(disk) {
            DiskState::InService => self.disks.has_failed(disk),
            DiskState::Draining => self.disks.has_failed(disk) || !self.disks.all().any(has_room),
            DiskState::Drained => false,
        }
    }

    /// Reports the next batch of replicas on stranded disks, so that the master re-replicates them. If no disk is
    /// writable, the master already knows, and at worst counts these twice.
    pub(crate) fn report_stranded(&mut self, now: Micros) {
        let disks: Vec<DiskIx> = self.disks.all().filter(|disk| self.is_stranded(*disk)).collect();
        if disks.is_empty() {
            return;
        }
        let ahead = self.replicas.ascending(self.faults.stranded_cursor).take(STRANDED_SCAN);
        let scanned: Vec<(ChunkId, DiskIx)> = ahead.map(|replica| (replica.chunk, replica.disk)).collect();
        let stranded = scanned.iter().filter(|(_, disk)| disks.contains(disk)).map(|(chunk, _)| *chunk);
        let stranded: Vec<ChunkId> = stranded.take(STRANDED_BATCH).collect();
        let last = if stranded.len() == STRANDED_BATCH {
            stranded.last()
        } else {
            scanned.last().map(|(chunk, _)| chunk)
        };
        // If a full batch ends at the last replica, the next step scans nothing and ends the pass.
        let (next, wait) = match last {
            Some(last) if scanned.len() == STRANDED_SCAN || stranded.len() == STRANDED_BATCH => {
                (ChunkId(last.0.saturating_add(1)), REPORT_EVERY_MS)
            }
            Some(_) | None => (ChunkId(0), STRANDED_REPEAT_MS),
        };
        self.faults.stranded_cursor = next;
        self.timers.add(now.plus_ms(wait), Timer::Stranded);
        if !stranded.is_empty() {
            self.report_own(stranded.into_iter().map(|chunk| (chunk, Suspicion::Stranded)));
        }
    }

    /// Returns whether the replica's disk is read-only. False if there is no replica, because its disk is not chosen
    /// yet.
    pub(crate) fn is_read_only(&self, chunk: ChunkId) -> bool {
        self.replicas.get(&chunk).is_some_and(|replica| self.disks.is_read_only(replica.disk))
    }

    /// Checks that the replica's disk is writable.
    ///
    /// # Errors
    /// `DiskFailed` if the disk is read-only.
    pub(crate) fn check_writable(&self, chunk: ChunkId) -> Result<(), Status> {
        if self.is_read_only(chunk) { Err(Status::DiskFailed) } else { Ok(()) }
    }

    /// Refuses a write. If the cause is a read-only disk, also reports that to the master.
    pub(crate) fn refuse_write(&mut self, now: Micros, call: CallToken, chunk: ChunkId, status: Status) {
        if status == Status::DiskFailed {
            self.report_read_only(now, chunk);
        }
        self.work.refuse(call, status);
    }

    fn report_read_only(&mut self, now: Micros, chunk: ChunkId) {
        let last = self.faults.reported_read_only.get(&chunk);
        if self.node.me().is_some() && last.is_none_or(|at| now.ms_since(*at) >= REPORT_EVERY_MS) {
            self.faults.reported_read_only.insert(chunk, now);
            self.report_own([(chunk, Suspicion::ReadOnly)]);
        }
    }
}
