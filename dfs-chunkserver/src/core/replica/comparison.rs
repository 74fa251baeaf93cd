//! The digests that a primary has collected for one comparison of its chunk's replicas.

use std::collections::BTreeMap;

use dfs_proto::chunk::Member;
use dfs_proto::ids::Seq;

#[derive(Debug)]
pub(crate) struct Comparison {
    /// The last write when the digests were requested.
    last: Seq,
    /// Outstanding replies.
    waits: usize,
    digests: BTreeMap<Member, u128>,
}

impl Comparison {
    pub(crate) fn new(last: Seq, members: usize) -> Comparison {
        Comparison { last, waits: members, digests: BTreeMap::new() }
    }

    /// Records a member's digest, or its failure to return one. Returns whether all members have replied.
    pub(crate) fn record(&mut self, member: Member, digest: Option<u128>) -> bool {
        self.waits = self.waits.saturating_sub(1);
        if let Some(digest) = digest {
            self.digests.insert(member, digest);
        }
        self.waits == 0
    }

    /// Returns the last write when the digests were requested, and the digests.
    pub(crate) fn finish(self) -> (Seq, BTreeMap<Member, u128>) {
        (self.last, self.digests)
    }
}
