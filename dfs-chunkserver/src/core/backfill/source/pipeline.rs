//! Chains the learners of a chunk, so that its members send the data once for any number of new replicas.
//!
//! A learner with an upstream fetches each part from that learner, once that one has it. Before that, the upstream may
//! have stale blocks with the right checksums. The primary sends any blocks that are missing.

use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::work::BackfillId;

impl Core {
    /// Continues all backfills of a chunk after one has finished a part, failed or been promoted.
    pub(crate) fn advance_backfills(&mut self, now: Micros, chunk: ChunkId) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(primary) = replica.primary.as_ref() else { return };
        for id in primary.backfills.iter().map(|backfill| backfill.id(chunk)).collect::<Vec<_>>() {
            self.next_parts(now, id);
        }
        self.promote_next(chunk);
    }

    /// Detaches a backfill from its upstream if that has stalled.
    pub(super) fn bypass_stalled_upstream(&mut self, now: Micros, id: BackfillId) {
        if self.replicas.get(&id.chunk).is_some_and(|replica| replica.has_stalled_upstream(now, id))
            && let Some(backfill) = self.backfill_of(id)
        {
            backfill.leave_chain();
            self.next_parts(now, id);
        }
    }
}
