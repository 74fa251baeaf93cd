//! Deletes snapshots, and drops the history that only they needed. The sweep runs in batches, one per log record.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::ChunkIndex;
use serde::{Deserialize, Serialize};

use super::history::{Past, Version};
use super::{Namespace, assign};

/// Inodes, versions, entries and chunks that one record examines. The log's meaning depends on it.
const BATCH: u64 = 8192;

/// The progress of a pass over the history. Checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Sweep {
    next: u64,
    /// A snapshot was deleted during the pass, so another pass follows.
    again: bool,
}

impl Namespace {
    pub(crate) fn delete_snapshot(&mut self, id: u64) {
        let Some(snapshot) = self.snapshots.remove(id) else { return };
        assign(&mut self.creators.snapshots, (snapshot.root, id), 0);
        self.set_authority(super::Guarded::Snapshot(id), None);
        if !self.history.pasts.is_empty() {
            let sweep = self.history.sweep.get_or_insert(Sweep { next: 0, again: false });
            sweep.again = sweep.next > 0;
        }
    }

    /// Returns whether history of deleted snapshots may be left.
    #[must_use]
    pub fn needs_sweep(&self) -> bool {
        self.history.sweep.is_some()
    }

    pub(super) fn is_shown(&self, version: &Version) -> bool {
        version.spans.iter().any(|span| self.snapshots_in(*span).next().is_some())
    }

    /// Returns the histories that the next batch examines.
    fn next_batch(&self) -> impl Iterator<Item = (Ino, &Past)> {
        let mut spent = 0;
        let rest = self.history.sweep.into_iter().flat_map(|sweep| self.history.pasts.iter_from(sweep.next));
        rest.map(|(ino, past)| (Ino(ino), &**past)).take_while(move |(_, past)| {
            let dropped = past.versions.iter().filter(|version| !self.is_shown(version));
            let chunks: u64 =
                dropped.filter_map(|version| version.node.list.as_ref()).map(|list| list.len()).sum();
            let fits = spent < BATCH;
            spent += 1 + (past.versions.len() + past.entries.len()) as u64 + chunks;
            fits
        })
    }

    /// Returns the chunks of the versions that the next batch drops, each with its allocated blocks.
    pub(crate) fn chunks_to_sweep(&self) -> impl Iterator<Item = (ChunkId, u32)> {
        let dropped =
            self.next_batch().flat_map(|(_, past)| &past.versions).filter(|version| !self.is_shown(version));
        dropped.flat_map(|Version { node, .. }| {
            node.chunks(self.chunk_size, ChunkIndex(0)).map(|(index, chunk)| {
                (chunk, node.block_count_at(index).unwrap_or(self.blocks_below(node.inode.size, index)))
            })
        })
    }

    /// Sweeps one batch. Returns the chunks that have lost a reference.
    pub(crate) fn sweep(&mut self) -> Vec<ChunkId> {
        let chunks = self.chunks_to_sweep().map(|(chunk, _)| chunk).collect();
        let inos: Vec<Ino> = self.next_batch().map(|(ino, _)| ino).collect();
        inos.iter().for_each(|ino| self.trim(*ino));
        let next =
            inos.last().and_then(|last| self.history.pasts.iter_from(last.0 + 1).next()).map(|(ino, _)| ino);
        self.history.sweep = self.history.sweep.and_then(|sweep| match next {
            Some(next) => Some(Sweep { next, ..sweep }),
            None => sweep.again.then_some(Sweep { next: 0, again: false }),
        });
        chunks
    }

    fn trim(&mut self, ino: Ino) {
        let Some(past) = self.history.pasts.get(ino.0) else { return };
        let shown: Vec<bool> = past.versions.iter().map(|version| self.is_shown(version)).collect();
        let unused = self.unused_entries(past);
        let dropped = shown.iter().filter(|is_shown| !**is_shown).count();
        self.history.versions -= dropped as u64;
        // Without versions, `since` is still needed if the inode moved into a tree that has older snapshots.
        if dropped == shown.len() && self.covering_after(ino, 0).is_empty() {
            self.history.pasts.remove(ino.0);
        } else if dropped > 0 || !unused.is_empty() {
            let (past, mut shown) = (self.past_mut(ino), shown.into_iter());
            past.versions.retain(|_| shown.next() == Some(true));
            past.versions.shrink_to_fit();
            past.drop_entries(&unused);
        }
        self.release_settings(ino);
    }

    /// Returns the keys of the saved entries that no snapshot shows.
    fn unused_entries(&self, past: &Past) -> Vec<(u64, u64)> {
        if past.entries.is_empty() {
            return Vec::new();
        }
        let spans = past.versions.iter().flat_map(|version| version.spans.iter());
        let mut ids: Vec<u64> =
            spans.flat_map(|span| self.snapshots_in(*span)).map(|snapshot| snapshot.id).collect();
        ids.sort_unstable();
        let mut previous = (0, 0);
        let is_unused = |(cookie, last): &(u64, u64)| {
            let (same, floor) = std::mem::replace(&mut previous, (*cookie, *last));
            let floor = if same == *cookie { floor } else { 0 };
            ids.get(ids.partition_point(|id| *id <= floor)).is_none_or(|id| id > last)
        };
        past.entries.keys().copied().filter(is_unused).collect()
    }
}
