//! Compares the digests of an idle chunk's replicas, after the primary has scrubbed its own.
//!
//! Replicas can differ although each matches its checksums: a disk may lose a write together with its checksum, or dfs
//! may have a bug. No lock is taken. The result counts only if no write began after the digests were requested.
//!
//! If the digests differ, the one recorded in the header at finalization wins. Otherwise the most common one wins, and
//! the primary's breaks a tie. The other replicas are reported, and the master backfills their differing blocks.

use std::collections::BTreeMap;

use dfs_proto::chunk::{ForwardSyncChunk, Member};
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::io::{DiskDone, DiskOp, Effect, PeerReply};
use crate::core::replica::MemberState;
use crate::core::replica::comparison::Comparison;
use crate::core::replica::primary_state::PrimaryState;
use crate::core::work::{DiskWork, PeerWork};

impl Core {
    /// Requests all members' digests of a chunk whose primary this server is, unless the chunk has work in progress.
    pub(super) fn request_digests(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(me) = self.node.me() else { return };
        let is_damaged = self.damage.is_damaged(chunk);
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let is_primary =
            replica.is_primary(me.server) && replica.state == MemberState::Active && replica.has_file;
        if !is_primary || is_damaged || replica.members.len() < 2 {
            return;
        }
        let seq = replica.applied.highest();
        let primary = replica.primary.get_or_insert_with(|| Box::new(PrimaryState::starting_at(seq)));
        if !primary.is_at_rest() || primary.comparison.is_some() {
            return;
        }
        primary.comparison = Some(Comparison::new(primary.last, replica.members.len()));
        let (version, config, seq, committed) =
            (replica.version, replica.config, primary.last, replica.committed);
        let others: Vec<Member> = replica.members.iter().copied().filter(|member| *member != me).collect();
        self.work.disk(
            replica.disk,
            DiskWork::CompareDigests { chunk, version },
            DiskOp::Digest { chunk },
            out,
        );
        for member in others {
            let request = ForwardSyncChunk { chunk, version, config, seq, committed, to: member.boot };
            let work = PeerWork::CompareDigests { chunk, version, member };
            self.work.sync(member, work, vec![request], true, out);
        }
    }

    pub(crate) fn own_digest(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        let digest = if let DiskDone::Digest(digest) = done { Some(*digest) } else { None };
        if let Some(me) = self.node.me() {
            self.record_digest(chunk, version, me, digest, out);
        }
    }

    pub(crate) fn member_digest(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        member: Member,
        reply: &PeerReply,
        out: &mut Vec<Effect>,
    ) {
        let digest = match reply {
            PeerReply::Synced { results, digest } if results.as_slice() == [Status::Ok] => *digest,
            _ => None,
        };
        self.record_digest(chunk, version, member, digest, out);
    }

    fn record_digest(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        member: Member,
        digest: Option<u128>,
        out: &mut Vec<Effect>,
    ) {
        let replica = self.replicas.get_mut(&chunk).filter(|replica| replica.version == version);
        let Some(primary) = replica.and_then(|replica| replica.primary.as_mut()) else { return };
        let at_rest = primary.is_at_rest();
        let complete = primary.comparison.take_if(|comparison| comparison.record(member, digest));
        let Some((last, digests)) = complete.map(Comparison::finish) else { return };
        let untouched = at_rest && last == primary.last;
        if let Some(replica) = self.replicas.get_mut(&chunk)
            && replica.primary.as_ref().is_some_and(|primary| primary.is_initial(replica.applied.highest()))
        {
            // Otherwise a scrub pass would leave primary state behind for every chunk.
            replica.primary = None;
        }
        if untouched && !self.damage.is_damaged(chunk) {
            self.compare_digests(chunk, &digests, out);
        }
    }

    fn compare_digests(&mut self, chunk: ChunkId, digests: &BTreeMap<Member, u128>, out: &mut Vec<Effect>) {
        let own = self.node.me().and_then(|me| digests.get(&me).copied());
        let finalized = self.replicas.get(&chunk).filter(|replica| replica.finalized);
        let at_finalization = finalized.and_then(|replica| replica.digest);
        let Some(correct_digest) = correct_digest(digests, own, at_finalization) else { return };
        let others: Vec<Member> = digests
            .iter()
            .filter(|(_, digest)| **digest != correct_digest)
            .map(|(member, _)| *member)
            .collect();
        if others.is_empty() {
            return;
        }
        self.scrubs.count_diverged();
        log::error!(chunk:%, others:?; "replicas of an idle chunk differ; rebuilding the secondaries");
        let report = |member: &Member| SuspectReport {
            server: member.server,
            boot: member.boot,
            chunk: Some(chunk),
            what: Suspicion::Diverged,
        };
        let reports = others.iter().map(report).collect();
        out.push(Effect::Trouble(ReportTrouble { reports, failed: Vec::new() }));
    }
}

/// Chooses the correct digest: the finalized one if any member has it, or else the most common one. The primary's
/// breaks a tie.
fn correct_digest(
    digests: &BTreeMap<Member, u128>,
    own: Option<u128>,
    at_finalization: Option<u128>,
) -> Option<u128> {
    let count = |digest: u128| digests.values().filter(|other| **other == digest).count();
    let rank = |digest: u128| (at_finalization == Some(digest), count(digest), own == Some(digest));
    digests.values().copied().max_by_key(|digest| rank(*digest))
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{BootId, ServerNum};

    use super::*;

    #[test]
    fn finalized_digest_wins_then_majority_then_primary() {
        let of = |digests: &[u128]| -> BTreeMap<Member, u128> {
            let member = |n: u16| Member { server: ServerNum(n), boot: BootId(1) };
            digests
                .iter()
                .enumerate()
                .map(|(n, digest)| (member(u16::try_from(n).unwrap()), *digest))
                .collect()
        };
        assert_eq!(correct_digest(&of(&[1, 2, 2]), Some(1), None), Some(2));
        assert_eq!(correct_digest(&of(&[1, 2]), Some(1), None), Some(1));
        assert_eq!(correct_digest(&of(&[1, 2]), Some(2), None), Some(2));
        assert_eq!(correct_digest(&of(&[1, 2, 3]), Some(2), None), Some(2));
        assert_eq!(correct_digest(&of(&[1, 2]), Some(1), Some(2)), Some(2));
        assert_eq!(correct_digest(&of(&[1, 1, 2]), Some(1), Some(2)), Some(2));
        assert_eq!(correct_digest(&of(&[1, 2, 2]), Some(1), Some(3)), Some(2));
        assert_eq!(correct_digest(&of(&[]), None, Some(1)), None);
    }
}
