//! The *versions* of a chunk: the chunks at the same index of a live file and of its saved versions. Each began as a clone
//! of the previous one, so they usually have most blocks in common.

use dfs_proto::ids::{ChunkId, Ino};

use super::Namespace;
use crate::core::state::chunks::ChunkMeta;

/// Most versions that are considered on each side of a chunk.
const NEAR: usize = 16;

/// A chunk's other versions, the nearest first.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    pub(crate) older: Vec<ChunkId>,
    pub(crate) newer: Vec<ChunkId>,
}

impl Neighbours {
    /// Returns those of both sides, the nearest first.
    pub(crate) fn by_distance(&self) -> impl Iterator<Item = ChunkId> + Clone {
        let at = |distance| self.older.get(distance).into_iter().chain(self.newer.get(distance));
        (0..self.older.len().max(self.newer.len())).flat_map(at).copied()
    }
}

impl Namespace {
    pub(crate) fn neighbours(&self, chunk: ChunkId, &ChunkMeta { ino, index, .. }: &ChunkMeta) -> Neighbours {
        let saved = self.versions(ino).iter().filter_map(|it| it.node.chunks(self.chunk_size, index).next());
        let mut all: Vec<ChunkId> = saved.filter(|(at, _)| *at == index).map(|(_, chunk)| chunk).collect();
        if !all.is_empty() {
            all.extend(self.chunk_at(ino, index).ok().flatten());
        }
        all.dedup();
        let Some(own) = all.iter().position(|it| *it == chunk) else { return Neighbours::default() };
        let newer = all[own..].iter().filter(|it| **it != chunk).take(NEAR).copied().collect();
        Neighbours { older: all[..own].iter().rev().take(NEAR).copied().collect(), newer }
    }

    /// Returns whether the inode lies in a directory with a schedule of snapshots.
    pub(crate) fn is_scheduled(&self, ino: Ino) -> bool {
        let schedules = &self.snapshots.schedules;
        !schedules.is_empty() && self.charged_dirs(ino).any(|dir| schedules.contains_key(&dir))
    }
}
