//! Assembles stripes from the headers of their fragments.
//!
//! Fragments with the same chunk, write epoch, digest, geometry and number hold the same bytes, so any of them will do. A
//! stripe is used if it has k fragments and no replica is from a later write epoch. That would be one of a chunk that was
//! converted back and written. Such a write can keep the digest, so an equal digest never shows that a piece is current.

use std::collections::BTreeMap;

use dfs_proto::checksum::Digest;
use dfs_proto::coding::{FragmentOf, Shape};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpenNum};
use dfs_proto::units::BLOCK_SIZE;

use super::choose::{Chosen, Chunk, FoundReplica, Lost, aside};
use super::report::{RemarkKind, Remarks};
use crate::core::state::chunks::{Fragment, Stripe};

/// The fragments of one encoding of a chunk.
type Candidates<'a> = BTreeMap<(OpenNum, u128, Shape), Vec<(u8, FoundReplica<'a>)>>;

/// Returns the identity in a fragment's header, or `None` for a replica.
pub(super) fn identity(held: &FoundReplica<'_>) -> Option<FragmentOf> {
    held.replica.file.as_ref()?.fragment.as_deref().copied()
}

/// Gives the chunks their stripes. `replicas` has the headers that are not those of fragments.
pub(super) fn assemble<'a>(
    fragments: &[FoundReplica<'a>],
    replicas: &BTreeMap<ChunkId, Vec<FoundReplica<'a>>>,
    chosen: &mut Chosen<'a>,
    remarks: &mut Remarks,
) {
    let mut by_chunk: BTreeMap<ChunkId, Candidates<'a>> = BTreeMap::new();
    for held in fragments {
        match identity(held).filter(|of| of.is_sound() && is_complete(held)) {
            Some(of) => {
                let candidates = by_chunk.entry(of.chunk).or_default();
                candidates.entry((of.open_num, of.digest, of.shape)).or_default().push((of.number, *held));
            }
            None => aside(remarks, held, "the fragment is incomplete or had a disk error"),
        }
    }
    let mut chunks: BTreeMap<ChunkId, Chunk<'a>> =
        chosen.chunks.drain(..).map(|chunk| (chunk.id, chunk)).collect();
    for (id, candidates) in by_chunk {
        let all: Vec<FoundReplica<'a>> = candidates.values().flatten().map(|(_, held)| *held).collect();
        let held = replicas.get(&id).map_or(&[][..], Vec::as_slice);
        chosen.lost.retain(|lost| lost.id != id);
        match newest_layout(id, &candidates, held, chunks.remove(&id), remarks) {
            Some(chunk) => _ = chunks.insert(id, chunk),
            // Older replicas must not stand in for the data that was coded.
            None => chosen.lost.extend(all.first().map(|held| Lost::of(id, held))),
        }
        let stripe = chunks.get(&id).and_then(|chunk| chunk.stripe.as_ref());
        let is_used = |held: &&FoundReplica<'_>| {
            stripe.is_some_and(|it| it.numbered().any(|(_, used)| used.id == held.replica.chunk))
        };
        all.iter()
            .filter(|held| !is_used(held))
            .for_each(|held| aside(remarks, held, "no complete stripe needs the fragment"));
    }
    chosen.chunks = chunks.into_values().collect();
}

/// Chooses among a chunk's stripes and its `replicated` layout. Returns `None` if its newest data is incomplete.
fn newest_layout<'a>(
    id: ChunkId,
    candidates: &Candidates<'a>,
    replicas: &[FoundReplica<'a>],
    replicated: Option<Chunk<'a>>,
    remarks: &mut Remarks,
) -> Option<Chunk<'a>> {
    let &(epoch, digest, shape) = candidates.keys().next_back()?;
    let replicated_epoch = replicated.as_ref().map(|chunk| chunk.open_num);
    if replicated_epoch > Some(epoch) {
        return replicated;
    }
    let complete = || {
        let alike = candidates.iter().filter(|((_, other, _), _)| *other == digest);
        alike.filter_map(|(key, held)| Some((key.0, key.2, chunk_of(id, *key, held, replicas)?)))
    };
    let coded = complete().filter(|(of, ..)| *of == epoch).map(|(.., coded)| coded);
    let replicated =
        replicated.filter(|chunk| (chunk.open_num, chunk.digest) == (epoch, Some(Digest(digest))));
    if let Some(current) = coded.max_by_key(|coded| coded.stripe.as_ref().map(spare)).or(replicated) {
        return Some(current);
    }
    // An adoption can raise the epoch without a write, and a fragment that is replaced later has the new one. Headers do not
    // distinguish that from a rewrite, so the data can be read only after an operator has accepted it.
    let (older, _, coded) =
        complete().rfind(|(of, other, _)| *other == shape && Some(*of) >= replicated_epoch)?;
    let what = format!(
        "write epoch {} has too few fragments; those of epoch {} are used, and may lack the last writes",
        epoch.0, older.0
    );
    remarks.add(RemarkKind::Older, format!("chunk {id} of inode {}", coded.ino.0), what);
    Some(Chunk { is_older: true, ..coded })
}

fn is_complete(held: &FoundReplica<'_>) -> bool {
    !held.replica.failed && !held.replica.learner && held.replica.digest.is_some()
}

/// Returns the number of a stripe's fragments beyond k.
fn spare(stripe: &Stripe) -> usize {
    stripe.numbered().count() - usize::from(stripe.shape.code.data)
}

/// Returns the coded chunk, unless fewer than k of its fragments are on different servers.
fn chunk_of<'a>(
    id: ChunkId,
    (open_num, digest, shape): (OpenNum, u128, Shape),
    found: &[(u8, FoundReplica<'a>)],
    replicas: &[FoundReplica<'a>],
) -> Option<Chunk<'a>> {
    let mut stripe = Stripe { shape, fragments: vec![None; shape.code.width().into()] };
    let mut newest_first = found.to_vec();
    newest_first.sort_by_key(|(_, held)| std::cmp::Reverse(held.replica.chunk));
    let mut used = Vec::new();
    for (number, held) in newest_first {
        if stripe.fragments[usize::from(number)].is_none() && stripe.number_on(held.server).is_none() {
            let fragment =
                Fragment { id: held.replica.chunk, server: held.server, digest: held.replica.digest?.0 };
            stripe.fragments[usize::from(number)] = Some(fragment);
            used.push(held.replica);
        }
    }
    let newest = *used.first().filter(|_| used.len() >= shape.code.data.into())?;
    // The chunk must be above every replica that remains, which makes them stale (I2).
    let seen = || replicas.iter().map(|held| held.replica);
    Some(Chunk {
        id,
        ino: newest.ino,
        index: newest.index,
        version: seen().map(|replica| replica.version).fold(ChunkVersion(1), Ord::max),
        config: ConfigNum(seen().map(|replica| replica.config.0).max().unwrap_or(0) + 1),
        open_num: seen().map(|replica| replica.open_num).fold(open_num, Ord::max),
        digest: Some(Digest(digest)),
        members: Vec::new(),
        named: 0,
        size_epoch: used.iter().map(|replica| replica.size_epoch).max().unwrap_or_default(),
        extent: shape.blocks * BLOCK_SIZE,
        modified: used.iter().map(|replica| replica.modified).min().unwrap_or_default(),
        backrefs: used.iter().filter_map(|it| Some((it.modified, it.file.as_ref()?))).collect(),
        stripe: Some(stripe),
        is_older: false,
    })
}
