//! Counts unreadable and corrupt replicas for `dfs status`, and reports them as events. No decision depends on this.
//!
//! A failing disk loses many replicas, so one event covers all that a server has reported since its last one.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::Severity;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::{Context, Replication};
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

    /// Counts a member whose replica is unreadable or missing.
    pub(super) fn note_unreadable(&mut self, chunk: ChunkId, server: ServerNum) {
        if self.unrepaired.contains(&(chunk, server)) {
            return;
        }
        if self.unrepaired.len() < UNREPAIRED_MAX {
            self.unrepaired.insert((chunk, server));
        }
        self.total += 1;
        let batch = self.batches.entry(server).or_default();
        (batch.unreadable, batch.last) = (batch.unreadable + 1, Some(chunk));
    }

    /// Removes the batches whose events are due, and starts the next pause of each server that has reported anything.
    fn take_due(&mut self, now: Micros) -> Vec<(ServerNum, Batch)> {
        let due: Vec<_> = self.batches.extract_if(.., |_, batch| batch.due <= now).collect();
        for (server, batch) in due.iter().filter(|(_, batch)| batch.last.is_some()) {
            let pause_ms = (2 * batch.pause_ms).clamp(PAUSE_MIN_MS, PAUSE_MAX_MS);
            self.batches.insert(*server, Batch { due: now.plus_ms(pause_ms), pause_ms, ..Batch::default() });
        }
        due
    }
}

impl Replication {
    /// Drops the failures of chunks that are deleted, or back at their goal.
    pub(super) fn drop_repaired_failures(&mut self, cx: &Context<'_>) {
        let mut unrepaired = std::mem::take(&mut self.failures.unrepaired);
        unrepaired.retain(|&(chunk, server)| {
            cx.state.chunks.get(chunk).is_some_and(|meta| {
                !meta.is_active()
                    || self.view(cx).health_of(chunk, &meta).is_some_and(|health| health.is_degraded())
                    || meta.layout.is_below(cx.state.goal_of(&meta))
                    || self.view(cx).has_failed(chunk, &meta, server)
            })
        });
        self.failures.unrepaired = unrepaired;
    }
}

impl Core {
    /// Records the events that are due.
    pub(super) fn report_failures(&mut self) {
        for (server, batch) in self.replication.failures.take_due(self.now.mono) {
            let Batch { unreadable, corrupt, last: Some(chunk), .. } = batch else { continue };
            let message = format!(
                "server {} has damaged replicas: {unreadable} failed or missing, {corrupt} with corrupt blocks, \
                 the latest of chunk {chunk}; check its disks for errors and free space, and `dfs damaged` for data without a good replica",
                self.server_label(server)
            );
            self.event(Severity::Warning, "replica-damaged", &message);
            self.cluster.request_scan();
        }
    }
}
