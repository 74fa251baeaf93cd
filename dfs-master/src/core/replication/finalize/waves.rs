//! Queues idle chunks, and starts their finalizations in waves.
//!
//! Each primary has its own queue and one batch in flight, so a slow or busy server delays only its own chunks. The more
//! chunks wait, the larger the batches become.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::COMMAND_BATCH;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::{Finalizer, RETRY_MS};
use crate::core::replication::{ByServer, Context, Replication};
use crate::core::state::State;

/// Most idle chunks queued. A later scan finds the others.
const IDLE_MAX: usize = 1 << 19;
/// Most chunks and primaries in one tick's wave.
const WAVE_CHUNKS: usize = 2048;
const WAVE_PRIMARIES: usize = 64;
/// Most finalizations in progress.
const JOBS_MAX: usize = 16_384;
/// Chunks that become due within this time are finalized together. Many chunks cost a disk one sync of the filesystem,
/// while a few cost one cache flush each.
const GATHER_MS: u64 = 1_000;
/// A primary above this utilisation gets batches of `CHUNKS_WHILE_BUSY`, unless a full batch is waiting.
const BUSY_PERMILLE: u16 = 700;
const CHUNKS_WHILE_BUSY: usize = 32;

/// The chunks of one primary that are due.
#[derive(Clone, Debug, Default)]
struct Ready {
    chunks: BTreeSet<ChunkId>,
    /// The earliest start of a batch that is not full.
    next: Micros,
    /// The last batch, while some of it is in progress.
    running: Vec<ChunkId>,
}

/// Idle chunks, and when each is due for finalization.
#[derive(Clone, Debug, Default)]
pub(super) struct Idle {
    due: BTreeMap<ChunkId, Micros>,
    /// The same entries ordered by due time, which every tick checks.
    order: BTreeSet<(Micros, ChunkId)>,
    ready: BTreeMap<ServerNum, Ready>,
    /// The primary of each chunk in `ready`.
    primaries: BTreeMap<ChunkId, ServerNum>,
    /// The primary that got the last batch.
    turn: ServerNum,
}

impl Idle {
    /// Queues a chunk, keeping its due time if it is already queued. Returns false if the queue is full.
    pub(super) fn add(&mut self, chunk: ChunkId, due: Micros) -> bool {
        let known = self.due.contains_key(&chunk) || self.primaries.contains_key(&chunk);
        let has_capacity = self.due.len() + self.primaries.len() < IDLE_MAX;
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
        if let Some(ready) = self.primaries.remove(&chunk).and_then(|primary| self.ready.get_mut(&primary)) {
            ready.chunks.remove(&chunk);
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

impl Finalizer {
    /// Moves the chunks that are due to the queues of their primaries.
    fn sort_due_chunks(&mut self, state: &State, now: Micros) {
        let idle = &mut self.idle;
        for _ in 0..WAVE_CHUNKS {
            let Some(chunk) = idle.take_due(now) else { return };
            if let Some(primary) = state.chunks.get(chunk).and_then(|meta| meta.layout.replicas().primary()) {
                idle.ready.entry(primary).or_default().chunks.insert(chunk);
                idle.primaries.insert(chunk, primary);
            }
        }
    }

    /// Dequeues a batch from each of the next primaries that can take one.
    fn take_wave(&mut self, cx: &Context<'_>) -> Vec<ChunkId> {
        let (now, idle, jobs) = (cx.now.mono, &mut self.idle, &self.jobs);
        idle.ready.retain(|_, ready| {
            ready.running.retain(|chunk| jobs.contains_key(chunk));
            !ready.chunks.is_empty() || !ready.running.is_empty() || now < ready.next
        });
        let is_due = |ready: &Ready| ready.chunks.len() >= if now < ready.next { COMMAND_BATCH } else { 1 };
        let due = idle.ready.iter_mut().filter(|(_, ready)| ready.running.is_empty() && is_due(ready));
        let (after, before): (Vec<_>, Vec<_>) = due.partition(|(primary, _)| **primary > idle.turn);
        let mut wave = Vec::new();
        for (primary, ready) in after.into_iter().chain(before).take(WAVE_PRIMARIES) {
            if wave.len() >= WAVE_CHUNKS || jobs.len() >= JOBS_MAX {
                break;
            }
            let is_busy = cx.cluster.utilisation(*primary) > Some(BUSY_PERMILLE);
            let yields = is_busy && ready.chunks.len() < COMMAND_BATCH;
            let most = if yields { CHUNKS_WHILE_BUSY } else { COMMAND_BATCH };
            ready.running = std::iter::from_fn(|| ready.chunks.pop_first()).take(most).collect();
            (ready.next, idle.turn) = (now.plus_ms(GATHER_MS), *primary);
            wave.extend(&ready.running);
        }
        wave.iter().for_each(|chunk| _ = idle.primaries.remove(chunk));
        wave
    }
}

impl Replication {
    /// Creates the jobs of the next wave, and returns each primary's chunks.
    pub(super) fn start_wave(&mut self, cx: &Context<'_>) -> ByServer {
        self.finalizer.sort_due_chunks(cx.state, cx.now.mono);
        let mut by_server = ByServer::new();
        for chunk in self.finalizer.take_wave(cx) {
            let Some(meta) = cx.state.chunks.get(chunk) else { continue };
            let Some(why) = self.view(cx).finalize_reason(chunk, &meta) else { continue };
            match self.begin_finalize(cx, chunk, &meta, why) {
                Some(primary) => by_server.entry(primary).or_default().push(chunk),
                None => _ = self.finalizer.schedule(chunk, cx.now.mono.plus_ms(RETRY_MS)),
            }
            self.finalizer.jobs.entry(chunk).and_modify(|job| job.is_in_wave = true);
        }
        by_server
    }
}
