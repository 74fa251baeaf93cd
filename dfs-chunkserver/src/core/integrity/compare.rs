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
use crate::core::io::{DiskDone, DiskOp, Effect, PeerAnswer};
use crate::core::replica::Standing;
use crate::core::replica::comparison::Comparison;
use crate::core::replica::primary_state::Lead;
use crate::core::work::{DiskWork, PeerWork};

impl Core {
    /// Requests all members' digests of a chunk whose primary this server is, unless the chunk has work in progress.
    pub(super) fn agree(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(me) = self.node.me() else { return };
        let hurt = self.damage.is_hurt(chunk);
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let leads = replica.is_primary(me.server) && replica.standing == Standing::Active && replica.made;
        if !leads || hurt || replica.members.len() < 2 {
            return;
        }
        let seq = replica.applied.highest();
        let lead = replica.lead.get_or_insert_with(|| Box::new(Lead::starting_at(seq)));
        if !lead.is_at_rest() || lead.comparison.is_some() {
            return;
        }
        lead.comparison = Some(Comparison::new(lead.last, replica.members.len()));
        let (version, config, seq, committed) =
            (replica.version, replica.config, lead.last, replica.committed);
        let others: Vec<Member> = replica.members.iter().copied().filter(|member| *member != me).collect();
        self.work.disk(replica.disk, DiskWork::Agree { chunk, version }, DiskOp::Digest { chunk }, out);
        for member in others {
            let ask = ForwardSyncChunk { chunk, version, config, seq, committed, to: member.boot };
            let work = PeerWork::Agree { chunk, version, member };
            self.work.sync(member, work, vec![ask], true, out);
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
            self.digest_here(chunk, version, me, digest, out);
        }
    }

    pub(crate) fn their_digest(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        member: Member,
        reply: &PeerAnswer,
        out: &mut Vec<Effect>,
    ) {
        let digest = match reply {
            PeerAnswer::Synced { results, digest } if results.as_slice() == [Status::Ok] => *digest,
            _ => None,
        };
        self.digest_here(chunk, version, member, digest, out);
    }

    fn digest_here(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        member: Member,
        digest: Option<u128>,
        out: &mut Vec<Effect>,
    ) {
        let replica = self.replicas.get_mut(&chunk).filter(|replica| replica.version == version);
        let Some(lead) = replica.and_then(|replica| replica.lead.as_mut()) else { return };
        let at_rest = lead.is_at_rest();
        let complete = lead.comparison.take_if(|comparison| comparison.record(member, digest));
        let Some((last, digests)) = complete.map(Comparison::finish) else { return };
        let untouched = at_rest && last == lead.last;
        if let Some(replica) = self.replicas.get_mut(&chunk)
            && replica.lead.as_ref().is_some_and(|lead| lead.is_as_begun(replica.applied.highest()))
        {
            // Otherwise a scrub pass would leave primary state behind for every chunk.
            replica.lead = None;
        }
        if untouched && !self.damage.is_hurt(chunk) {
            self.compare_digests(chunk, &digests, out);
        }
    }

    fn compare_digests(&mut self, chunk: ChunkId, digests: &BTreeMap<Member, u128>, out: &mut Vec<Effect>) {
        let own = self.node.me().and_then(|me| digests.get(&me).copied());
        let closed = self.replicas.get(&chunk).filter(|replica| replica.closed);
        let agreed = closed.and_then(|replica| replica.digest);
        let Some(believed) = believed(digests, own, agreed) else { return };
        let others: Vec<Member> =
            digests.iter().filter(|(_, digest)| **digest != believed).map(|(member, _)| *member).collect();
        if others.is_empty() {
            return;
        }
        self.scrubs.note_diverged();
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
fn believed(digests: &BTreeMap<Member, u128>, own: Option<u128>, agreed: Option<u128>) -> Option<u128> {
    let count = |digest: u128| digests.values().filter(|other| **other == digest).count();
    let rank = |digest: u128| (agreed == Some(digest), count(digest), own == Some(digest));
    digests.values().copied().max_by_key(|digest| rank(*digest))
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{BootId, ServerNum};

    use super::*;

    #[test]
    fn what_was_agreed_on_is_believed_then_the_most_common_then_the_primarys() {
        let of = |digests: &[u128]| -> BTreeMap<Member, u128> {
            let member = |n: u16| Member { server: ServerNum(n), boot: BootId(1) };
            digests
                .iter()
                .enumerate()
                .map(|(n, digest)| (member(u16::try_from(n).unwrap()), *digest))
                .collect()
        };
        assert_eq!(believed(&of(&[1, 2, 2]), Some(1), None), Some(2));
        assert_eq!(believed(&of(&[1, 2]), Some(1), None), Some(1));
        assert_eq!(believed(&of(&[1, 2]), Some(2), None), Some(2));
        assert_eq!(believed(&of(&[1, 2, 3]), Some(2), None), Some(2));
        assert_eq!(believed(&of(&[1, 2]), Some(1), Some(2)), Some(2));
        assert_eq!(believed(&of(&[1, 1, 2]), Some(1), Some(2)), Some(2));
        assert_eq!(believed(&of(&[1, 2, 2]), Some(1), Some(3)), Some(2));
        assert_eq!(believed(&of(&[]), None, Some(1)), None);
    }
}
