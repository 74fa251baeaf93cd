//! Records and reports corrupt blocks, and schedules their repair.

use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::meta::Suspicion;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::DiskFault;
use crate::core::work::timers::Timer;

/// Most blocks in one report to the master.
const REPORTED_MAX: usize = 16;
/// The delay after which a replica with a corrupt block is searched for more.
const AFTER_REPAIR_MS: u64 = 1_000;

impl Core {
    /// Records the block if `fault` is a checksum mismatch on disk. Has the replica rechecked if it may be unreadable.
    pub(crate) fn fault_found(&mut self, now: Micros, chunk: ChunkId, fault: DiskFault) {
        if let DiskFault::Corrupt { block } = fault {
            self.blocks_found(now, chunk, &[block]);
        } else {
            self.recheck_after(now, chunk, fault);
        }
    }

    /// Does [`Core::damage_found`] for blocks that a read has found corrupt.
    pub(crate) fn blocks_found(&mut self, now: Micros, chunk: ChunkId, blocks: &[u32]) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let pending = replica.pending.iter().map(|(seq, _)| *seq).max().unwrap_or_default();
        let seq = replica.applied.highest().max(pending);
        self.damage_found(now, chunk, blocks, seq);
    }

    /// Records corrupt blocks, reports them to the master and schedules their repair.
    pub(crate) fn damage_found(&mut self, now: Micros, chunk: ChunkId, blocks: &[u32], seq: Seq) {
        if self.damage.is_worn_out(chunk, blocks) {
            // A waiting write would otherwise alternate with the repair forever, and postpone the recheck.
            return self.fail_replica(chunk, DiskFault::Io);
        }
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let fresh = self.damage.add(chunk, blocks, (replica.version, seq));
        if fresh.is_empty() {
            return;
        }
        log::error!(
            chunk:%, blocks = fresh.len(), block = fresh[0];
            "found corrupt blocks; requesting repair"
        );
        self.report_corrupt(chunk, &fresh);
        self.schedule_repair(now, chunk, 0);
        // A read stops at the first corrupt block, and the table of damage may not hold them all.
        self.recheck(now.plus_ms(AFTER_REPAIR_MS), chunk);
    }

    pub(crate) fn report_corrupt(&mut self, chunk: ChunkId, blocks: &[u32]) {
        self.report_own(blocks.iter().take(REPORTED_MAX).map(|&block| (chunk, Suspicion::Corrupt { block })));
    }

    pub(crate) fn schedule_repair(&mut self, now: Micros, chunk: ChunkId, pause_ms: u64) {
        if self.damage.wants_timer(chunk) {
            self.timers.add(now.plus_ms(pause_ms), Timer::Repair { chunk });
        }
    }
}
