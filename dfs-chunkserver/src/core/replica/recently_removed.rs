//! Recently deleted replicas. Each heartbeat evicts the expired entries without scanning the rest.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

#[derive(Debug, Default)]
pub(crate) struct RecentlyRemoved {
    since: BTreeMap<ChunkId, Micros>,
    /// The same entries in time order, including earlier removals of a chunk that was removed again.
    order: VecDeque<(Micros, ChunkId)>,
}

impl RecentlyRemoved {
    pub(crate) fn add(&mut self, chunk: ChunkId, now: Micros) {
        self.since.insert(chunk, now);
        self.order.push_back((now, chunk));
    }

    pub(crate) fn contains(&self, chunk: ChunkId) -> bool {
        self.since.contains_key(&chunk)
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    /// Evicts the entries whose time fails `is_recent`.
    pub(crate) fn expire(&mut self, is_recent: impl Fn(Micros) -> bool) {
        while let Some((at, chunk)) = self.order.pop_front_if(|(at, _)| !is_recent(*at)) {
            if self.since.get(&chunk) == Some(&at) {
                self.since.remove(&chunk);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_removal_restarts_the_expiry() {
        let mut removed = RecentlyRemoved::default();
        removed.add(ChunkId(1), Micros(1));
        removed.add(ChunkId(2), Micros(2));
        removed.add(ChunkId(1), Micros(3));
        removed.expire(|at| at.0 > 2);
        assert!(removed.contains(ChunkId(1)) && !removed.contains(ChunkId(2)));
        removed.expire(|_| false);
        assert!(!removed.contains(ChunkId(1)) && removed.len() == 0);
    }
}
