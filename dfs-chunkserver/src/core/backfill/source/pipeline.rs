//! Chains the learners of a chunk, so that its members send the data once for any number of new replicas.
//!
//! A learner with an upstream fetches each part from that learner, once that one has it. This needs no trust: blocks are
//! checked against the primary's table wherever they come from, and the primary sends any that are missing.

use dfs_proto::chunk::Member;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

use super::Fill;
use crate::core::Core;
use crate::core::io::Effect;
use crate::core::replica::Replica;
use crate::core::work::FillId;

/// A learner leaves the chain if its upstream has delivered no part for this long.
const STALL_MS: u64 = 8_000;

impl Replica {
    /// Returns the backfill that `id` follows. Only an older one qualifies, so the chain has no cycles.
    fn upstream(&self, id: FillId) -> Option<&Fill> {
        let server = self.fill(id)?.upstream?;
        self.lead
            .as_ref()?
            .fills
            .iter()
            .find(|fill| fill.learner.server == server && fill.attempt < id.attempt)
    }

    /// Returns whether the next part of the backfill can be fetched yet.
    pub(super) fn is_next_part_available(&self, id: FillId) -> bool {
        self.fill(id).zip(self.upstream(id)).is_none_or(|(fill, upstream)| {
            upstream.next > fill.next && upstream.parts.iter().all(|part| part.range.offset != fill.next)
        })
    }

    /// Returns the servers that the backfill fetches from.
    pub(super) fn sources(&self, id: FillId) -> Vec<Member> {
        self.upstream(id).map_or_else(|| self.members.clone(), |upstream| vec![upstream.learner])
    }
}

impl Core {
    /// Continues all backfills of a chunk after one has finished a part, failed or been promoted.
    pub(crate) fn advance_fills(&mut self, now: Micros, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(lead) = self.replicas.get(&chunk).and_then(|replica| replica.lead.as_ref()) else { return };
        for id in lead.fills.iter().map(|fill| fill.id(chunk)).collect::<Vec<_>>() {
            self.next_parts(now, id, out);
        }
        self.promote_next(now, chunk, out);
    }

    /// Detaches a backfill from a stalled upstream. An upstream that is itself waiting is not the cause.
    pub(super) fn bypass_stalled_upstream(&mut self, now: Micros, id: FillId, out: &mut Vec<Effect>) {
        let upstream = self.replicas.get(&id.chunk).and_then(|replica| replica.upstream(id));
        if upstream.is_some_and(|upstream| {
            !upstream.parts.is_empty() && now.ms_since(upstream.progressed) >= STALL_MS
        }) && let Some(fill) = self.fill_of(id)
        {
            fill.upstream = None;
            self.next_parts(now, id, out);
        }
    }
}
