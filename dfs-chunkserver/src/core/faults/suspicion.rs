//! Reports members that stall a chunk, and schedules repeats of unresolved reports.

use dfs_proto::chunk::Member;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::ChunkId;
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::Effect;
use crate::core::work::timers::Timer;

/// Interval at which unresolved reports are repeated.
const REMIND_MS: u64 = 1_000;

impl Core {
    pub(crate) fn suspect(&mut self, now: Micros, chunk: ChunkId, member: Member, what: Suspicion) {
        self.suspect_of(now, [chunk].into_iter(), member, what);
    }

    /// Reports a member as suspect for each of the chunks.
    pub(crate) fn suspect_of(
        &mut self,
        now: Micros,
        chunks: impl Iterator<Item = ChunkId>,
        member: Member,
        what: Suspicion,
    ) {
        let Member { server, boot } = member;
        let report = |chunk| SuspectReport { server, boot, chunk: Some(chunk), what };
        let reports: Vec<SuspectReport> = chunks.map(report).collect();
        for chunk in reports.iter().filter_map(|report| report.chunk) {
            self.remind_later(now, chunk);
        }
        if !reports.is_empty() {
            self.work.emit(Effect::Trouble(ReportTrouble { reports, failed: Vec::new() }));
        }
    }

    pub(crate) fn remind_later(&mut self, now: Micros, chunk: ChunkId) {
        if self.faults.reminding.insert(chunk) {
            self.timers.add(now.plus_ms(REMIND_MS), Timer::Remind { chunk });
        }
    }

    /// Lets [`Core::remind_later`] set the chunk's timer again.
    pub(crate) fn reminder_due(&mut self, chunk: ChunkId) {
        self.faults.reminding.remove(&chunk);
    }
}
