//! Copies a chunk to a new replica, the *learner*, while writes continue.
//!
//! The state is per replica: `Backfill` at the primary and `LearnerState` at the learner. May use `data` and the layers
//! below it. A backfill holds block locks, so it calls `dispatch` to resume the requests that waited for it.

mod source;
mod target;
mod pull;

use dfs_proto::chunk::ForwardMeta;
use dfs_proto::ids::{ChunkId, OpId};

/// The `done` of a backfill's first FORWARD if the primary refuses further writes of its write epoch.
const FINALIZED: OpId = OpId(1);

/// Returns the seed in a backfill's first FORWARD. That message belongs to no session, so the field is free.
fn seed_of(meta: &ForwardMeta) -> Option<ChunkId> {
    (meta.session.0 != 0).then_some(ChunkId(meta.session.0))
}
