//! Finds the copies of a damaged chunk's data among the replicas and fragments that the master does not count, as after the restore
//! of a metadata backup. The master decides whether it may adopt one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dfs_proto::admin::{
    AdoptChunk, AdoptStripe, AdoptedCopy, AdoptedFragment, AdoptedReplicas, DamagedChunk,
};
use dfs_proto::coding::FragmentOf;
use dfs_proto::control::{Examined, HeldReplica, HeldState};
use dfs_proto::ids::{ChunkId, Generation, Ino, OpenNum, ServerNum};
use dfs_proto::units::ChunkIndex;

/// A complete replica.
#[derive(Clone, Copy, Debug)]
struct Replica {
    server: ServerNum,
    held: HeldReplica,
    open_num: OpenNum,
    digest: Option<u128>,
    is_corrupt: bool,
}

/// The pieces of one chunk.
#[derive(Debug, Default)]
struct Pieces {
    replicas: Vec<Replica>,
    /// The fragments, grouped by encoding.
    stripes: Vec<AdoptStripe>,
}

/// The examined pieces.
#[derive(Debug, Default)]
pub struct Copies {
    chunks: BTreeMap<ChunkId, Pieces>,
    /// The chunks that were made for each slot.
    slots: BTreeMap<(Ino, ChunkIndex), Vec<ChunkId>>,
}

/// Returns the generation that built a stripe. Two lost logs can have other data in the same write epoch.
fn generation_of(stripe: &AdoptStripe) -> Option<Generation> {
    stripe.fragments.first().map(|fragment| fragment.id.generation())
}

impl Copies {
    /// Adds a server's report on one replica or fragment, unless that is incomplete.
    pub fn add(&mut self, server: ServerNum, examined: &Examined) {
        let Some(held) = examined.replica.filter(|it| it.state == HeldState::Present && !it.learner) else {
            return;
        };
        let chunk = examined.fragment.map_or(held.chunk, |(of, _)| of.chunk);
        match (examined.fragment, examined.epoch) {
            (Some((of, digest)), _) => {
                let fragment = AdoptedFragment { number: of.number, id: held.chunk, server, digest };
                self.chunks.entry(chunk).or_default().add_fragment(of, fragment);
            }
            (None, Some((open_num, digest))) if !examined.is_fragment => {
                let replica =
                    Replica { server, held, open_num, digest, is_corrupt: !examined.bad.is_empty() };
                self.chunks.entry(chunk).or_default().replicas.push(replica);
            }
            // A corrupt fragment, or a replica on a server that does not report its write epoch.
            (None, _) => return,
        }
        let of_slot = self.slots.entry((held.ino, held.index)).or_default();
        of_slot.extend((!of_slot.contains(&chunk)).then_some(chunk));
    }

    /// Returns the requests that may recover a damaged chunk, the best first. Without `allow_older`, all are for the newest data
    /// that was found, because older data must not stand in for it unasked. A trial asks about every copy.
    #[must_use]
    pub fn offers(&self, damaged: &DamagedChunk, allow_older: bool, is_trial: bool) -> Vec<AdoptChunk> {
        let &DamagedChunk { ino, index, chunk, .. } = damaged;
        let successors = self.slots.get(&(ino, index)).into_iter().flatten().filter(|other| **other > chunk);
        let pieces = successors.chain([&chunk]).filter_map(|chunk| self.chunks.get(chunk));
        let mut copies: Vec<AdoptedCopy> = pieces.flat_map(|pieces| pieces.copies(allow_older)).collect();
        copies.sort_by_key(|copy| Reverse(copy.age()));
        let newest = copies.first().map(AdoptedCopy::age);
        copies.retain(|copy| allow_older || is_trial || Some(copy.age()) == newest);
        let offer = |copy| AdoptChunk { ino, index, chunk, copy, allow_older, is_trial };
        copies.into_iter().map(offer).collect()
    }
}

impl Pieces {
    fn add_fragment(&mut self, of: FragmentOf, fragment: AdoptedFragment) {
        let FragmentOf { chunk, open_num, digest, shape, .. } = of;
        let encoding = (open_num, digest, shape, Some(fragment.id.generation()));
        let has_encoding =
            |it: &&mut AdoptStripe| (it.open_num, it.digest, it.shape, generation_of(it)) == encoding;
        if let Some(stripe) = self.stripes.iter_mut().find(has_encoding) {
            return stripe.fragments.push(fragment);
        }
        let fragments = vec![fragment];
        self.stripes.push(AdoptStripe { chunk, open_num, digest, shape, fragments, allow_older: false });
    }

    /// Returns the stripes, the latest generation first, and then the newest replicas.
    fn copies(&self, allow_older: bool) -> Vec<AdoptedCopy> {
        let mut stripes = self.stripes.clone();
        stripes.sort_by_key(|stripe| Reverse(generation_of(stripe)));
        let stripes =
            stripes.into_iter().map(|stripe| AdoptedCopy::Stripe(AdoptStripe { allow_older, ..stripe }));
        stripes.chain(self.newest_replicas(allow_older).map(AdoptedCopy::Replicas)).collect()
    }

    /// Returns the members of the newest configuration, and any replica that was finalized with the same writes. If all have
    /// corrupt blocks, they must not replace unasked what an absent server may still have.
    fn newest_replicas(&self, allow_corrupt: bool) -> Option<AdoptedReplicas> {
        let newest =
            self.replicas.iter().max_by_key(|it| (it.open_num, it.held.config, it.digest.is_some()))?;
        let Replica { held: HeldReplica { chunk, config, .. }, open_num, digest, .. } = *newest;
        let has_its_writes = |it: &&Replica| {
            it.open_num == open_num && (it.held.config == config || (digest.is_some() && it.digest == digest))
        };
        let members = || self.replicas.iter().filter(has_its_writes);
        members().find(|it| allow_corrupt || !it.is_corrupt)?;
        let version = members().map(|it| it.held.version).max()?;
        let digest = digest.filter(|_| members().all(|it| it.digest == digest));
        let servers = members().map(|it| it.server).collect();
        Some(AdoptedReplicas { chunk, version, config, open_num, digest, servers })
    }
}
