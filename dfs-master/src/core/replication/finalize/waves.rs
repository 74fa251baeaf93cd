//! Queues idle chunks, and starts their finalizations in waves.
//!
//! Waves yield to busy servers and wait for slow ones, but only briefly. In a large cluster some server is always busy or
//! slow, and finalization must keep up with the creation of files.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::COMMAND_BATCH;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::{FinalizeReason, RETRY_MS};
use crate::core::Core;

/// Most idle chunks queued. A later scan finds the others.
const IDLE_MAX: usize = 1 << 19;
/// Most chunks and primaries in one wave. They bound the work of a tick.
const WAVE_CHUNKS: usize = 2048;
const WAVE_PRIMARIES: usize = 256;
/// Most finalizations in progress, in all and per server of the cluster.
const JOBS_MAX: usize = 16_384;
const JOBS_PER_SERVER: usize = COMMAND_BATCH;
/// Chunks that become due within this time are finalized together. Many chunks cost a disk one sync of the filesystem,
/// while a few cost one cache flush each.
const GATHER_MS: u64 = 1_000;
/// While any server's utilisation is above this, waves take `CHUNKS_WHILE_BUSY` chunks, and those that are late.
const BUSY_PERMILLE: u16 = 700;
const CHUNKS_WHILE_BUSY: usize = 32;
/// A chunk is late once it has been due for this long.
const LATE_US: u64 = 20_000_000;

/// Idle chunks, and when each is due for finalization.
#[derive(Clone, Debug, Default)]
pub(super) struct Idle {
    due: BTreeMap<ChunkId, Micros>,
    /// The same entries ordered by due time, which every tick checks.
    order: BTreeSet<(Micros, ChunkId)>,
}

impl Idle {
    /// Queues a chunk, keeping its due time if it is already queued. Returns false if the queue is full.
    pub(super) fn add(&mut self, chunk: ChunkId, due: Micros) -> bool {
        let known = self.due.contains_key(&chunk);
        let has_capacity = self.due.len() < IDLE_MAX;
        if has_capacity && !known {
            self.due.insert(chunk, due);
            self.order.insert((due, chunk));
        }
        known || has_capacity
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        if let Some(due) = self.due.remove(&chunk) {
            self.order.remove(&(due, chunk));
        }
    }

    /// Dequeues a chunk that is due. If the queue is half full, the oldest is, or the delay would bound the rate.
    fn take_due(&mut self, now: Micros) -> Option<ChunkId> {
        let (_, chunk) =
            *self.order.first().filter(|(due, _)| *due <= now || self.due.len() > IDLE_MAX / 2)?;
        self.remove(chunk);
        Some(chunk)
    }
}

impl Core {
    pub(super) fn start_wave(&mut self) {
        let (now, finalizer) = (self.now.mono, &self.replication.finalizer);
        // Finalizations that a client waits for do not delay the next wave.
        let is_background = |why| matches!(why, FinalizeReason::Idle | FinalizeReason::BackrefUpdate);
        let running = finalizer.jobs.values().filter(|job| is_background(job.why)).count();
        let capacity = JOBS_MAX.min(JOBS_PER_SERVER * self.state.servers.len()).saturating_sub(running);
        if now < finalizer.next || finalizer.idle.due.is_empty() || capacity < COMMAND_BATCH {
            return;
        }
        let is_busy =
            self.cluster.servers().iter().any(|(_, live)| live.load.utilisation_permille > BUSY_PERMILLE);
        let mut by_server: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        for count in 0..capacity.min(WAVE_CHUNKS) {
            let yields = is_busy && count >= CHUNKS_WHILE_BUSY;
            let due = if yields { Micros(now.0.saturating_sub(LATE_US)) } else { now };
            let Some(chunk) = self.replication.finalizer.idle.take_due(due) else {
                if count > 0 {
                    self.replication.finalizer.next = now.plus_ms(GATHER_MS);
                }
                break;
            };
            let Some(meta) = self.state.chunks.get(chunk) else { continue };
            let Some(why) = self.finalize_reason(chunk, &meta) else { continue };
            match self.begin_finalize(chunk, &meta, why) {
                Some(primary) => by_server.entry(primary).or_default().push(chunk),
                None => _ = self.replication.finalizer.schedule(chunk, now.plus_ms(RETRY_MS)),
            }
            if by_server.len() == WAVE_PRIMARIES {
                break;
            }
        }
        self.send_finalize(by_server);
    }
}
