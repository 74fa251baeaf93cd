//! Gives a damaged chunk the unknown fragments that an operator's tool has found.
//!
//! A log that is restored from a backup lacks the stripes that were built since, and the replicas that it names may be deleted.
//! Write epochs decide whether such a stripe is current. An equal digest does not, because an overwrite can keep it.

use dfs_proto::admin::{AdoptStripe, AdoptedFragment, DamagedReplica, ReplicaFault};
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::chunks::{ChunkMeta, Fragment, Stripe};
use crate::core::state::command::{Command, STORAGE_VERSION};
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

impl Core {
    /// # Errors
    /// `Busy` unless the chunk is damaged and has no newer data, and `NoSource` if there are fewer than k fragments.
    pub(crate) fn adopt_stripe(&mut self, caller: Caller, request: &AdoptStripe) -> Result<(), Status> {
        let &AdoptStripe { chunk, open_num, digest, shape, .. } = request;
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        if self.engine.hold().is_active() {
            return Err(Status::Hold);
        }
        if !self.supports_version(STORAGE_VERSION) {
            return Err(Status::NotSupported);
        }
        if !shape.is_sound() || shape.blocks > self.state.ns.chunk_size().blocks() {
            return Err(Status::Invalid);
        }
        // A replica with corrupt blocks still serves, and may be written.
        let faults = self.faults(chunk, &meta).ok_or(Status::Busy)?;
        if !meta.is_coded() && faults.iter().any(|fault| matches!(fault.why, ReplicaFault::Corrupt { .. })) {
            return Err(Status::Busy);
        }
        if self.may_have_newer_data(&meta, &faults, request) {
            return Err(Status::Busy);
        }
        let stripe = self.merged_stripe(chunk, &meta, request);
        if stripe.numbered().count() < shape.code.data.into() {
            return Err(Status::NoSource);
        }
        let adopt = StorageCommand::Adopt {
            chunk,
            version: meta.fence(),
            config: meta.config,
            open_num,
            digest,
            stripe,
        };
        self.propose(None, Command::Storage(adopt), Then::ReplyDurable(caller)).map(drop)
    }

    /// Returns whether the adoption may replace newer data. The operator can allow that only for data that cannot return.
    fn may_have_newer_data(
        &self,
        meta: &ChunkMeta,
        faults: &[DamagedReplica],
        request: &AdoptStripe,
    ) -> bool {
        if stripe_of_same_data(meta, request).is_some() {
            return false;
        }
        // A recovery begins a write epoch too, but nothing is written before it ends.
        let last_written = meta.open_num.0 - u32::from(!meta.is_active());
        // Epochs from before and after a restore can be equal, so no piece may remain that the adoption would delete.
        let may_return = |fault: &DamagedReplica| {
            fault.why != ReplicaFault::Missing && !self.state.servers.is_removed(fault.server)
        };
        let may_be_older = last_written > request.open_num.0
            || meta.layout.stripe().is_some_and(|own| postdates_restore(own, request));
        (may_be_older && !request.allow_older) || faults.iter().any(may_return)
    }

    /// Returns the chunk's own fragments of the same encoding that are not lost, completed with the unknown ones.
    fn merged_stripe(&self, chunk: ChunkId, meta: &ChunkMeta, request: &AdoptStripe) -> Stripe {
        let mut stripe =
            Stripe { shape: request.shape, fragments: vec![None; request.shape.code.width().into()] };
        let own = stripe_of_same_data(meta, request).filter(|own| own.shape == request.shape);
        let own = own.into_iter().flat_map(|own| {
            let health = self.health(chunk, meta, own);
            own.numbered()
                .filter(move |(number, _)| health.fragments[usize::from(*number)].member().is_some())
        });
        let unknown = request
            .fragments
            .iter()
            .filter(|it| self.control.unknown.has(it.id, it.server) && self.is_retired_id(it.id));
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
