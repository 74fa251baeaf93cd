//! Tracks replicas of chunks that have neither a file nor a tombstone, and deletes them on request (D4).
//!
//! The request lists the chunks, and the master logs a tombstone for each. Ordinary garbage collection does the rest, so
//! I17 holds. Only ids that can never be allocated again get a tombstone (I1).

use std::collections::BTreeMap;

use dfs_proto::admin::{
    DeleteUnknown, ListUnknown, OrderReport, Severity, UNKNOWN_BATCH, UnknownChunk, UnknownChunks,
};
use dfs_proto::control::ReplicaInfo;
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::cluster::liveness::Inventory;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::labels::chunks;
use crate::core::engine::request::Caller;
use crate::core::state::command::Command;

/// Most chunks tracked. Servers report the others again when they next register.
const UNKNOWN_MAX: usize = 1 << 20;

/// Unknown replicas according to each server's latest inventory.
#[derive(Debug, Default)]
pub(crate) struct Unknown {
    chunks: BTreeMap<ChunkId, UnknownChunk>,
    counts: BTreeMap<ServerNum, u64>,
}

impl Unknown {
    pub(crate) fn add(&mut self, server: ServerNum, replica: &ReplicaInfo) {
        let ReplicaInfo { chunk, ino, index, .. } = *replica;
        if self.chunks.len() >= UNKNOWN_MAX && !self.chunks.contains_key(&chunk) {
            return;
        }
        let entry =
            self.chunks.entry(chunk).or_insert(UnknownChunk { chunk, ino, index, servers: Vec::new() });
        if !entry.servers.contains(&server) {
            entry.servers.push(server);
            *self.counts.entry(server).or_default() += 1;
        }
    }

    /// Drops a server's entries before it sends a new inventory.
    pub(super) fn clear_server(&mut self, server: ServerNum) {
        if self.counts.remove(&server).is_some() {
            self.chunks.retain(|_, entry| {
                entry.servers.retain(|holder| *holder != server);
                !entry.servers.is_empty()
            });
        }
    }

    pub(super) fn has(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.chunks.get(&chunk).is_some_and(|entry| entry.servers.contains(&server))
    }

    /// Drops a chunk, and returns its servers.
    pub(super) fn remove(&mut self, chunk: ChunkId) -> Vec<ServerNum> {
        let servers = self.chunks.remove(&chunk).map(|entry| entry.servers).unwrap_or_default();
        servers.iter().for_each(|server| _ = self.counts.entry(*server).and_modify(|count| *count -= 1));
        servers
    }

    pub(crate) fn replicas(&self) -> u64 {
        self.counts.values().sum()
    }

    pub(crate) fn list(&self, request: ListUnknown) -> UnknownChunks {
        let mut rest = self.chunks.range(request.from..);
        let chunks = rest.by_ref().take(UNKNOWN_BATCH).map(|(_, entry)| entry.clone()).collect();
        UnknownChunks { chunks, next: rest.next().map(|(chunk, _)| *chunk) }
    }
}

impl Core {
    /// Reports the unknown replicas of a complete inventory.
    pub(super) fn report_unknown(&mut self, server: ServerNum) {
        if let Some(count @ 1..) = self.control.unknown.counts.get(&server).copied() {
            let (label, count) = (self.server_label(server), chunks(count));
            let message =
                format!("server {label} has unknown replicas of {count}; see `dfs recover --list-unknown`");
            self.event(Severity::Warning, "unknown-replicas", &message);
        }
    }

    pub(crate) fn delete_unknown(&mut self, caller: Caller, request: &DeleteUnknown) -> Result<(), Status> {
        if request.chunks.len() > UNKNOWN_BATCH {
            return Err(Status::TooBig);
        }
        if self.engine.hold().is_active() {
            return Err(Status::Hold);
        }
        let refused = if request.force { None } else { self.why_keep_unknown() };
        let refused = refused.or_else(|| request.chunks.iter().find_map(|chunk| self.why_keep_copy(*chunk)));
        if refused.is_some() {
            self.reply(caller, &OrderReport { refused, notes: Vec::new() });
            return Ok(());
        }
        let retired = request.chunks.iter().filter(|chunk| self.is_retired_id(**chunk));
        let entries = retired.filter_map(|chunk| self.control.unknown.chunks.get(chunk));
        let chunks = entries.map(|entry| (entry.chunk, entry.servers.clone())).collect();
        let delay_s = self.config.gc_delay_ms / 1000;
        let note = format!("The servers delete the replicas after --gc-delay ({delay_s} s).");
        self.propose(None, Command::DeleteUnknown { chunks }, Then::Ordered(caller, vec![note])).map(drop)
    }

    /// Returns the reason to keep an unknown chunk that was made for the slot of a damaged one. No flag overrides it.
    fn why_keep_copy(&self, unknown: ChunkId) -> Option<String> {
        let &UnknownChunk { ino, index, .. } = self.control.unknown.chunks.get(&unknown)?;
        let chunk = self.state.ns.chunk_at(ino, index).ok()??;
        self.replicas().faults(chunk, &self.state.chunks.get(chunk)?)?;
        Some(format!(
            "unknown chunk {unknown} may hold the data of the damaged file {}; run `dfs recover --adopt-fragments`, \
             or first give up that data with `dfs discard-damaged`",
            self.path_label(ino)
        ))
    }

    /// Returns a reason why the unknown replicas may still be needed.
    fn why_keep_unknown(&self) -> Option<String> {
        for (server, live) in self.cluster.servers().iter() {
            let has_reported = self.is_up(server) && live.inventory == Inventory::Complete;
            if !has_reported && !self.state.servers.is_removed(server) && !self.replicas().is_gone(server) {
                return Some(format!(
                    "server {} is not up and may hold newer metadata; start it, remove it, or use --force",
                    self.server_label(server)
                ));
            }
        }
        if self.cluster.census().passes() == 0 {
            return Some("the master is still scanning chunks; retry in a few seconds".to_owned());
        }
        let unavailable = self.cluster.census().counts().unavailable;
        (unavailable > 0).then(|| {
            format!(
                "no replica of {} is available, and the unknown replicas may hold newer data of those files; \
                 try `dfs recover --adopt-fragments`, see `dfs damaged`, or use --force",
                chunks(unavailable)
            )
        })
    }

    /// Hands the replicas of chunks that have just received tombstones to garbage collection.
    pub(crate) fn unknown_deleted(&mut self, index: LogIndex, dropped: &[ChunkId]) {
        for chunk in dropped {
            for server in self.control.unknown.remove(*chunk) {
                self.replication.gc_mut().add_unsized(server, *chunk);
                // A server can have reported its replica after the record was proposed.
                if self.state.tombstones.get(*chunk).is_some_and(|it| !it.servers.contains(&server)) {
                    self.replication.gc_mut().stale(server, *chunk, index, self.now.mono);
                }
            }
        }
    }

    /// Returns whether the id belongs to a range from which no more chunks are allocated.
    pub(super) fn is_retired_id(&self, chunk: ChunkId) -> bool {
        chunk.generation() < self.generation()
            || self.is_from_previous_leader(chunk)
            || self.replication.gc().may_have_expired(chunk)
    }

    /// Returns whether the id is in a range that a previous leader reserved. A power cut may have lost the record that
    /// allocated it. In contrast, an unknown id in this leader's own range comes from a lost log that reserved the same
    /// range.
    fn is_from_previous_leader(&self, chunk: ChunkId) -> bool {
        self.state.knows_id(chunk) && !self.engine.ids().is_ours(chunk.counter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_ignores_chunks_beyond_its_limit() {
        let mut unknown = Unknown::default();
        let replica = |chunk| ReplicaInfo {
            chunk: ChunkId(chunk),
            version: Default::default(),
            config: Default::default(),
            open_num: Default::default(),
            disk: Default::default(),
            learner: false,
            fenced: false,
            closed: None,
            ino: Default::default(),
            index: Default::default(),
        };
        (0..1_048_577).for_each(|chunk| unknown.add(ServerNum(1), &replica(chunk)));
        unknown.add(ServerNum(2), &replica(0));
        assert_eq!(Vec::from_iter(unknown.counts.into_values()), [1_048_576, 1]);
    }
}
