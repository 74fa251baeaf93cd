//! Tracks failed replicas, and diagnoses chunks that have no good one.
//!
//! The master never discards data on its own: such a chunk waits for a server or an operator. Replicas that
//! remain of a discarded chunk are neither deleted nor backfilled.

use std::collections::BTreeMap;

use dfs_proto::admin::{DamagedReplica, ReplicaFault};
use dfs_proto::control::FenceAnswer;
use dfs_proto::ids::{ChunkId, ChunkVersion, ServerNum};
use dfs_proto::status::Status;

use super::recovery::MemberState;
use super::{Context, ReplicaView, Replication, context, remove_members};
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::Then;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{AcceptDataLoss, Command};

/// Most failed replicas tracked. A longer list would not help, and damage that persists is reported again.
const REPORTS_MAX: usize = 65_536;

/// Replicas that their servers reported as failed. Each report is tied to the chunk's version, because a later recovery
/// may have excluded the replica.
///
/// This is soft state: a server repeats the report after it registers, or when the replica is used.
#[derive(Clone, Debug, Default)]
pub(crate) struct Damage {
    failed: BTreeMap<(ChunkId, ServerNum), (ChunkVersion, Incarnation)>,
    /// The chunk of each `AcceptDataLoss` record that an operator has requested, until it is applied.
    pub(super) discarding: Vec<ChunkId>,
}

impl Damage {
    fn note(&mut self, chunk: ChunkId, server: ServerNum, report: (ChunkVersion, Incarnation)) {
        if self.failed.len() < REPORTS_MAX || self.failed.contains_key(&(chunk, server)) {
            self.failed.insert((chunk, server), report);
        }
    }

    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.failed.is_empty()
    }

    /// Drops the reports of a chunk that has new members or a new version.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        remove_members(&mut self.failed, chunk);
    }
}

impl Context<'_> {
    /// Returns whether a block is corrupt on every member. A backfill of the chunk would fail.
    pub(crate) fn has_unrecoverable_block(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        meta.layout.replicas().iter().any(|server| !self.unrecoverable_blocks(chunk, server).is_empty())
            && !meta.is_coded()
    }

    /// Returns the chunk's unrecoverable blocks as reported by a server, if it is up.
    fn unrecoverable_blocks(&self, chunk: ChunkId, server: ServerNum) -> Vec<u32> {
        let live = self.cluster.servers().get_up(server, self.now.mono);
        let blocks = live.into_iter().flat_map(|live| &live.scrub.blocks);
        let mut blocks: Vec<u32> = blocks.filter(|(of, _)| *of == chunk).map(|(_, block)| *block).collect();
        blocks.sort_unstable();
        blocks
    }

    /// Returns the fault of a piece whose server is offline.
    pub(super) fn offline_fault(&self, server: ServerNum) -> ReplicaFault {
        let live = self.cluster.servers().get(server).filter(|live| live.has_heartbeat);
        ReplicaFault::Away { silent_ms: live.map(|live| self.now.mono.ms_since(live.heard)) }
    }
}

impl ReplicaView<'_> {
    /// Returns the servers that keep an old replica for an operator to inspect, of a discarded chunk or of a conflict.
    pub(crate) fn discarded_holders(&self, chunk: ChunkId) -> Vec<ServerNum> {
        let unsaved = self.state.comparison.unsaved(chunk);
        let Some(given_up) = self.state.accepted_losses.get(&chunk) else { return unsaved.collect() };
        given_up.iter().copied().chain(self.replication.gc.stale_holders(chunk)).chain(unsaved).collect()
    }

    /// Returns each member's fault, or `None` if some member is or may be good.
    pub(crate) fn faults(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<Vec<DamagedReplica>> {
        if let Some(stripe) = meta.layout.stripe() {
            return self.stripe_faults(chunk, meta, stripe);
        }
        let fault = |server: ServerNum, why| {
            let name = self.state.servers.get(server).map(|server| server.info.name.clone());
            DamagedReplica { server, name: name.unwrap_or_default(), why }
        };
        // A server reports blocks as unrecoverable when no member has a good copy.
        let unrecoverable = meta.layout.holders().filter_map(|server| {
            let blocks = self.unrecoverable_blocks(chunk, server);
            (!blocks.is_empty()).then(|| fault(server, ReplicaFault::Corrupt { blocks }))
        });
        let unrecoverable: Vec<DamagedReplica> = unrecoverable.collect();
        if !unrecoverable.is_empty() {
            return Some(unrecoverable);
        }
        let members = meta.layout.replicas().iter().enumerate();
        members.map(|(at, server)| Some(fault(server, self.fault(chunk, meta, at, server)?))).collect()
    }

    /// Returns whether every member has a fault that passes `counts`.
    pub(super) fn all_faulty(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        counts: impl Fn(ServerNum, ReplicaFault) -> bool,
    ) -> bool {
        let mut members = meta.layout.replicas().iter().enumerate();
        members.all(|(at, server)| {
            self.fault(chunk, meta, at, server).is_some_and(|fault| counts(server, fault))
        })
    }

    /// Returns whether no server's return would bring back a replicated chunk, so that its readers and writers must not wait.
    pub(crate) fn is_lost(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let is_final = |server, fault| match fault {
            ReplicaFault::Failed => true,
            ReplicaFault::Missing => self.is_parked(chunk, meta) && !self.will_restart_empty(chunk, meta),
            ReplicaFault::Away { .. } => self.state.servers.is_removed(server),
            ReplicaFault::Corrupt { .. } => false,
        };
        !meta.is_coded() && self.all_faulty(chunk, meta, is_final)
    }

    /// Returns whether all members are present and all their replicas have failed, so that waiting is useless.
    pub(crate) fn is_failed_everywhere(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let known = !self.replication.damage.is_empty() || !meta.is_active();
        known
            && !meta.layout.replicas().is_empty()
            && self.all_faulty(chunk, meta, |_, fault| fault == ReplicaFault::Failed)
    }

    pub(crate) fn has_failed(&self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> bool {
        let at = meta.layout.replicas().iter().position(|member| member == server);
        at.and_then(|at| self.fault(chunk, meta, at, server)) == Some(ReplicaFault::Failed)
    }

    /// Returns whether a member's replica is unreadable or missing, or has unrecoverable blocks.
    pub(crate) fn is_damaged(&self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> bool {
        let at = meta.layout.replicas().iter().position(|member| member == server);
        match at.and_then(|at| self.fault(chunk, meta, at, server)) {
            Some(ReplicaFault::Failed) => true,
            Some(ReplicaFault::Missing) => meta.written,
            Some(ReplicaFault::Away { .. } | ReplicaFault::Corrupt { .. }) | None => {
                !self.unrecoverable_blocks(chunk, server).is_empty()
            }
        }
    }

    pub(super) fn fault(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        at: usize,
        server: ServerNum,
    ) -> Option<ReplicaFault> {
        let member_state = self.member_state(chunk, meta, at, server);
        // A report from an earlier process does not count: the replica may work after a restart.
        let report =
            self.replication.damage.failed.get(&(chunk, server)).filter(|(of, _)| *of == meta.version);
        let live = self.cluster.servers().get(server);
        let failed = report.is_some_and(|(_, then)| live.is_some_and(|live| live.is_of_boot(*then)));
        if member_state != MemberState::Gone && failed {
            return Some(ReplicaFault::Failed);
        }
        let reply = self.replication.recovery.reply_of(chunk, server);
        match reply.filter(|(process, _)| self.process(server).as_ref() == Some(*process)) {
            Some((_, FenceAnswer::Missing)) => return Some(ReplicaFault::Missing),
            Some((_, FenceAnswer::Refused(Status::DiskFailed | Status::Io | Status::NoChunk))) => {
                return Some(ReplicaFault::Failed);
            }
            Some((_, FenceAnswer::Holds(state))) => {
                return self.is_reverted(chunk, meta, state).then_some(ReplicaFault::Failed);
            }
            Some((_, FenceAnswer::Refused(_))) | None => {}
        }
        if let Some(fault) = self.shelved_fault(chunk, meta, at).filter(|_| member_state != MemberState::Gone)
        {
            return Some(fault);
        }
        match member_state {
            // The member serves, may return, or will report its replica soon.
            MemberState::Serving(_) | MemberState::Waiting | MemberState::Unconfirmed => None,
            MemberState::Gone => Some(self.offline_fault(server)),
        }
    }
}

impl Replication {
    pub(crate) fn data_loss_applied(&mut self, chunk: ChunkId) {
        if let Some(at) = self.damage.discarding.iter().position(|proposed| *proposed == chunk) {
            self.damage.discarding.swap_remove(at);
        }
    }

    fn note_lost(&mut self, cx: &Context<'_>, chunk: ChunkId, server: ServerNum) {
        let meta =
            cx.state.chunks.get(chunk).filter(|meta| !meta.is_coded() && meta.layout.is_held_by(server));
        if let Some((meta, live)) = meta.zip(cx.cluster.servers().get(server)) {
            self.damage.note(chunk, server, (meta.version, live.incarnation));
            self.failures.note_unreadable(chunk, server);
        }
    }
}

impl Core {
    /// Logs an operator's override. Until it is applied, the members that it discards cannot return to service (I7).
    pub(crate) fn propose_data_loss(&mut self, give_up: AcceptDataLoss, then: Then) -> Result<(), Status> {
        let chunk = give_up.chunk;
        self.propose(None, Command::AcceptDataLoss(give_up), then)?;
        self.replication.damage.discarding.push(chunk);
        Ok(())
    }

    /// Handles a server's report that one of its replicas has failed or is missing.
    pub(crate) fn replica_lost(&mut self, chunk: ChunkId, server: ServerNum) {
        self.replication.note_lost(context!(self), chunk, server);
        self.exclude(chunk, server);
    }
}
