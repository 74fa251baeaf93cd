//! Tracks load-driven backfills. Programs read the chunk that is being copied, and some faults wait for a backfill. A
//! raise thus races with reads, the death of its source or target, and restarts of the master.

use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::units::ChunkIndex;

use super::faults::Fault;
use super::masters::LEADER;
use super::world::World;

/// One backfill in this many gets a fault.
const STRUCK: u64 = 5;
/// A backfill takes some milliseconds, so the fault hits during it or soon after.
const STRUCK_WITHIN_US: u64 = 15_000;

/// The backfill state that programs and faults consult.
#[derive(Debug, Default)]
pub struct Copies {
    /// The backfill that the log shows as in progress.
    now: Option<Copied>,
    looked: LogIndex,
    pub begun: u64,
    /// The backfills that had other learners beside them.
    pub parallel: u64,
    /// Reads of a chunk that began or ended during its backfill.
    pub met: u64,
}

/// A chunk that is being copied, and its target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copied {
    chunk: ChunkId,
    to: ServerNum,
    pub ino: Ino,
    pub index: ChunkIndex,
}

impl Copies {
    /// Returns the backfill in progress, during the chaos phase.
    #[must_use]
    pub fn now(&self) -> Option<Copied> {
        self.now
    }

    /// Returns whether this chunk is being copied.
    #[must_use]
    pub fn are_of(&self, ino: Ino, index: ChunkIndex) -> bool {
        self.now.is_some_and(|copied| (copied.ino, copied.index) == (ino, index))
    }
}

impl World {
    /// Updates the backfill state after a step of a master.
    pub(super) fn follow_copies(&mut self) {
        if !self.shape.heat || self.quiet {
            self.copies.now = None;
            return;
        }
        // A backfill continues while no master runs.
        let Some(state) = self.masters.state() else { return };
        if state.applied == self.copies.looked {
            return;
        }
        self.copies.looked = state.applied;
        let copied = |chunk: &ChunkId| {
            let meta = state.chunks.get(*chunk)?;
            let to = meta.learners.first().copied()?;
            Some(Copied { chunk: *chunk, to, ino: meta.ino, index: meta.index })
        };
        let now = state.for_load.iter().find_map(copied);
        if let Some(copied) = now.filter(|_| now != self.copies.now) {
            let learners = state.chunks.get(copied.chunk).map(|meta| meta.learners).unwrap_or_default();
            self.copies.begun += 1;
            self.copies.parallel += u64::from(learners.len() > 1);
            let any = usize::try_from(self.fabric.rng.below(learners.len() as u64)).unwrap_or(0);
            self.meet_with_a_fault(Copied { to: learners[any], ..copied });
        }
        self.copies.now = now;
    }

    fn meet_with_a_fault(&mut self, copied: Copied) {
        if !self.faults_strike || !self.fabric.one_in(STRUCK) {
            return;
        }
        let source = self.masters.state().and_then(|state| state.chunks.get(copied.chunk)?.members.primary());
        let server = |num: Option<ServerNum>| num.and_then(|num| self.fabric.server_of(num));
        let (target, source) = (server(Some(copied.to)), server(source));
        let whom = [Some(LEADER), target, source][usize::try_from(self.fabric.rng.below(3)).unwrap_or(0)];
        let (delay_us, down_us) =
            (self.fabric.rng.below(STRUCK_WITHIN_US), 10_000 + self.fabric.rng.below(3_000_000));
        if let Some(node) = whom {
            self.plan.add(&mut self.fabric, delay_us, Fault::Kill(node, down_us));
        }
    }
}
