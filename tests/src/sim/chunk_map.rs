//! An unpacked copy of the master's chunk map, with its latest changes. Several oracles read the map after every log
//! record, and most records change no chunk.

use dfs_master::core::state::chunks::{ChunkMeta, Chunks};
use dfs_proto::ids::ChunkId;

#[derive(Debug, Default)]
pub(super) struct ChunkMap {
    sum: u64,
    /// In ascending order.
    pub(super) all: Vec<(ChunkId, ChunkMeta)>,
    /// The positions in `all` that the last update changed or added, with their former entries.
    pub(super) changes: Vec<(usize, Option<ChunkMeta>)>,
}

impl ChunkMap {
    pub(super) fn update(&mut self, chunks: &Chunks) {
        self.changes.clear();
        if std::mem::replace(&mut self.sum, chunks.sum()) == chunks.sum() {
            return;
        }
        let all = chunks.iter_from(ChunkId(0)).collect();
        let mut former = std::mem::replace(&mut self.all, all).into_iter().peekable();
        for (at, (chunk, meta)) in self.all.iter().enumerate() {
            while former.next_if(|(other, _)| other < chunk).is_some() {}
            let old = former.next_if(|(other, _)| other == chunk).map(|(_, old)| old);
            if old.as_ref() != Some(meta) {
                self.changes.push((at, old));
            }
        }
    }

    pub(super) fn changed(&self) -> impl Iterator<Item = &(ChunkId, ChunkMeta)> {
        self.changes.iter().map(|(at, _)| &self.all[*at])
    }
}
