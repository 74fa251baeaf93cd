//! The Equal oracle during a run. It compares the members' bytes wherever no write can be in flight:
//! - after a recovery, as each member begins to serve the new version;
//! - while a chunk is finalized, which includes members and stripes that it gets later.
//!
//! A comparison at the end alone would miss most stale replicas, because overwrites and repairs remove the evidence.

use std::collections::{BTreeMap, BTreeSet};

use dfs_chunkserver::store::StoreError;
use dfs_master::core::state::chunks::ChunkMeta;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpenNum, ServerNum};

use super::fabric::Node;
use super::server::Server;
use super::world::World;
use crate::replica::Replica;

/// The oracle's state.
#[derive(Debug, Default)]
pub(super) struct Comparisons {
    is_stopped: bool,
    chunks: BTreeMap<ChunkId, Comparison>,
    /// The members that are read as soon as they serve their chunk.
    due: BTreeSet<(ServerNum, ChunkId)>,
}

/// The logged state of a chunk that a comparison belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Stage {
    version: ChunkVersion,
    config: ConfigNum,
    open_num: OpenNum,
    is_finalized: bool,
}

#[derive(Debug, Default)]
struct Comparison {
    stage: Stage,
    /// The highest version and write epoch so far. A master that replays its log shows earlier ones again.
    newest: (ChunkVersion, OpenNum),
    /// The replicas that were read, without duplicates.
    seen: Vec<(Node, Replica)>,
}

impl Comparisons {
    /// Ends the oracle, before replicas are made to differ on purpose.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        self.due.clear();
    }

    /// Schedules the reads that a chunk's logged state calls for.
    fn observe(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let ChunkMeta { version, config, open_num, open, .. } = *meta;
        let stage = Stage { version, config, open_num, is_finalized: !open };
        let comparison = self.chunks.entry(chunk).or_default();
        let before = std::mem::replace(&mut comparison.stage, stage);
        if before == stage || self.is_stopped {
            return;
        }
        if open || !before.is_finalized || before.open_num != open_num {
            comparison.seen.clear();
        }
        let is_recovered = version > comparison.newest.0.max(ChunkVersion(1));
        comparison.newest = comparison.newest.max((version, open_num));
        self.due.retain(|(_, other)| *other != chunk);
        if is_recovered || (!open && comparison.newest == (version, open_num)) {
            self.due.extend(meta.layout.replicas().iter().map(|server| (server, chunk)));
        }
    }

    /// Compares `replica` with the members that were read at the chunk's current stage.
    pub(super) fn check(&self, chunk: ChunkId, replica: &Replica) -> Result<(), String> {
        let Some(Comparison { stage, seen, .. }) = self.chunks.get(&chunk) else { return Ok(()) };
        seen.iter().try_for_each(|(node, other)| match replica.differing_block(other) {
            Some(block) => {
                Err(format!("differs from {node:?} in block {block} of chunk {chunk} at {stage:?}"))
            }
            None => Ok(()),
        })
    }
}

/// Reads a replica, unless a fault of its disk prevents that.
pub(super) fn read(server: &Server, chunk: ChunkId) -> Option<Replica> {
    let stored = match server.stored(chunk).filter(|_| !server.is_failing())? {
        Err(StoreError::NoChunk(_)) => return Some(Replica::default()),
        stored => stored.ok()?,
    };
    if stored.packed {
        return Replica::in_pack(server.disk(), &stored).ok();
    }
    match Replica::in_file(server.disk(), &stored.data_file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Some(Replica::default()),
        replica => replica.ok(),
    }
}

impl World {
    /// Follows the log after it has advanced, and compares the members that already serve.
    pub(super) fn watch_members(&mut self) -> Option<(&'static str, String)> {
        let state = self.masters.state()?;
        self.chunk_map.changed().for_each(|(chunk, meta)| self.comparisons.observe(*chunk, meta));
        self.comparisons.due.retain(|(_, chunk)| state.chunks.contains(*chunk));
        (0..self.servers.len()).find_map(|at| self.unequal_member(at))
    }

    /// Reads the server's replicas that are due, and finds one that differs from another member.
    pub(super) fn unequal_member(&mut self, at: usize) -> Option<(&'static str, String)> {
        let (server, comparisons) = (&self.servers[at], &mut self.comparisons);
        let num = server.server_num()?;
        let serves = |(_, chunk): &(ServerNum, ChunkId)| {
            server.active_version(*chunk) == Some(comparisons.chunks[chunk].stage.version)
        };
        let due: Vec<_> =
            comparisons.due.extract_if((num, ChunkId(0))..=(num, ChunkId(u64::MAX)), serves).collect();
        for (_, chunk) in due {
            let Some(replica) = read(server, chunk) else { continue };
            if let Err(why) = comparisons.check(chunk, &replica) {
                return Some(("equal", format!("{:?} {why}", server.node())));
            }
            let seen = &mut comparisons.chunks.entry(chunk).or_default().seen;
            if seen.iter().all(|(_, other)| *other != replica) {
                seen.push((server.node(), replica));
            }
        }
        None
    }

    /// Reads all members of a finalized chunk again, and compares them with its bytes at the finalization.
    pub(super) fn compare_again(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        self.comparisons.observe(chunk, meta);
        self.comparisons.due.extend(meta.layout.replicas().iter().map(|server| (server, chunk)));
        if let Some((oracle, what)) = (0..self.servers.len()).find_map(|at| self.unequal_member(at)) {
            self.violate(oracle, what);
        }
    }
}
