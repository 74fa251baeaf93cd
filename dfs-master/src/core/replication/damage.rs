//! Tracks failed replicas, and diagnoses chunks that have no good one.
//!
//! The master never discards data on its own: such a chunk waits for a server or an operator. Replicas that
//! remain of a discarded chunk are neither deleted nor backfilled.

use std::collections::BTreeMap;

use dfs_proto::admin::{DamagedReplica, ReplicaFault};
use dfs_proto::control::FenceAnswer;
use dfs_proto::ids::{ChunkId, ChunkVersion, ServerNum};
use dfs_proto::status::Status;

use super::forget_members;
use super::recovery::MemberStanding;
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::state::chunks::ChunkMeta;

/// Notes kept. More damage than this needs no longer list; what is still there is reported again.
const NOTES_MAX: usize = 65_536;

/// Replicas that their servers said failed, of the chunk's version then: a recovery since may have gone on without
/// them. Soft: a server says it again after it registered, or when the replica is used.
#[derive(Clone, Debug, Default)]
pub(crate) struct Damage {
    failed: BTreeMap<(ChunkId, ServerNum), (ChunkVersion, Incarnation)>,
}

impl Damage {
    fn note(&mut self, chunk: ChunkId, server: ServerNum, said: (ChunkVersion, Incarnation)) {
        if self.failed.len() < NOTES_MAX || self.failed.contains_key(&(chunk, server)) {
            self.failed.insert((chunk, server), said);
        }
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.failed.is_empty()
    }

    /// As which incarnation of the server said of this version.
    fn failed(&self, chunk: ChunkId, version: ChunkVersion, server: ServerNum) -> Option<Incarnation> {
        let said = self.failed.get(&(chunk, server)).filter(|said| said.0 == version);
        said.map(|said| said.1)
    }

    /// The chunk has other members, or a new version.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        forget_members(&mut self.failed, chunk);
    }
}

impl Core {
    /// A server says that a replica of its own failed, or is gone.
    pub(crate) fn lost_at(&mut self, chunk: ChunkId, server: ServerNum) {
        let live = self.cluster.servers().get(server).map(|live| live.incarnation);
        if let Some(meta) = self.state.chunks.get(chunk).filter(|meta| meta.layout.is_held_by(server))
            && let Some(incarnation) = live
        {
            self.replication.damage.note(chunk, server, (meta.version, incarnation));
            self.note_failure(chunk, server);
        }
        self.exclude(chunk, server);
    }

    /// Servers whose old replica of a chunk is kept for a person.
    pub(crate) fn keeps_given_up(&self, chunk: ChunkId) -> Vec<ServerNum> {
        let Some(given_up) = self.state.given_up.get(&chunk) else { return Vec::new() };
        given_up.iter().copied().chain(self.replication.gc.stale_holders(chunk)).collect()
    }

    /// What is wrong with each member; `None` when some member is good, or may be.
    pub(crate) fn faults(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<Vec<DamagedReplica>> {
        let fault = |server: ServerNum, why| {
            let name = self.state.servers.get(server).map(|server| server.info.name.clone());
            DamagedReplica { server, name: name.unwrap_or_default(), why }
        };
        // A server says so of blocks that no member has.
        let hopeless = meta.layout.holders().filter_map(|server| {
            let blocks = self.hopeless(chunk, server);
            (!blocks.is_empty()).then(|| fault(server, ReplicaFault::Corrupt { blocks }))
        });
        let hopeless: Vec<DamagedReplica> = hopeless.collect();
        if !hopeless.is_empty() {
            return Some(hopeless);
        }
        let members = meta.layout.replicas().iter().enumerate();
        members.map(|(at, server)| Some(fault(server, self.fault(chunk, meta, at, server)?))).collect()
    }

    /// Returns whether a member's replica is unreadable or missing, or has unrecoverable blocks.
    pub(crate) fn is_damaged(&self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> bool {
        let at = meta.layout.replicas().iter().position(|member| member == server);
        match at.and_then(|at| self.fault(chunk, meta, at, server)) {
            Some(ReplicaFault::Failed) => true,
            Some(ReplicaFault::Missing) => meta.written,
            Some(ReplicaFault::Away { .. } | ReplicaFault::Corrupt { .. }) | None => {
                !self.hopeless(chunk, server).is_empty()
            }
        }
    }

    /// Blocks that a server which is up serves to nobody, because no member has them.
    fn hopeless(&self, chunk: ChunkId, server: ServerNum) -> Vec<u32> {
        let up = self.cluster.servers().is_up(server, self.now.mono);
        let live = self.cluster.servers().get(server).filter(|_| up);
        let blocks = live.into_iter().flat_map(|live| &live.scrub.blocks);
        let mut blocks: Vec<u32> = blocks.filter(|(of, _)| *of == chunk).map(|(_, block)| *block).collect();
        blocks.sort_unstable();
        blocks
    }

    pub(super) fn fault(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        at: usize,
        server: ServerNum,
    ) -> Option<ReplicaFault> {
        let standing = self.member_standing(chunk, meta, at, server);
        // What an earlier process said, its next one may see otherwise.
        let said = self.replication.damage.failed(chunk, meta.version, server);
        let live = self.cluster.servers().get(server);
        let failed = said.is_some_and(|then| live.is_some_and(|live| live.is_of_boot(then)));
        if standing != MemberStanding::Gone && failed {
            return Some(ReplicaFault::Failed);
        }
        let answer = self.replication.recovery.answer_of(chunk, server);
        match answer.filter(|(process, _)| self.process(server).as_ref() == Some(*process)) {
            Some((_, FenceAnswer::Missing)) => return Some(ReplicaFault::Missing),
            Some((_, FenceAnswer::Refused(Status::DiskFailed | Status::Io | Status::NoChunk))) => {
                return Some(ReplicaFault::Failed);
            }
            Some((_, FenceAnswer::Holds(_))) => return None,
            Some((_, FenceAnswer::Refused(_))) | None => {}
        }
        match standing {
            // It serves, or may come, or says soon what it has.
            MemberStanding::Serving(_) | MemberStanding::Waiting | MemberStanding::Unconfirmed => None,
            MemberStanding::Gone => {
                let live = self.cluster.servers().get(server).filter(|live| live.spoke);
                let silent_ms = live.map(|live| self.now.mono.ms_since(live.heard));
                Some(ReplicaFault::Away { silent_ms })
            }
        }
    }
}
