//! Counts unreadable and corrupt replicas for `dfs status`, and reports them as events. No decision depends on this.
//!
//! A failing disk loses many replicas, so one event covers all that a server has reported since its last one.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::Severity;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use crate::core::Core;

/// Most failed replicas that count as awaiting repair.
const UNREPAIRED_MAX: usize = 65_536;
/// The pause after a server's event. It doubles up to the limit while reports keep coming.
const PAUSE_MIN_MS: u64 = 2_000;
const PAUSE_MAX_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(crate) struct Failures {
    unrepaired: BTreeSet<(ChunkId, ServerNum)>,
    total: u64,
    batches: BTreeMap<ServerNum, Batch>,
}

/// A server's reports since its last event.
#[derive(Debug, Default)]
struct Batch {
    unreadable: u64,
    corrupt: u64,
    last: Option<ChunkId>,
    due: Micros,
    pause_ms: u64,
}

impl Failures {
    pub(crate) fn unrepaired(&self) -> u64 {
        self.unrepaired.len() as u64
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Counts a replica with corrupt blocks. Its blocks are reported one after the other.
    pub(super) fn note_corrupt(&mut self, chunk: ChunkId, server: ServerNum) {
        let batch = self.batches.entry(server).or_default();
        batch.corrupt += u64::from(batch.last.replace(chunk) != Some(chunk));
    }
}

impl Core {
    /// Counts a member whose replica is unreadable or missing.
    pub(super) fn note_failure(&mut self, chunk: ChunkId, server: ServerNum) {
        let failures = &mut self.replication.failures;
        if failures.unrepaired.contains(&(chunk, server)) {
            return;
        }
        if failures.unrepaired.len() < UNREPAIRED_MAX {
            failures.unrepaired.insert((chunk, server));
        }
        failures.total += 1;
        let batch = failures.batches.entry(server).or_default();
        (batch.unreadable, batch.last) = (batch.unreadable + 1, Some(chunk));
    }

    /// Drops the failures of chunks that are deleted, or back at their goal.
    pub(super) fn drop_repaired_failures(&mut self) {
        let mut unrepaired = std::mem::take(&mut self.replication.failures.unrepaired);
        unrepaired.retain(|&(chunk, server)| {
            self.state.chunks.get(chunk).is_some_and(|meta| {
                !meta.is_active()
                    || self.health_of(chunk, &meta).is_some_and(|health| health.is_degraded())
                    || meta.layout.is_below(self.state.goal_of(&meta))
                    || self.has_failed(chunk, &meta, server)
            })
        });
        self.replication.failures.unrepaired = unrepaired;
    }

    /// Records the events that are due.
    pub(super) fn report_failures(&mut self) {
        let now = self.now.mono;
        let due = self.replication.failures.batches.extract_if(.., |_, batch| batch.due <= now);
        for (server, batch) in due.collect::<Vec<_>>() {
            let Batch { unreadable, corrupt, last: Some(chunk), pause_ms, .. } = batch else { continue };
            let message = format!(
                "server {} has damaged replicas: {unreadable} failed or missing, {corrupt} with corrupt blocks, \
                 the latest of chunk {chunk}; check its disks, and `dfs damaged` for data without a good replica",
                self.server_label(server)
            );
            self.event(Severity::Warning, "replica-damaged", &message);
            self.cluster.request_scan();
            let pause_ms = (2 * pause_ms).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS);
            let next = Batch { due: now.plus_ms(pause_ms), pause_ms, ..Batch::default() };
            self.replication.failures.batches.insert(server, next);
        }
    }
}
