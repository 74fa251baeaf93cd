//! Classifies the members of a chunk, and decides whether the chunk needs a recovery and can complete one.

use dfs_proto::ids::{BootId, ChunkId, ServerNum};
use dfs_proto::planted;

use crate::core::cluster::liveness::{Inventory, Liveness};
use crate::core::replication::ReplicaView;
use crate::core::state::chunks::ChunkMeta;

/// A server that stops during its inventory, with its connection open, is awaited for this long.
const INVENTORY_STALL_MS: u64 = 30_000;

/// Whether a member can serve its chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MemberState {
    /// Up, and confirmed for this boot.
    Serving(BootId),
    /// It may be serving, or will be soon: its lease is still valid, or its inventory is in progress.
    Waiting,
    /// Its process runs but is not confirmed for the chunk. Only a recovery can confirm it.
    Unconfirmed,
    /// It is certain not to serve.
    Gone,
}

impl ReplicaView<'_> {
    /// Returns the state of the member at position `at`. If the chunk is finalized, a pending inventory may confirm the
    /// member even after a restart.
    pub(crate) fn member_state(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        at: usize,
        server: ServerNum,
    ) -> MemberState {
        let Some(live) = self.cluster.servers().get(server) else { return MemberState::Gone };
        let then = self.replication.confirmed.get(chunk, at);
        let confirmed = then == Some(live.incarnation);
        let ever = then.is_some_and(|then| live.is_of_boot(then));
        match (live.liveness(self.now.mono), live.boot) {
            (Liveness::Up, Some(boot)) if confirmed => MemberState::Serving(boot),
            (Liveness::Up, _) => {
                let trusted = !meta.open || self.held_continuously(chunk, at, server);
                let may_be_listed = live.inventory == Inventory::Awaited
                    && !self.replication.reports.is_reported(server, chunk);
                if trusted && may_be_listed { MemberState::Waiting } else { MemberState::Unconfirmed }
            }
            (Liveness::Unresponsive, _) if live.boot_is_new && !ever => MemberState::Gone,
            (Liveness::Unresponsive, _) => MemberState::Waiting,
            // A restarted server that registered and has not sent its first heartbeat yet.
            (Liveness::Gone, Some(_))
                if live.is_reachable()
                    && !meta.open
                    && live.inventory == Inventory::Awaited
                    && self.now.mono.ms_since(live.heard) < INVENTORY_STALL_MS =>
            {
                MemberState::Waiting
            }
            (Liveness::Gone, Some(_)) if live.is_reachable() && !confirmed => MemberState::Unconfirmed,
            (Liveness::Gone, _) => MemberState::Gone,
        }
    }

    /// Returns whether all members other than `except` serve.
    pub(crate) fn all_serve(&self, chunk: ChunkId, meta: &ChunkMeta, except: Option<ServerNum>) -> bool {
        let mut members = meta.layout.replicas().iter().enumerate();
        members.all(|(at, server)| except == Some(server) || self.serves(chunk, meta, at, server))
    }

    /// Returns whether the member is certain not to serve an older version of the chunk, even without its reply.
    pub(crate) fn is_fenced(&self, chunk: ChunkId, at: usize, server: ServerNum) -> bool {
        let Some(live) = self.cluster.servers().get(server) else { return false };
        let confirmed = self.replication.confirmed.get(chunk, at).is_some_and(|then| live.is_of_boot(then));
        live.lease.is_over(self.now.mono) || (live.boot_is_new && !confirmed) || planted!(ExcludeUnfenced)
    }

    /// Returns whether an exclusion that is not applied yet relies on the server's expired lease. A renewal could not carry the
    /// `NotMember` event, so the server would serve that chunk again (I7).
    pub(crate) fn relies_on_expired_lease(&self, server: ServerNum) -> bool {
        let expired = self.cluster.servers().get(server).filter(|live| live.lease.is_over(self.now.mono));
        let Some(live) = expired else { return false };
        let is_confirmed = |chunk| {
            let meta = self.state.chunks.get(chunk);
            let at = meta.and_then(|meta| meta.layout.replicas().iter().position(|member| member == server));
            at.is_some_and(|at| self.replication.confirmed.get(chunk, at) == Some(live.incarnation))
        };
        let recovering = self.replication.recovery.activating_without(server);
        let discarding = self.replication.damage.discarding.iter().copied();
        recovering.chain(self.replication.removals.ending(server)).chain(discarding).any(is_confirmed)
    }

    /// Returns whether this leader or a previous one confirmed the server's current process as the member at position
    /// `at`.
    pub(crate) fn held_continuously(&self, chunk: ChunkId, at: usize, server: ServerNum) -> bool {
        let Some(live) = self.cluster.servers().get(server) else { return false };
        let settled = self.state.servers.get(server).is_some_and(|server| server.reconciled);
        let confirmed = self.replication.confirmed.get(chunk, at).is_some_and(|then| live.is_of_boot(then));
        confirmed || (settled && !live.boot_is_new)
    }

    pub(super) fn needs_recovery(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let lost = |(at, server)| match self.member_state(chunk, meta, at, server) {
            MemberState::Unconfirmed | MemberState::Gone => true,
            MemberState::Serving(_) | MemberState::Waiting => false,
        };
        !meta.is_active()
            || self.replication.recovery.excluded.contains_key(&chunk)
            || meta.layout.replicas().iter().enumerate().any(lost)
    }

    /// Returns whether a recovery can complete: the chunk is not coded, some member is reachable, and all unreachable ones are fenced.
    pub(super) fn can_recover(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let reachable = |server| self.is_reachable(server);
        let mut members = meta.layout.replicas().iter().enumerate();
        !meta.is_coded()
            && meta.layout.is_readable_from(reachable)
            && members.all(|(at, server)| reachable(server) || self.is_fenced(chunk, at, server))
    }

    /// Returns whether the member at position `at` serves.
    pub(crate) fn serves(&self, chunk: ChunkId, meta: &ChunkMeta, at: usize, server: ServerNum) -> bool {
        matches!(self.member_state(chunk, meta, at, server), MemberState::Serving(_))
    }
}
