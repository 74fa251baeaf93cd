//! Decides which fenced replicas equal a recovery's base (I27), and votes on those that differ although they should not. Pure
//! functions.
//!
//! Equal digests are necessary but prove nothing. Two intact replicas are equal if they have applied the same writes. For any
//! other pair, hashes of the data decide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::contents::{BlockHash, BlockSet, ContentHash};
use dfs_proto::control::{ReplicaClass, ReplicaState};
use dfs_proto::ids::ServerNum;
use dfs_proto::planted;

use super::Process;
use crate::core::state::comparison::Dispute;

/// The hashes of a replica's blocks.
#[derive(Clone, Debug)]
pub(super) struct Hashes {
    blocks: Arc<[BlockHash]>,
    content: ContentHash,
}

impl Hashes {
    pub(super) fn new(blocks: Vec<BlockHash>) -> Hashes {
        Hashes { content: ContentHash::of(&blocks), blocks: blocks.into() }
    }

    fn of(&self, block: u32) -> BlockHash {
        self.blocks.get(block as usize).copied().unwrap_or(BlockHash::HOLE)
    }
}

/// Returns the blocks that some of the replicas have, except those of earlier conflicts.
fn compared_blocks<'a>(
    all: impl IntoIterator<Item = &'a Hashes>,
    disputed: &BlockSet,
) -> impl Iterator<Item = u32> {
    let count = all.into_iter().map(|hashes| hashes.blocks.len()).max().unwrap_or(0);
    (0..).take(count).filter(|block| !disputed.contains(*block))
}

/// A fenced replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) process: Process,
    pub(super) state: &'a ReplicaState,
    /// It comes from an older disk image.
    pub(super) is_outdated: bool,
    pub(super) hashes: Option<&'a Hashes>,
}

impl Candidate<'_> {
    fn content(&self) -> Option<ContentHash> {
        self.hashes.map(|hashes| hashes.content).or(self.state.proof.content)
    }

    fn is_altered(&self) -> bool {
        self.state.proof.is_altered
    }
}

/// A recovery's base, and the other replicas that may stay members.
#[derive(Debug)]
pub(super) struct Candidates<'a> {
    pub(super) base: Candidate<'a>,
    pub(super) others: Vec<Candidate<'a>>,
    /// The blocks of logged conflicts. They may differ, because no server serves them.
    pub(super) disputed: BlockSet,
}

/// The blocks in which peers differ.
#[derive(Clone, Debug)]
pub(super) struct Vote {
    pub(super) voters: Vec<Process>,
    pub(super) disputes: Vec<Dispute>,
    pub(super) losers: Vec<ServerNum>,
}

impl Vote {
    /// Drops a voter that has lost no block, if each of its versions is on another voter too.
    pub(super) fn drop_if_redundant(&mut self, server: ServerNum) {
        if self.disputes.iter().all(|dispute| dispute.winners.contains(&server) && dispute.winners.len() > 1)
        {
            self.voters.retain(|voter| voter.server != server);
            self.disputes.iter_mut().for_each(|dispute| dispute.winners.retain(|winner| *winner != server));
        }
    }
}

impl<'a> Candidates<'a> {
    fn all(&self) -> impl Iterator<Item = &Candidate<'a>> {
        std::iter::once(&self.base).chain(&self.others)
    }

    fn select(&self, is_selected: impl Fn(&Candidate<'a>) -> bool) -> Vec<Process> {
        self.all().filter(|it| is_selected(it)).map(|it| it.process).collect()
    }

    fn has_same_writes(&self, other: &Candidate<'_>) -> bool {
        let (base, state) = (self.base.state, other.state);
        base.proof.is_exact
            && state.proof.is_exact
            && (base.version, base.applied) == (state.version, state.applied)
    }

    /// Returns whether a replica is a *peer* of the base: one that only a fault can have made different.
    fn is_peer(&self, other: &Candidate<'_>) -> bool {
        !self.base.is_outdated && !other.is_outdated && self.has_same_writes(other)
    }

    /// Returns whether a replica has the base's digest, and no torn blocks. An intact replica counts despite corrupt blocks: block
    /// repair works among identical members, but not from a learner.
    fn may_be_equal(&self, other: &Candidate<'_>) -> bool {
        other.state.digest == self.base.state.digest
            && (other.state.bad_blocks == 0 || other.state.class == ReplicaClass::Intact)
    }

    /// Returns whether the hashes of single blocks are needless to show that a replica with the base's digest equals it.
    fn is_proven(&self, other: &Candidate<'_>) -> bool {
        let is_mutated = match (other.is_outdated, other.state.class) {
            (true, _) => planted!(RestoredDiskTrustsDigest),
            (false, ReplicaClass::Rebooted) => planted!(PowerCutTrustsDigest),
            (false, _) => planted!(RecoveryTrustsDigest),
        };
        let are_intact = [&self.base, other].iter().all(|it| it.state.class == ReplicaClass::Intact);
        is_mutated
            || is_of_nothing(other.state.digest)
            || (are_intact && self.has_same_writes(other))
            || other.content().is_some_and(|content| self.base.content() == Some(content))
    }

    fn has_equal_blocks(&self, other: &Candidate<'_>) -> bool {
        let (Some(ours), Some(theirs)) = (self.base.hashes, other.hashes) else { return false };
        let (base, state) = (self.base.state, other.state);
        // The base's corrupt blocks will be repaired from this replica, so it must not lack an acknowledged write.
        let may_lag =
            other.is_outdated || (state.class == ReplicaClass::Rebooted && base.class != state.class);
        let is_current = !may_lag || self.has_same_writes(other);
        compared_blocks([ours, theirs], &self.disputed).all(|block| {
            match (ours.of(block), theirs.of(block)) {
                (_, BlockHash::UNKNOWN) => true,
                (BlockHash::UNKNOWN, _) => is_current,
                (ours, theirs) => ours == theirs,
            }
        })
    }

    /// Returns whether a peer may differ from the base in blocks that no logged conflict covers.
    fn is_contested(&self, other: &Candidate<'_>) -> bool {
        let is_sound = other.state.bad_blocks == 0 && !other.is_altered();
        self.is_peer(other)
            && (is_sound || self.may_be_equal(other))
            && self.differs(other)
            && !self.has_equal_blocks(other)
    }

    pub(super) fn are_contested(&self) -> bool {
        self.others.iter().any(|other| self.is_contested(other))
    }

    fn differs(&self, other: &Candidate<'_>) -> bool {
        other.state.digest != self.base.state.digest
            || other.content().zip(self.base.content()).is_some_and(|(theirs, ours)| theirs != ours)
    }

    /// Returns the base and the replicas that stay members beside it. A peer stays even if it differs or could not be hashed, because only
    /// a logged conflict may decide against it.
    pub(super) fn members(&self) -> Vec<Process> {
        let stays = |other: &&Candidate<'_>| {
            self.is_contested(other)
                || (self.may_be_equal(other)
                    && (self.is_proven(other) || self.is_peer(other) || self.has_equal_blocks(other)))
        };
        std::iter::once(&self.base).chain(self.others.iter().filter(stays)).map(|it| it.process).collect()
    }

    /// Returns the replicas that get the winning blocks of a conflict: the members, and those that the repair would make equal.
    pub(super) fn to_repair(&self) -> Vec<Process> {
        let members = self.members();
        self.select(|it| members.contains(&it.process) || self.has_equal_blocks(it))
    }

    /// Returns whether the hashes show that all these members are equal.
    pub(super) fn are_compared(&self, members: &[Process]) -> bool {
        self.all().filter(|it| members.contains(&it.process)).all(|it| self.has_equal_blocks(it))
    }

    /// Returns the replicas whose blocks must be hashed next. `is_suspect`: a scrub has found different contents.
    pub(super) fn to_hash(&self, is_suspect: bool) -> Vec<Process> {
        let base = &self.base;
        let is_suspect =
            is_suspect || self.others.iter().any(|other| self.is_peer(other) && self.differs(other));
        let mut wanted = Vec::new();
        for other in &self.others {
            let is_open = self.may_be_equal(other) && !self.is_proven(other);
            let needs_both =
                (is_suspect && self.is_peer(other)) || (is_open && (is_suspect || self.differs(other)));
            let is_wanted = |it: &&Candidate<'_>| needs_both || (is_open && it.content().is_none());
            wanted.extend([base, other].into_iter().filter(is_wanted).map(|it| it.process));
        }
        self.select(|it| it.hashes.is_none() && wanted.contains(&it.process))
    }

    /// Votes on each block in which the peers differ. Returns `None` if there is no such block, or if a peer was not hashed.
    ///
    /// A version needs more than half of the votes. A corrupt block has no vote, and an altered replica has one only among its like.
    pub(super) fn vote(&self) -> Option<Vote> {
        let peers = self.all().filter(|it| self.is_peer(it));
        let peers: Vec<_> = peers.map(|it| Some((it, it.hashes?))).collect::<Option<_>>()?;
        let (mut by_winners, mut losers) = (BTreeMap::<Vec<ServerNum>, BlockSet>::new(), BTreeSet::new());
        for block in compared_blocks(peers.iter().map(|(_, hashes)| *hashes), &self.disputed) {
            let versions = peers.iter().map(|(peer, hashes)| (*peer, hashes.of(block)));
            let versions = versions.filter(|(_, hash)| *hash != BlockHash::UNKNOWN);
            if versions.clone().is_sorted_by(|left, right| left.1 == right.1) {
                continue;
            }
            let are_altered = versions.clone().all(|(peer, _)| peer.is_altered());
            let votes =
                versions.clone().filter(|(peer, _)| are_altered || !peer.is_altered()).map(|(_, hash)| hash);
            let winner = votes
                .clone()
                .find(|hash| 2 * votes.clone().filter(|vote| vote == hash).count() > votes.clone().count());
            let servers = |won: bool| {
                versions
                    .clone()
                    .filter(move |(_, hash)| winner.is_some_and(|winner| (*hash == winner) == won))
                    .map(|(peer, _)| peer.process.server)
            };
            losers.extend(servers(false));
            by_winners.entry(servers(true).collect()).or_default().insert(block);
        }
        (!by_winners.is_empty()).then(|| Vote {
            voters: peers.iter().map(|(peer, _)| peer.process).collect(),
            disputes: by_winners.into_iter().map(|(winners, blocks)| Dispute { blocks, winners }).collect(),
            losers: losers.into_iter().collect(),
        })
    }
}
