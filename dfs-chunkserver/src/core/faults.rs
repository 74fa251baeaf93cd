//! Records failed replicas, corrupt blocks, read-only disks and suspect peers, and reports them to the master.
//!
//! Owns the state of those reports. May use `damage` and the layers below it. It starts repairs only through timers.

mod corruption;
mod read_only;
mod recheck;
mod suspicion;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{DiskFault, Effect};
use crate::core::replica::MemberState;

#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// Failed replicas, with the send time of the first heartbeat that reported each. A reply to it removes the entry.
    lost: BTreeMap<ChunkId, Option<Micros>>,
    /// When the master was last told that a write to the chunk hit a read-only disk.
    reported_read_only: BTreeMap<ChunkId, Micros>,
    /// Where the next report of replicas on read-only disks starts.
    stranded_cursor: ChunkId,
    /// Chunks with a pending reminder timer.
    reminding: BTreeSet<ChunkId>,
    rechecks: recheck::Rechecks,
}

impl Faults {
    /// Stops reporting the failed replicas that were in the heartbeat sent at `t_send`.
    pub(crate) fn heartbeat_replied(&mut self, t_send: Micros) {
        self.lost.retain(|_, sent| sent.is_none_or(|sent| sent > t_send));
    }

    /// Stops reporting a failure, because a learner replaces the replica.
    pub(crate) fn replica_replaced(&mut self, chunk: ChunkId) {
        self.lost.remove(&chunk);
        self.cancel_recheck(chunk);
    }

    pub(crate) fn replica_deleted(&mut self, chunk: ChunkId) {
        self.lost.remove(&chunk);
        self.cancel_recheck(chunk);
        self.reported_read_only.remove(&chunk);
    }
}

impl Core {
    /// Takes a replica out of service. The master is told at once and with the next heartbeat (I22).
    pub(crate) fn fail_replica(&mut self, chunk: ChunkId, fault: DiskFault, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        if replica.state == MemberState::Failed {
            return;
        }
        log::error!(chunk:%; "the replica has failed: {fault}; the master will re-replicate the chunk");
        self.damage.remove(chunk);
        replica.state = MemberState::Failed;
        self.faults.lost.insert(chunk, None);
        out.push(Effect::Trouble(ReportTrouble { reports: Vec::new(), failed: vec![chunk] }));
        self.replicas.step_down(chunk, Status::NotServing, out);
    }

    /// Returns the failed replicas that the heartbeat sent at `t_send` must report.
    pub fn lost(&mut self, t_send: Micros) -> Vec<ChunkId> {
        for sent in self.faults.lost.values_mut() {
            sent.get_or_insert(t_send);
        }
        self.faults.lost.keys().copied().collect()
    }
}
