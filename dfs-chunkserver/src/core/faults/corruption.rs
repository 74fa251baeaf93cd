//! Records and reports corrupt blocks, and schedules their repair.

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::damage::DamageCounts;
use crate::core::io::{DiskFault, Effect};
use crate::core::work::timers::Timer;

/// Most blocks in one report to the master.
const REPORTED_MAX: usize = 16;
/// The delay after which a replica with a corrupt block is searched for more.
const AFTER_REPAIR_MS: u64 = 1_000;

impl Core {
    /// Records the block if `fault` is a checksum mismatch on disk. Has the replica rechecked if it may be unreadable.
    pub(crate) fn fault_found(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        fault: DiskFault,
        out: &mut Vec<Effect>,
    ) {
        if let DiskFault::Corrupt { block } = fault {
            self.blocks_found(now, chunk, &[block], out);
        } else {
            self.recheck_after(now, chunk, fault);
        }
    }

    /// Does [`Core::damage_found`] for blocks that a read has found corrupt.
    pub(crate) fn blocks_found(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        blocks: &[u32],
        out: &mut Vec<Effect>,
    ) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let pending = replica.pending.iter().map(|(seq, _)| *seq).max().unwrap_or_default();
        let seq = replica.applied.highest().max(pending);
        self.damage_found(now, chunk, blocks, seq, out);
    }

    /// Records corrupt blocks, reports them to the master and schedules their repair.
    pub(crate) fn damage_found(
        &mut self,
        now: Micros,
        chunk: ChunkId,
        blocks: &[u32],
        seq: Seq,
        out: &mut Vec<Effect>,
    ) {
        if self.damage.is_worn_out(chunk, blocks) {
            // A waiting write would otherwise alternate with the repair forever, and postpone the recheck.
            return self.fail_replica(chunk, DiskFault::Io, out);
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
        self.report_corrupt(chunk, &fresh, out);
        self.schedule_repair(now, chunk, 0);
        // A read stops at the first corrupt block, and the table of damage may not hold them all.
        self.recheck(now.plus_ms(AFTER_REPAIR_MS), chunk);
    }

    pub(crate) fn report_corrupt(&self, chunk: ChunkId, blocks: &[u32], out: &mut Vec<Effect>) {
        if let Some(me) = self.node.me() {
            let report = |&block: &u32| {
                let what = Suspicion::Corrupt { block };
                SuspectReport { server: me.server, boot: me.boot, chunk: Some(chunk), what }
            };
            let reports = blocks.iter().take(REPORTED_MAX).map(report).collect();
            out.push(Effect::Trouble(ReportTrouble { reports, failed: Vec::new() }));
        }
    }

    pub(crate) fn schedule_repair(&mut self, now: Micros, chunk: ChunkId, pause_ms: u64) {
        if self.damage.wants_timer(chunk) {
            self.timers.add(now.plus_ms(pause_ms), Timer::Repair { chunk });
        }
    }

    /// Returns how many blocks this process has found corrupt, and repaired.
    #[must_use]
    pub fn damage_counts(&self) -> DamageCounts {
        self.damage.counts()
    }

    /// Returns the first `most` blocks that no member has intact.
    #[must_use]
    pub fn unrecoverable_blocks(&self, most: usize) -> Vec<(ChunkId, u32)> {
        self.damage.unrecoverable(most)
    }
}
