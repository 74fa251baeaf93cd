//! Client I/O and primary-backup replication.
//!
//! Owns sync jobs, pending commit notices, space-check reservations and stream counts. May use `faults` and the layers
//! below it. It never calls backfill, repair or fencing: handlers return their outcome, and `dispatch` continues from
//! there.

pub mod copy_range;
pub(super) mod read;
pub(super) mod write;
pub(super) mod primary;
mod secondary;
mod durable;
mod sync;
mod truncate;
mod streams;
pub(super) mod restrictions;

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, Seq};

use crate::core::Core;
use crate::core::data::streams::Streams;
use crate::core::data::sync::{ForwardSyncJob, SyncJob};
use crate::core::work::jobs::Jobs;
use crate::core::work::{AppliedOp, WriteId};

#[derive(Debug, Default)]
pub(crate) struct DataPath {
    /// Bytes of the writes that wait for a free-space check. Later checks leave space for them.
    checking_bytes: u64,
    /// Chunks whose secondaries have not been sent the last commit.
    pending_commits: BTreeSet<ChunkId>,
    streams: Streams,
    syncs: Jobs<SyncJob>,
    forward_syncs: Jobs<ForwardSyncJob>,
}

impl Core {
    /// Records that the local disk has applied a write or truncation.
    fn record_applied(&mut self, WriteId { chunk, version, seq }: WriteId, op: AppliedOp) {
        let replica = self.replicas.get_mut(&chunk).expect("a replica outlives its disk operations");
        replica.mark_on_disk();
        if let Some(to) = op.truncation {
            replica.record_truncation(to);
        }
        if replica.version == version {
            replica.applied.mark(seq);
            self.record_client_op(chunk, op, seq);
        }
    }

    /// Records a client's write for deduplication, unless its session has ended.
    pub(crate) fn record_client_op(&mut self, chunk: ChunkId, op: AppliedOp, seq: Seq) {
        if op.op.0 != 0 && !self.node.has_ended(op.session) {
            self.replicas.record_op(chunk, op, seq);
        }
    }
}
