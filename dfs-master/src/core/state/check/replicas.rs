//! Compares a server's inventory with the chunk map. Missing and extra replicas are only reported, never acted on.

use std::collections::BTreeMap;

use dfs_proto::admin::{Finding, FindingKind};
use dfs_proto::control::{HeldReplica, HeldState};
use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;

/// A server's replicas of chunks in a range of ids.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inventory<'a> {
    pub(crate) server: ServerNum,
    /// The inclusive start of the range.
    pub(crate) from: ChunkId,
    /// The exclusive end of the range, or `None` if it is unbounded.
    pub(crate) to: Option<ChunkId>,
    pub(crate) replicas: &'a [HeldReplica],
}

/// The maximum number of map entries compared with one reply. That blocks other requests for about 10 ms.
const RANGE: usize = 1 << 16;

/// Returns the end of the next comparison: `to`, or earlier if the range has more than [`RANGE`] chunks. One reply from
/// a nearly empty server can span much of the map.
pub(crate) fn comparison_end(state: &State, from: ChunkId, to: Option<ChunkId>) -> Option<ChunkId> {
    let is_before = |id: &ChunkId| to.is_none_or(|to| *id < to);
    let chunks = state.chunks.iter_from(from).map(|(chunk, _)| chunk).take_while(is_before).nth(RANGE);
    let fragments = state.chunks.fragments_from(from).map(|(id, _)| id).take_while(is_before).nth(RANGE);
    [chunks, fragments, to].into_iter().flatten().min()
}

impl Inventory<'_> {
    /// Returns the differences between these replicas and the chunk map.
    #[must_use]
    pub(crate) fn compare(&self, state: &State) -> Vec<Finding> {
        let within = |chunk: ChunkId| chunk >= self.from && self.to.is_none_or(|to| chunk < to);
        let here: BTreeMap<ChunkId, &HeldReplica> =
            self.replicas.iter().map(|replica| (replica.chunk, replica)).collect();
        let mut found = Vec::new();
        let mut find = |kind, chunk: ChunkId, what: String| {
            let object = format!("chunk {chunk} on {}", self.server);
            found.push(Finding { kind, object, what });
        };
        for (chunk, replica) in here.iter().filter(|(chunk, _)| within(**chunk)) {
            match state.chunks.get(*chunk) {
                Some(meta) if let Some(what) = self.known(&meta, replica) => {
                    find(FindingKind::Replica, *chunk, what)
                }
                Some(_) => {}
                None if state.tombstones.get(*chunk).is_some() || state.is_allocated(*chunk) => {}
                // It holds no data, so no inventory lists it and there is nothing to delete.
                None if replica.state != HeldState::Present => {}
                None => find(
                    FindingKind::Unknown,
                    *chunk,
                    format!("belongs to no file and has no tombstone; its header says inode {}", replica.ino),
                ),
            }
        }
        for (chunk, meta) in state.chunks.iter_from(self.from).take_while(|(chunk, _)| within(*chunk)) {
            // A chunk that was never written has no file anywhere.
            let expected = (meta.is_active() || meta.synced)
                && meta.written
                && meta.layout.replicas().contains(self.server);
            if expected && !here.contains_key(&chunk) {
                let what = format!("the replica is missing from the server{}", of(&meta));
                find(FindingKind::Replica, chunk, what);
            }
        }
        let ids = state.chunks.fragments_from(self.from).map(|(id, _)| id).take_while(|id| within(*id));
        for (chunk, meta, fragment) in ids.filter_map(|id| state.chunks.fragment(id)) {
            let problem = match here.get(&fragment.id) {
                _ if fragment.server != self.server => continue,
                Some(HeldReplica { has_lost_write: true, .. }) => "has lost a write on its disk",
                Some(HeldReplica { state: HeldState::Present, learner: false, .. }) => continue,
                Some(HeldReplica { state: HeldState::Failed, .. }) => "had a disk error",
                _ => "is missing from the server",
            };
            find(FindingKind::Replica, chunk, format!("its fragment {} {problem}{}", fragment.id, of(&meta)));
        }
        found
    }

    /// Describes the problem with a replica of a chunk that is in the map, if there is one.
    fn known(&self, meta: &ChunkMeta, replica: &HeldReplica) -> Option<String> {
        let (v, c) = (replica.version, replica.config);
        if v > meta.fence() || (meta.is_active() && v == meta.version && c > meta.config) {
            return Some(format!("is at {v} {c}, above the map's {} {}", meta.fence(), meta.config));
        }
        if !meta.layout.replicas().contains(self.server) {
            // The replica is being backfilled, or is obsolete and awaits deletion.
            return None;
        }
        match replica.state {
            HeldState::Failed => Some(format!("the replica had a disk error{}", of(meta))),
            HeldState::Gone => Some(format!("its file is gone from the disk{}", of(meta))),
            HeldState::Present | HeldState::Empty if !meta.is_active() => None,
            HeldState::Present if replica.has_lost_write => {
                Some(format!("its disk has lost a write{}", of(meta)))
            }
            // The replacement of a fragment raises the configuration without an event for the replicas.
            HeldState::Present if meta.is_coded() && !replica.learner => None,
            HeldState::Present | HeldState::Empty => {
                (replica.learner || (v, c) < (meta.version, meta.config)).then(|| {
                    let filling = if replica.learner { " and incomplete" } else { "" };
                    format!("is at {v} {c}{filling}, below the map's {} {}", meta.version, meta.config)
                })
            }
        }
    }
}

fn of(meta: &ChunkMeta) -> String {
    format!("; inode {}, index {}", meta.ino, meta.index.0)
}
