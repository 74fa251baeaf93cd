//! A pass over only the open chunks. It schedules their finalization and starts their recoveries, however long the pass
//! over all chunks takes.

use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

use super::CALM_PAUSE_MS;
use crate::core::Core;

#[derive(Clone, Debug, Default)]
pub(super) struct OpenPass {
    cursor: Option<ChunkId>,
    next: Micros,
    is_wanted: bool,
}

impl OpenPass {
    /// Begins the next pass without a rest. A running one ends first, or frequent requests would starve its last chunks.
    pub(super) fn restart(&mut self) {
        self.is_wanted = true;
    }
}

impl Core {
    pub(super) fn scan_open_slice(&mut self) {
        let now = self.now.mono;
        let pass = &self.scan.open;
        let is_due = pass.is_wanted || now >= pass.next;
        let Some(from) = pass.cursor.or(is_due.then_some(ChunkId(0))) else { return };
        let mut is_wanted = pass.is_wanted && pass.cursor.is_some();
        let (slice, cursor) = {
            let mut rest = self.state.chunks.open_from(from);
            let slice: Vec<_> = rest.by_ref().take(self.config.scan_slice.div_ceil(2)).collect();
            (slice, rest.next().map(|(chunk, _)| chunk))
        };
        for (chunk, meta) in slice.iter().filter(|(_, meta)| !meta.index.is_spare()) {
            let attendance = self.attendance(*chunk, meta);
            if attendance.needs_recovery {
                self.recover_in_background(*chunk, meta);
            } else if attendance.serving.len() == meta.layout.replicas().len()
                && self.replicas().is_idle(*chunk, meta)
            {
                // If the queue is full, the next pass offers the chunk again.
                let due = now.plus_ms(self.config.close_after_ms);
                is_wanted |= !self.replication.finalizer_mut().schedule(*chunk, due);
            }
        }
        let next = now.plus_ms(CALM_PAUSE_MS.min(self.config.close_after_ms / 3));
        self.scan.open = OpenPass { cursor, is_wanted, next };
    }
}
