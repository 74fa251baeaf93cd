//! Recoveries that have found no replica. They may wait for days, and must not keep other chunks from recovering.
//!
//! A limited number stay as jobs. Further ones are *shelved*: only their members' faults are kept, and the scan starts them again
//! once a member has changed.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::ReplicaFault;
use dfs_proto::ids::ChunkId;

use super::Recovery;
use crate::core::replication::{Context, ReplicaView, Replication};
use crate::core::state::chunks::ChunkMeta;

/// Most parked jobs that a tick examines.
const PER_TICK: usize = 2048;

#[derive(Clone, Copy, Debug)]
struct Shelved {
    /// See [`Context::members_stamp`].
    stamp: u64,
    /// The members without a file, and those with a failed one, as bits by position.
    missing: u16,
    failed: u16,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Parked {
    jobs: BTreeSet<ChunkId>,
    cursor: ChunkId,
    shelved: BTreeMap<ChunkId, Shelved>,
}

impl Parked {
    pub(super) fn job_count(&self) -> usize {
        self.jobs.len()
    }

    pub(super) fn has_job(&self, chunk: ChunkId) -> bool {
        self.jobs.contains(&chunk)
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        self.jobs.remove(&chunk);
        self.shelved.remove(&chunk);
    }

    /// Returns the jobs whose turn it is.
    pub(super) fn next_jobs(&mut self) -> Vec<ChunkId> {
        let mut rest = self.jobs.range(self.cursor..).copied();
        let next = rest.by_ref().take(PER_TICK).collect();
        self.cursor = rest.next().unwrap_or_default();
        next
    }
}

impl Recovery {
    pub(crate) fn parked_jobs(&self) -> impl Iterator<Item = ChunkId> {
        self.parked.jobs.iter().copied()
    }
}

impl Context<'_> {
    /// Returns a number that changes when a member registers again, or its absence stops delaying a recovery.
    fn members_stamp(&self, meta: &ChunkMeta) -> u64 {
        let servers = self.cluster.servers();
        meta.layout.replicas().iter().fold(u64::from(meta.config.0), |stamp, server| {
            let incarnation = servers.get(server).map_or(0, |live| u64::from(live.incarnation.0));
            let is_absent = servers.is_absent_for(server, self.config.lossy_wait_ms, self.now.mono);
            stamp.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (incarnation << 1 | u64::from(is_absent))
        })
    }
}

impl ReplicaView<'_> {
    fn shelved(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<Shelved> {
        let shelved = self.replication.recovery.parked.shelved.get(&chunk)?;
        (shelved.stamp == self.members_stamp(meta)).then_some(*shelved)
    }

    /// Returns whether a new recovery would find what a shelved one has.
    pub(super) fn is_shelved(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.shelved(chunk, meta).is_some()
    }

    /// Returns whether a recovery has found no usable file, and waits for a server or an operator.
    pub(in crate::core::replication) fn is_parked(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.replication.recovery.parked.has_job(chunk) || self.is_shelved(chunk, meta)
    }

    /// Returns the fault that a shelved recovery has found in the member at position `at`.
    pub(crate) fn shelved_fault(&self, chunk: ChunkId, meta: &ChunkMeta, at: usize) -> Option<ReplicaFault> {
        let Shelved { missing, failed, .. } = self.shelved(chunk, meta)?;
        let faults = [(missing, ReplicaFault::Missing), (failed, ReplicaFault::Failed)];
        faults.into_iter().find(|(bits, _)| bits >> at & 1 == 1).map(|(_, fault)| fault)
    }
}

impl Replication {
    /// Parks the job of a chunk for which no member has a usable file.
    pub(super) fn park_recovery(&mut self, cx: &Context<'_>, chunk: ChunkId, meta: &ChunkMeta) {
        let parked = &mut self.recovery.parked;
        if parked.has_job(chunk) || parked.job_count() < cx.config.parked_max {
            parked.jobs.insert(chunk);
            return;
        }
        let with_fault = |fault: ReplicaFault| {
            let has_it = |at, server| self.view(cx).fault(chunk, meta, at, server).as_ref() == Some(&fault);
            let members = meta.layout.replicas().iter().enumerate();
            members.filter(|(at, server)| has_it(*at, *server)).map(|(at, _)| 1 << at).sum()
        };
        let (missing, failed) = (with_fault(ReplicaFault::Missing), with_fault(ReplicaFault::Failed));
        let shelved = Shelved { stamp: cx.members_stamp(meta), missing, failed };
        self.recovery.remove_chunk(chunk);
        self.recovery.parked.shelved.insert(chunk, shelved);
    }
}
