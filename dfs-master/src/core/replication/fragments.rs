//! The leader's knowledge of fragments: confirms them from inventories, and tracks their faults.
//!
//! A fragment is never recovered or backfilled. A fault only marks its chunk for the coding folder, which replaces it.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::{DamagedReplica, ReplicaFault};
use dfs_proto::chunk::Member;
use dfs_proto::contents::BlockSet;
use dfs_proto::control::{ActiveConfig, FRAGMENT_VERSION, ReplicaInfo, ServerEvent};
use dfs_proto::ids::{ChunkId, ConfigNum, Ino, OpenNum, Seq, ServerNum, SizeEpoch};
use dfs_proto::units::ChunkIndex;

use super::recovery::MemberState;
use super::{Context, ReplicaView, Replication, context};
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, Fragment, Stripe};

/// Most faults tracked, and most chunks marked. Servers repeat their reports, and the scan finds the other chunks.
const TRACKED_MAX: usize = 65_536;

/// A fault that a server has reported of its fragment, or of its replica of a coded chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PieceFault {
    /// Its disk is read-only.
    Stranded,
    /// This block fails its checksum.
    Corrupt { block: u32 },
    /// It is unreadable or missing.
    Failed,
}

/// Whether a fragment, or a replica of a coded chunk, can be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PieceState {
    Serving(Member),
    /// The piece has corrupt blocks, and serves its intact ones.
    Corrupt(Member),
    /// The piece may be serving, or will be soon.
    Waiting,
    Offline,
    /// The piece's server is up and has no usable file, or was removed.
    Lost,
}

impl PieceState {
    pub(crate) fn member(self) -> Option<Member> {
        match self {
            PieceState::Serving(member) | PieceState::Corrupt(member) => Some(member),
            PieceState::Waiting | PieceState::Offline | PieceState::Lost => None,
        }
    }

    pub(crate) fn is_serving(self) -> bool {
        matches!(self, PieceState::Serving(_))
    }

    /// Returns whether it counts as redundancy.
    pub(crate) fn is_intact(self) -> bool {
        matches!(self, PieceState::Serving(_) | PieceState::Waiting)
    }
}

/// The states of a coded chunk's pieces.
#[derive(Clone, Debug)]
pub(crate) struct Health {
    /// By number.
    pub(crate) fragments: Vec<PieceState>,
    /// In the order of the members.
    pub(crate) replicas: Vec<PieceState>,
    needed: usize,
}

impl Health {
    fn count(&self, counts: impl Fn(PieceState) -> bool) -> usize {
        self.fragments.iter().filter(|state| counts(**state)).count()
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.fragments.iter().all(|state| state.is_serving())
    }

    pub(crate) fn is_degraded(&self) -> bool {
        !self.fragments.iter().all(|state| state.is_intact())
    }

    /// Returns whether k fragments serve, even if some have corrupt blocks.
    pub(crate) fn is_decodable(&self) -> bool {
        self.count(|state| state.member().is_some()) >= self.needed
    }

    pub(crate) fn is_readable(&self) -> bool {
        self.is_decodable() || self.replicas.iter().any(|state| state.member().is_some())
    }

    /// Returns whether no server's return would make the chunk readable.
    pub(crate) fn is_lost(&self) -> bool {
        self.count(|state| state != PieceState::Lost) < self.needed
            && self.replicas.iter().all(|state| *state == PieceState::Lost)
    }

    /// Returns the further failures that the chunk survives, or `None` if its intact pieces are too few already.
    pub(crate) fn redundancy(&self) -> Option<usize> {
        let replicas = self.replicas.iter().filter(|state| state.is_intact()).count();
        self.count(PieceState::is_intact).checked_sub(self.needed).max(replicas.checked_sub(1))
    }
}

#[derive(Debug, Default)]
pub(super) struct Pieces {
    /// By the ID of the fragment or chunk, with the incarnation that reported each.
    faults: BTreeMap<(ChunkId, ServerNum), (Incarnation, PieceFault)>,
    /// Chunks that the coding folder should examine.
    marked: BTreeSet<ChunkId>,
    /// Chunks whose last build met more corruption than their redundancy covers.
    undecodable: BTreeSet<ChunkId>,
}

impl Pieces {
    pub(super) fn remove_chunk(&mut self, id: ChunkId) {
        super::remove_members(&mut self.faults, id);
        self.undecodable.remove(&id);
    }
}

impl Replication {
    /// Marks a chunk for the coding folder. Returns false if too many are marked.
    pub(crate) fn mark_for_coding(&mut self, chunk: ChunkId) -> bool {
        let has_capacity = self.pieces.marked.len() < TRACKED_MAX;
        self.pieces.marked.extend(has_capacity.then_some(chunk));
        has_capacity
    }

    /// Marks a chunk that the full pass has found, but leaves capacity for those of a lost server.
    pub(crate) fn offer_for_coding(&mut self, chunk: ChunkId) {
        if self.pieces.marked.len() < TRACKED_MAX / 2 {
            self.pieces.marked.insert(chunk);
        }
    }

    pub(crate) fn take_marked(&mut self, most: usize) -> Vec<ChunkId> {
        std::iter::from_fn(|| self.pieces.marked.pop_first()).take(most).collect()
    }

    pub(crate) fn set_undecodable(&mut self, chunk: ChunkId, is_undecodable: bool) {
        if !is_undecodable {
            self.pieces.undecodable.remove(&chunk);
        } else if self.pieces.undecodable.len() < TRACKED_MAX {
            self.pieces.undecodable.insert(chunk);
        }
    }

    /// Confirms a fragment that this incarnation has built.
    pub(crate) fn fragment_built(&mut self, id: ChunkId, by: Incarnation) {
        self.confirmed.set(id, 0, by);
    }

    pub(super) fn clear_piece_fault(&mut self, id: ChunkId, server: ServerNum) {
        self.pieces.faults.remove(&(id, server));
    }

    /// Confirms a fragment for its server's current process, and returns the configuration to send there.
    fn confirm_fragment(
        &mut self,
        cx: &Context<'_>,
        server: ServerNum,
        replica: &ReplicaInfo,
    ) -> Option<ActiveConfig> {
        let (id, live) = (replica.chunk, cx.cluster.servers().get(server)?);
        let member = Member { server, boot: live.boot? };
        self.confirmed.set(id, 0, live.incarnation);
        // A server does not list a fragment while that has failed.
        if self.view(cx).piece_fault(id, server) == Some(PieceFault::Failed) {
            self.clear_piece_fault(id, server);
        }
        // Only an epoch above the file's is changed, after the log was rolled back.
        let size_epoch = cx.state.ns.getattr(replica.ino).map_or(SizeEpoch(u32::MAX), |attr| attr.size_epoch);
        Some(fragment_config(id, member, (replica.ino, replica.index), size_epoch))
    }

    /// Records a fault that is worse than the known one, and marks its chunk for coding. Returns whether it did.
    fn note_piece_fault(
        &mut self,
        cx: &Context<'_>,
        id: ChunkId,
        server: ServerNum,
        fault: PieceFault,
    ) -> bool {
        let Some(live) = cx.cluster.servers().get(server) else { return false };
        let has_capacity = self.pieces.faults.len() < TRACKED_MAX;
        if !self.view(cx).piece_fault(id, server).map_or(has_capacity, |known| known < fault) {
            return false;
        }
        self.pieces.faults.insert((id, server), (live.incarnation, fault));
        let chunk = cx.state.chunks.chunk_of(id);
        if fault == PieceFault::Failed {
            self.failures.note_unreadable(chunk, server);
        }
        self.mark_for_coding(chunk);
        true
    }

    /// Handles a server's report that a failed piece is readable again. A replica is dropped instead, and rebuilt if needed.
    pub(super) fn piece_offered(&mut self, state: &State, id: ChunkId, server: ServerNum) {
        if state.chunks.fragment(id).is_some_and(|(.., fragment)| fragment.server == server) {
            self.request_report(server, id);
        }
    }
}

/// Returns a fragment's configuration, which never changes.
pub(crate) fn fragment_config(
    id: ChunkId,
    member: Member,
    (ino, index): (Ino, ChunkIndex),
    size_epoch: SizeEpoch,
) -> ActiveConfig {
    ActiveConfig {
        chunk: id,
        version: FRAGMENT_VERSION,
        config: ConfigNum(1),
        open_num: OpenNum(1),
        size_epoch,
        members: vec![member],
        ino,
        index,
        ops: Vec::new(),
        seq: Seq(0),
        closed: true,
        lossy: Default::default(),
        goal: 1,
        coded: true,
        disputed: BlockSet::default(),
    }
}

impl Context<'_> {
    /// Returns whether this is the fragment that the log expects on the server, or `None` if the ID is not a fragment's.
    fn is_complete_fragment(&self, server: ServerNum, replica: &ReplicaInfo) -> Option<bool> {
        let is_expected = match self.state.chunks.fragment(replica.chunk) {
            Some((.., fragment)) => fragment.server == server && replica.closed == Some(fragment.digest),
            // Its stripe's record may be in flight.
            None => *self.state.storage.reserved.get(&replica.chunk)? == server && replica.closed.is_some(),
        };
        Some(is_expected && !replica.learner)
    }

    /// Returns whether the server has this fragment or replica of a coded chunk, or `None` if the ID is of neither.
    fn holds_piece(&self, id: ChunkId, server: ServerNum) -> Option<bool> {
        let chunk = self.state.chunks.chunk_of(id);
        match self.state.chunks.get(chunk).filter(ChunkMeta::is_coded) {
            Some(meta) if id == chunk => Some(meta.layout.replicas().contains(server)),
            Some(meta) => Some(meta.layout.fragments().any(|it| (it.id, it.server) == (id, server))),
            None => (self.state.storage.reserved.get(&id) == Some(&server)).then_some(true),
        }
    }
}

impl ReplicaView<'_> {
    /// Returns the fault that the server's current process has reported.
    pub(crate) fn piece_fault(&self, id: ChunkId, server: ServerNum) -> Option<PieceFault> {
        let (then, fault) = self.replication.pieces.faults.get(&(id, server))?;
        self.cluster.servers().get(server)?.is_of_boot(*then).then_some(*fault)
    }

    /// Returns the state of the piece with this ID, at position `at` among its members.
    pub(crate) fn piece_state(
        &self,
        id: ChunkId,
        meta: &ChunkMeta,
        at: usize,
        server: ServerNum,
    ) -> PieceState {
        match (self.member_state(id, meta, at, server), self.piece_fault(id, server)) {
            (MemberState::Gone, _) if self.state.servers.is_removed(server) => PieceState::Lost,
            (MemberState::Gone, _) => PieceState::Offline,
            // A server that is registered again after its lease has ended still has to list its files.
            (MemberState::Unconfirmed, _) if !self.is_up(server) => PieceState::Offline,
            (MemberState::Unconfirmed, _) | (_, Some(PieceFault::Failed)) => PieceState::Lost,
            (MemberState::Waiting, _) => PieceState::Waiting,
            (MemberState::Serving(boot), Some(PieceFault::Corrupt { .. })) => {
                PieceState::Corrupt(Member { server, boot })
            }
            (MemberState::Serving(boot), _) => PieceState::Serving(Member { server, boot }),
        }
    }

    pub(crate) fn health(&self, chunk: ChunkId, meta: &ChunkMeta, stripe: &Stripe) -> Health {
        let state = |fragment: Fragment| self.piece_state(fragment.id, meta, 0, fragment.server);
        let replicas = meta.layout.replicas().iter().enumerate();
        let fragments = stripe.fragments.iter().map(|fragment| fragment.map_or(PieceState::Lost, state));
        Health {
            fragments: fragments.collect(),
            replicas: replicas.map(|(at, server)| self.piece_state(chunk, meta, at, server)).collect(),
            needed: stripe.shape.code.data.into(),
        }
    }

    /// Returns the health of a coded chunk, and `None` for a replicated one.
    pub(crate) fn health_of(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<Health> {
        Some(self.health(chunk, meta, meta.layout.stripe()?))
    }

    /// Returns the faults of a stripe's unusable fragments, or `None` if the chunk is or may be readable.
    pub(super) fn stripe_faults(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        stripe: &Stripe,
    ) -> Option<Vec<DamagedReplica>> {
        let health = self.health(chunk, meta, stripe);
        let may_serve = |state: &PieceState| state.member().is_some() || *state == PieceState::Waiting;
        let may_be_readable = health.fragments.iter().filter(|state| may_serve(state)).count()
            >= health.needed
            || health.replicas.iter().any(may_serve);
        let is_too_corrupt =
            health.redundancy().is_none() && self.replication.pieces.undecodable.contains(&chunk);
        if may_be_readable && !is_too_corrupt {
            return None;
        }
        let fault = |(number, Fragment { id, server, .. }): (u8, Fragment)| {
            let why = match (health.fragments[usize::from(number)], self.piece_fault(id, server)) {
                (PieceState::Serving(_) | PieceState::Waiting, _) => return None,
                (PieceState::Offline, _) => self.offline_fault(server),
                (_, Some(PieceFault::Corrupt { block })) => ReplicaFault::Corrupt { blocks: vec![block] },
                (_, Some(PieceFault::Failed)) => ReplicaFault::Failed,
                _ => ReplicaFault::Missing,
            };
            let name =
                self.state.servers.get(server).map_or_else(|| server.to_string(), |it| it.info.name.clone());
            Some(DamagedReplica { server, name, why })
        };
        Some(stripe.numbered().filter_map(fault).collect())
    }
}

impl Core {
    /// Confirms an inventoried fragment if it is complete. Returns false if the ID is not a fragment's.
    pub(crate) fn fragment_inventoried(&mut self, server: ServerNum, replica: &ReplicaInfo) -> bool {
        let Some(is_complete) = self.replicas().is_complete_fragment(server, replica) else { return false };
        if is_complete
            && let Some(config) = self.replication.confirm_fragment(context!(self), server, replica)
        {
            self.cluster.queue_event(server, self.state.applied, ServerEvent::Active(config));
        }
        true
    }

    /// Records a fault of a fragment or of a coded chunk's replica. Returns false if the ID is of neither.
    pub(super) fn piece_failed(&mut self, id: ChunkId, server: ServerNum, fault: PieceFault) -> bool {
        let Some(is_held) = self.replicas().holds_piece(id, server) else { return false };
        if is_held && self.replication.note_piece_fault(context!(self), id, server, fault) {
            self.cluster.request_scan();
        }
        true
    }
}
