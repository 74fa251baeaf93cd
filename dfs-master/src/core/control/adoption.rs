//! Gives a damaged chunk the fragments or replicas that an operator's tool has found.
//!
//! A log that is restored from a backup lacks the pieces that were built or moved since, and those that it names may be deleted.
//! Write epochs decide whether other pieces of the chunk are current. An equal digest does not, because an overwrite can keep it.
//! A write to a coded or shared chunk has also replaced it with a *successor*, which has the same slot and a higher ID.

use dfs_proto::admin::{
    AdoptChunk, AdoptStripe, AdoptedCopy, AdoptedFragment, AdoptedReplicas, DamagedReplica, ReplicaFault,
};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::adoption::{Adoption, Pieces};
use crate::core::state::chunks::{ChunkMeta, ChunkSlot, Fragment, Stripe};
use crate::core::state::command::Command;
use crate::core::state::durability::DurabilityCommand;
use crate::core::state::storage::StorageCommand;

/// Returns whether the log may have built this stripe after the restore that lost the offered fragments.
fn postdates_restore(own: &Stripe, request: &AdoptStripe) -> bool {
    let lost = request.fragments.iter().map(|fragment| fragment.id.generation()).min();
    lost.is_some_and(|lost| own.numbered().all(|(_, fragment)| fragment.id.generation() > lost))
}

/// Returns the chunk's stripe if the offered fragments were built from the same bytes.
///
/// The lost log and this one can each reach a write epoch with other data, so the stripe must be from their common past.
fn stripe_of_same_data<'a>(meta: &'a ChunkMeta, request: &AdoptStripe) -> Option<&'a Stripe> {
    let own: &Stripe = meta.layout.stripe()?;
    let is_same_epoch = (meta.open_num, meta.digest) == (request.open_num, request.digest);
    (is_same_epoch && !postdates_restore(own, request)).then_some(own)
}

/// Returns whether the log has writes of the chunk that a stripe of it may lack.
fn may_be_older(meta: &ChunkMeta, request: &AdoptStripe) -> bool {
    // A recovery begins a write epoch too, but nothing is written before it ends.
    let last_written = meta.open_num.0 - u32::from(!meta.is_active());
    last_written > request.open_num.0
        || meta.layout.stripe().is_some_and(|own| postdates_restore(own, request))
}

/// Returns whether replicas of the chunk were finalized in the write epoch that the log has finalized.
fn has_same_data(meta: &ChunkMeta, replicas: &AdoptedReplicas) -> bool {
    !meta.open && (replicas.open_num, replicas.digest) == (meta.open_num, Some(meta.digest))
}

impl Core {
    /// # Errors
    /// `Busy` unless the chunk is damaged and has no newer data, and `NoSource` if there are fewer than k fragments.
    pub(crate) fn adopt_stripe(&mut self, caller: Caller, request: &AdoptStripe) -> Result<(), Status> {
        let &AdoptStripe { chunk, open_num, digest, .. } = request;
        let (meta, faults) = self.adoptable(chunk)?;
        if self.may_have_newer_data(&meta, &faults, request) {
            return Err(Status::Busy);
        }
        let (version, config, stripe) =
            (meta.fence(), meta.config, self.offered_stripe(chunk, &meta, request)?);
        if self.may_lack_writes(&meta, request) {
            self.report_older(chunk)?;
        }
        let adopt = StorageCommand::Adopt { chunk, version, config, open_num, digest, stripe };
        self.propose(None, Command::Storage(adopt), Then::ReplyDurable(caller)).map(drop)
    }

    /// # Errors
    /// As [`Core::adopt_stripe`].
    pub(crate) fn adopt_chunk(&mut self, caller: Caller, request: &AdoptChunk) -> Result<(), Status> {
        let &AdoptChunk { ino, index, chunk: damaged, allow_older, is_trial, .. } = request;
        let (meta, faults) = self.adoptable(damaged)?;
        let (chunk, open_num) = request.copy.age();
        let is_successor = chunk > damaged && self.is_retired_id(chunk) && !self.state.is_allocated(chunk);
        if chunk != damaged && !(is_successor && self.state.ns.chunk_at(ino, index) == Ok(Some(damaged))) {
            return Err(Status::NoSource);
        }
        let is_recovered_since = |version| self.is_recovered_since(&meta, version);
        let (pieces, is_same, is_older) = match &request.copy {
            AdoptedCopy::Stripe(offer) => {
                let stripe = self.offered_stripe(damaged, &meta, offer)?;
                let pieces = Pieces::Stripe { stripe, digest: offer.digest };
                if is_successor {
                    (pieces, false, is_recovered_since(ChunkVersion(0)))
                } else {
                    (pieces, stripe_of_same_data(&meta, offer).is_some(), may_be_older(&meta, offer))
                }
            }
            AdoptedCopy::Replicas(offer) => {
                let is_later = is_successor || offer.config > meta.config || offer.open_num > meta.open_num;
                let is_same = !is_successor && has_same_data(&meta, offer);
                (self.offered_replicas(offer)?, is_same, !is_later || is_recovered_since(offer.version))
            }
        };
        if is_older && !is_same && !allow_older {
            return Err(Status::Busy);
        }
        if is_trial {
            self.reply(caller, &Done {});
            return Ok(());
        }
        // An absent replica may have been written last. Fragments never change, so they matter only against an older copy.
        let may_return = |fault: &DamagedReplica| {
            matches!(fault.why, ReplicaFault::Away { .. } | ReplicaFault::Failed)
                && !self.state.servers.is_removed(fault.server)
        };
        if !is_same && (is_older || !meta.is_coded()) && faults.iter().any(may_return) {
            return Err(Status::Busy);
        }
        let may_lack_writes = match &request.copy {
            AdoptedCopy::Stripe(offer) if !is_successor => self.may_lack_writes(&meta, offer),
            _ => is_older && !is_same,
        };
        if may_lack_writes {
            self.report_older(damaged)?;
        }
        let (slot, damaged) = (ChunkSlot { ino, index }, (damaged, meta.fence(), meta.config));
        let adopt = DurabilityCommand::Adopt(Box::new(Adoption { slot, damaged, chunk, open_num, pieces }));
        self.propose(None, Command::Durability(adopt), Then::ReplyDurable(caller)).map(drop)
    }

    /// Returns whether the chunk was recovered after a restore that `version` precedes. Only such a recovery lets a chunk with lost
    /// replicas be written again.
    fn is_recovered_since(&self, meta: &ChunkMeta, version: ChunkVersion) -> bool {
        let restored_at = ChunkVersion(0).raised(self.generation());
        meta.version >= restored_at && version < restored_at && restored_at.0 > 1
    }

    /// Returns whether the chunk may have writes that a stripe of it lacks. Epochs from before and after a restore can be equal.
    fn may_lack_writes(&self, meta: &ChunkMeta, offer: &AdoptStripe) -> bool {
        let differs = !meta.open && meta.open_num == offer.open_num && meta.digest != offer.digest;
        stripe_of_same_data(meta, offer).is_none()
            && (differs || may_be_older(meta, offer) || self.is_recovered_since(meta, ChunkVersion(0)))
    }

    /// Makes reads of the chunk fail until an operator has acknowledged that its data may be older.
    fn report_older(&mut self, chunk: ChunkId) -> Result<(), Status> {
        self.propose(None, Command::Durability(DurabilityCommand::ReportOlder(chunk)), Then::Nothing)
            .map(drop)
    }

    /// Returns a chunk that has no usable piece, and the faults of its pieces.
    fn adoptable(&self, chunk: ChunkId) -> Result<(ChunkMeta, Vec<DamagedReplica>), Status> {
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        if self.engine.hold().is_active() {
            return Err(Status::Hold);
        }
        // A replica with corrupt blocks still serves, and may be written.
        let faults = self.replicas().faults(chunk, &meta).ok_or(Status::Busy)?;
        if !meta.is_coded() && faults.iter().any(|fault| matches!(fault.why, ReplicaFault::Corrupt { .. })) {
            return Err(Status::Busy);
        }
        Ok((meta, faults))
    }

    /// Returns the stripe that the offered fragments make for the damaged chunk.
    fn offered_stripe(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        offer: &AdoptStripe,
    ) -> Result<Stripe, Status> {
        if !offer.shape.is_sound() || offer.shape.blocks > self.state.ns.chunk_size().blocks() {
            return Err(Status::Invalid);
        }
        let stripe = self.merged_stripe(chunk, meta, offer);
        let is_decodable = stripe.numbered().count() >= offer.shape.code.data.into();
        is_decodable.then_some(stripe).ok_or(Status::NoSource)
    }

    /// Returns those of the offered replicas that their servers have reported, and that are not being deleted.
    fn offered_replicas(&self, offer: &AdoptedReplicas) -> Result<Pieces, Status> {
        let (&AdoptedReplicas { chunk, version, config, .. }, gc) = (offer, self.replication.gc());
        let mut servers = offer.servers.clone();
        servers.sort_unstable();
        servers.dedup();
        servers.retain(|&server| {
            (self.control.unknown.has(chunk, server) || gc.has_stale(server, chunk))
                && !gc.is_deleting(server, chunk)
                && self.is_up(server)
        });
        (!servers.is_empty()).then_some(Pieces::Replicas { servers, version, config }).ok_or(Status::NoSource)
    }

    /// Returns whether the adoption may replace newer data. The operator can allow that only for data that cannot return.
    fn may_have_newer_data(&self, meta: &ChunkMeta, faults: &[DamagedReplica], offer: &AdoptStripe) -> bool {
        if stripe_of_same_data(meta, offer).is_some() {
            return false;
        }
        // Epochs from before and after a restore can be equal, so no piece may remain that the adoption would delete.
        let may_return = |fault: &DamagedReplica| {
            fault.why != ReplicaFault::Missing && !self.state.servers.is_removed(fault.server)
        };
        (may_be_older(meta, offer) && !offer.allow_older) || faults.iter().any(may_return)
    }

    /// Returns the chunk's own fragments of the same encoding that are not lost, completed with the unknown ones.
    fn merged_stripe(&self, chunk: ChunkId, meta: &ChunkMeta, request: &AdoptStripe) -> Stripe {
        let mut stripe =
            Stripe { shape: request.shape, fragments: vec![None; request.shape.code.width().into()] };
        let own = stripe_of_same_data(meta, request)
            .filter(|own| own.shape == request.shape && request.chunk == chunk);
        let own = own.into_iter().flat_map(|own| {
            let health = self.replicas().health(chunk, meta, own);
            own.numbered()
                .filter(move |(number, _)| health.fragments[usize::from(*number)].member().is_some())
        });
        let is_unknown = |id, server| self.control.unknown.has(id, server) && self.is_retired_id(id);
        let unknown = request.fragments.iter().filter(|it| is_unknown(it.id, it.server));
        let unknown = unknown
            .map(|&AdoptedFragment { number, id, server, digest }| (number, Fragment { id, server, digest }));
        for (number, fragment) in own.chain(unknown) {
            let is_new = stripe
                .numbered()
                .all(|(_, other)| other.id != fragment.id && other.server != fragment.server);
            if let Some(slot @ None) = stripe.fragments.get_mut(usize::from(number)).filter(|_| is_new) {
                *slot = Some(fragment);
            }
        }
        stripe
    }

    /// Handles an applied adoption of replicas, or of a successor's stripe.
    pub(crate) fn copy_adopted(&mut self, adoption: &Adoption) {
        let chunk = adoption.chunk;
        let unused = self.control.unknown.remove(chunk);
        match &adoption.pieces {
            Pieces::Stripe { stripe, .. } => self.stripe_adopted(chunk, stripe),
            Pieces::Replicas { servers, .. } => {
                log::warn!(chunk:%, servers:?; "adopted replicas at an operator's request");
                self.remove_chunk(chunk);
                servers.iter().for_each(|server| self.replication.gc_mut().not_stale(*server, chunk));
                self.replication.restart_recovery(chunk);
            }
        }
        for server in unused {
            if !self.state.chunks.get(chunk).is_some_and(|meta| meta.layout.replicas().contains(server)) {
                self.replication.gc_mut().stale(server, chunk, self.state.applied, self.now.mono);
            }
        }
        // Clients may have cached the location of the damaged chunk.
        self.recall_cached_data(chunk);
    }

    /// Handles an applied `Adopt` record.
    pub(crate) fn stripe_adopted(&mut self, chunk: ChunkId, stripe: &Stripe) {
        log::warn!(chunk:%; "adopted unknown fragments at an operator's request");
        self.remove_chunk(chunk);
        for (_, Fragment { id, server, .. }) in stripe.numbered() {
            self.control.unknown.remove(id);
            self.replication.request_report(server, id);
        }
        self.cluster.request_scan();
    }
}
