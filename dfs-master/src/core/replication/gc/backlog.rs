//! Accounts for the replicas of tombstoned chunks that one chunk server has yet to delete.
//!
//! This is soft state. Sizes are estimates, and decide only what `df` shows and whether a writer waits.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

use crate::core::cluster::REPORT_LAG_MS;

/// Replicas that one DELETE removed.
#[derive(Clone, Copy, Debug)]
struct Deletion {
    at: Micros,
    size: Size,
    /// The server's reported free space before it.
    free_before: u64,
}

/// The total size of some replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Size {
    pub(super) bytes: u64,
    /// Replicas that are not in `bytes`. Tombstones store no size, so a master restart loses it.
    pub(super) unknown: u64,
}

impl Size {
    fn of(bytes: Option<u32>) -> Size {
        Size { bytes: bytes.map_or(0, u64::from), unknown: u64::from(bytes.is_none()) }
    }

    pub(super) fn plus(self, other: Size) -> Size {
        Size { bytes: self.bytes + other.bytes, unknown: self.unknown + other.unknown }
    }
}

/// One server's pending and recent deletions. There is at most one entry per tombstone.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    replicas: BTreeMap<ChunkId, Option<u32>>,
    /// The sum over `replicas`.
    pending: Size,
    /// Oldest first, spanning at most [`REPORT_LAG_MS`].
    deletions: VecDeque<Deletion>,
}

impl Backlog {
    pub(super) fn add(&mut self, chunk: ChunkId, bytes: Option<u32>) {
        self.remove(chunk);
        self.replicas.insert(chunk, bytes);
        self.pending = self.pending.plus(Size::of(bytes));
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) -> Size {
        let size = self.replicas.remove(&chunk).map(Size::of).unwrap_or_default();
        self.pending.bytes -= size.bytes;
        self.pending.unknown -= size.unknown;
        size
    }

    /// Removes the chunks of an ascending list. It visits only the replicas within the list's range.
    pub(super) fn remove_all(&mut self, chunks: &[ChunkId]) {
        let Some((first, last)) = chunks.first().zip(chunks.last()) else { return };
        let within = self.replicas.range(first..=last).map(|(chunk, _)| *chunk);
        for chunk in within.filter(|chunk| chunks.binary_search(chunk).is_ok()).collect::<Vec<_>>() {
            self.remove(chunk);
        }
    }

    /// Records that the server deleted these replicas, at a time when it reported `free_before` free bytes.
    pub(super) fn deleted(&mut self, chunks: &[ChunkId], now: Micros, free_before: u64) {
        let size = chunks.iter().fold(Size::default(), |size, chunk| size.plus(self.remove(*chunk)));
        self.deletions.retain(|deletion| now.ms_since(deletion.at) < REPORT_LAG_MS);
        self.deletions.push_back(Deletion { at: now, size, free_before });
    }

    pub(super) fn pending(&self) -> Size {
        self.pending
    }

    fn recent(&self, now: Micros) -> impl Iterator<Item = &Deletion> {
        self.deletions.iter().filter(move |deletion| now.ms_since(deletion.at) < REPORT_LAG_MS)
    }

    /// Returns the size of the deletions that heartbeats may not show yet.
    pub(super) fn unreported(&self, now: Micros) -> Size {
        self.recent(now).fold(Size::default(), |size, deletion| size.plus(deletion.size))
    }

    /// Returns whether a recent deletion precedes the heartbeat at `heard`.
    pub(super) fn deleted_before(&self, heard: Micros, now: Micros) -> bool {
        self.recent(now).any(|deletion| deletion.at < heard)
    }

    /// Corrects the reported free space for recent deletions, so that `df` neither dips nor counts them twice.
    pub(super) fn free(&self, reported: u64, now: Micros) -> u64 {
        let before = self.recent(now).next().map_or(0, |deletion| deletion.free_before);
        reported.max(before.saturating_add(self.unreported(now).bytes))
    }
}
