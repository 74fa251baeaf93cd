//! Records failed replicas, corrupt blocks, read-only disks and suspect peers, and reports them to the master.
//!
//! Owns the state of those reports. May use `damage` and the layers below it. It starts repairs only through timers.

mod corruption;
mod read_only;
mod recheck;
mod suspicion;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::chunk::Member;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::ChunkId;
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{DiskFault, Effect};
use crate::core::replica::MemberState;

/// The most failed replicas in one heartbeat. The others wait for its reply.
const REPORTED_MAX: usize = 16_384;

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
    fn report(&mut self, t_send: Micros) -> Vec<ChunkId> {
        let room = REPORTED_MAX - self.lost.values().flatten().count();
        self.lost.values_mut().filter(|sent| sent.is_none()).take(room).for_each(|sent| *sent = Some(t_send));
        self.lost.iter().filter_map(|(chunk, sent)| sent.map(|_| *chunk)).collect()
    }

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
    pub(crate) fn fail_replica(&mut self, chunk: ChunkId, fault: DiskFault) {
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        if replica.state == MemberState::Failed {
            return;
        }
        log::error!(chunk:%; "the replica has failed: {fault}; the master will re-replicate the chunk");
        self.damage.remove(chunk);
        replica.state = MemberState::Failed;
        self.faults.lost.insert(chunk, None);
        self.work.emit(Effect::Trouble(ReportTrouble { reports: Vec::new(), failed: vec![chunk] }));
        self.step_down(chunk, Status::NotServing);
    }

    /// Reports suspicions about this server's own replicas.
    fn report_own(&mut self, suspicions: impl IntoIterator<Item = (ChunkId, Suspicion)>) {
        let Some(Member { server, boot }) = self.node.me() else { return };
        let report = |(chunk, what)| SuspectReport { server, boot, chunk: Some(chunk), what };
        let reports = suspicions.into_iter().map(report).collect();
        self.work.emit(Effect::Trouble(ReportTrouble { reports, failed: Vec::new() }));
    }

    /// Returns the failed replicas that the heartbeat sent at `t_send` must report.
    pub fn lost(&mut self, t_send: Micros) -> Vec<ChunkId> {
        self.faults.report(t_send)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_report_every_failed_replica_in_parts() {
        let all = || (0..3 * REPORTED_MAX as u64).map(ChunkId);
        let mut faults =
            Faults { lost: all().skip(5).map(|chunk| (chunk, None)).collect(), ..Faults::default() };
        // This heartbeat gets no reply, and replicas with lower ids fail meanwhile.
        faults.report(Micros(1));
        faults.lost.extend(all().take(5).map(|chunk| (chunk, None)));
        let mut reported = BTreeSet::new();
        for t_send in (2..5).map(Micros) {
            let part = faults.report(t_send);
            assert_eq!(part.len(), REPORTED_MAX);
            reported.extend(part);
            faults.heartbeat_replied(t_send);
        }
        assert!(reported.into_iter().eq(all()) && faults.lost.is_empty());
    }
}
