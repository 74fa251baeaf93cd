//! Tracks load-driven backfills. Programs read the chunk that is being copied, and some faults wait for a backfill. A
//! raise thus races with reads, the death of its source or target, and restarts of the master.

use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::units::ChunkIndex;

use super::faults::Fault;
use super::masters::LEADER;
use super::world::World;

/// One backfill in this many gets a fault.
const FAULT_ONE_IN: u64 = 5;
/// A backfill takes some milliseconds, so the fault hits during it or soon after.
const FAULT_WITHIN_US: u64 = 15_000;

/// The backfill state that programs and faults consult.
#[derive(Debug, Default)]
pub struct Backfills {
    /// The backfill that the log shows as in progress.
    now: Option<Backfill>,
    checked_index: LogIndex,
    pub begun: u64,
    /// The backfills that had other learners beside them.
    pub parallel: u64,
    /// Reads of a chunk that began or ended during its backfill.
    pub met: u64,
}

/// A chunk that is being copied, and its target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backfill {
    chunk: ChunkId,
    to: ServerNum,
    pub ino: Ino,
    pub index: ChunkIndex,
}

impl Backfills {
    /// Returns the backfill in progress, during the chaos phase.
    #[must_use]
    pub fn now(&self) -> Option<Backfill> {
        self.now
    }

    /// Returns whether this chunk is being copied.
    #[must_use]
    pub fn is_copying(&self, ino: Ino, index: ChunkIndex) -> bool {
        self.now.is_some_and(|backfill| (backfill.ino, backfill.index) == (ino, index))
    }
}

impl World {
    /// Updates the backfill state after a step of a master.
    pub(super) fn track_backfills(&mut self) {
        if !self.shape.heat || self.quiet {
            self.backfills.now = None;
            return;
        }
        // A backfill continues while no master runs.
        let Some(state) = self.masters.state() else { return };
        if state.applied == self.backfills.checked_index {
            return;
        }
        self.backfills.checked_index = state.applied;
        let backfill_of = |chunk: &ChunkId| {
            let meta = state.chunks.get(*chunk)?;
            let to = meta.learners.first().copied()?;
            Some(Backfill { chunk: *chunk, to, ino: meta.ino, index: meta.index })
        };
        let now = state.hot_chunks.iter().find_map(backfill_of);
        if let Some(backfill) = now.filter(|_| now != self.backfills.now) {
            let learners = state.chunks.get(backfill.chunk).map(|meta| meta.learners).unwrap_or_default();
            self.backfills.begun += 1;
            self.backfills.parallel += u64::from(learners.len() > 1);
            let any = usize::try_from(self.fabric.rng.below(learners.len() as u64)).unwrap_or(0);
            self.maybe_inject_fault(Backfill { to: learners[any], ..backfill });
        }
        self.backfills.now = now;
    }

    fn maybe_inject_fault(&mut self, backfill: Backfill) {
        if !self.injects_faults || !self.fabric.one_in(FAULT_ONE_IN) {
            return;
        }
        let source = self
            .masters
            .state()
            .and_then(|state| state.chunks.get(backfill.chunk)?.layout.replicas().primary());
        let server = |num: Option<ServerNum>| num.and_then(|num| self.fabric.server_of(num));
        let (target, source) = (server(Some(backfill.to)), server(source));
        let victim = [Some(LEADER), target, source][usize::try_from(self.fabric.rng.below(3)).unwrap_or(0)];
        let (delay_us, down_us) =
            (self.fabric.rng.below(FAULT_WITHIN_US), 10_000 + self.fabric.rng.below(3_000_000));
        if let Some(node) = victim {
            self.plan.add(&mut self.fabric, delay_us, Fault::Kill(node, down_us));
        }
    }
}
