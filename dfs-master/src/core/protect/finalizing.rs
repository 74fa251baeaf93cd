//! Ends all writes to the open chunks of a tree, for a snapshot.
//!
//! A chunk is normally finalized. An unavailable one is *suspended* instead: the log records that it needs a recovery,
//! and its members stop serving it. The recovery raises its version, so no earlier write capability works again (P2).
//! The snapshot gets the recovered contents.

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::units::Micros;

use crate::core::Core;

/// Chunks that are finalized at the same time.
const CHUNKS_AT_ONCE: usize = 4096;
/// The interval between attempts to finalize a chunk.
const RETRY_MS: u64 = 100;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// With the time of the next attempt.
    Finalizing(Micros),
    /// The record that ends this version is proposed.
    Deactivating(ChunkVersion),
    /// The members are being notified.
    Suspending,
}

/// The chunks that one snapshot waits for.
#[derive(Debug, Default)]
pub(super) struct Finalizing {
    pub(super) pending: Vec<(ChunkId, Step)>,
    /// Valid only while no write capability is issued in the tree.
    pub(super) suspended: BTreeSet<ChunkId>,
}

impl Finalizing {
    pub(super) fn add(&mut self, chunks: Vec<ChunkId>) {
        self.pending.extend(chunks.into_iter().map(|chunk| (chunk, Step::Finalizing(Micros(0)))));
    }
}

impl Core {
    /// Advances the pending chunks. Returns whether none is left.
    pub(super) fn finalize_pending(&mut self) -> bool {
        let mut all = std::mem::take(&mut self.protection.barrier.chunks);
        let (now, mut due, mut unavailable, mut examined) = (self.now.mono, Vec::new(), Vec::new(), 0);
        all.pending.retain_mut(|(chunk, step)| {
            let chunk = *chunk;
            let meta =
                self.state.chunks.get(chunk).filter(|meta| meta.open && self.state.is_committed(chunk, meta));
            let Some(meta) = meta.filter(|_| self.replication.finalizer().may_be_written(chunk)) else {
                return false;
            };
            examined += 1;
            let is_suspended = match *step {
                Step::Finalizing(at) if now < at || examined > CHUNKS_AT_ONCE => false,
                Step::Finalizing(_) if self.replicas().is_unavailable(chunk, &meta) => {
                    unavailable.push(chunk);
                    *step = Step::Deactivating(meta.version);
                    false
                }
                Step::Finalizing(_) => {
                    due.push(chunk);
                    *step = Step::Finalizing(now.plus_ms(RETRY_MS));
                    false
                }
                Step::Deactivating(_) if !meta.is_active() => {
                    self.suspend_members(chunk, &meta);
                    *step = Step::Suspending;
                    false
                }
                Step::Deactivating(version) => meta.version > version,
                Step::Suspending => meta.is_active() || self.replicas().members_are_informed(&meta),
            };
            all.suspended.extend(is_suspended.then_some(chunk));
            !is_suspended
        });
        self.finalize_awaited(due);
        if !self.deactivate(&unavailable) {
            let proposed = all.pending.iter_mut().filter(|(_, step)| matches!(step, Step::Deactivating(_)));
            proposed.for_each(|(_, step)| *step = Step::Finalizing(now.plus_ms(RETRY_MS)));
        }
        let is_done = all.pending.is_empty();
        self.protection.barrier.chunks = all;
        is_done
    }
}
