//! Decides when the read of a fragment is hedged by a reconstruction, and remembers the fragments that lost such a race.
//!
//! A client cannot tell a server's disks apart, so it tracks fragments. A lagging one is left alone for a time that doubles
//! with each loss. Its next read then races a reconstruction from the start, and one win clears it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::coding::FragmentPlace;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::Micros;

use super::OVERDUE_MIN;
use crate::net::Net;
use crate::rpc::Rpc;

/// The first and the longest time for which a lagging fragment is not read.
const SKIP_MIN_MS: u64 = 10;
const SKIP_MAX_MS: u64 = 2_000;
/// Most lagging fragments that are remembered.
const LAGGING_MAX: usize = 4096;

/// For each lagging fragment, the length and the end of the time for which it is not read.
#[derive(Debug, Default)]
pub(in crate::rpc) struct Lagging(BTreeMap<ChunkId, (u64, Micros)>);

impl Lagging {
    fn lost(&mut self, fragment: ChunkId, now: Micros) {
        if self.0.len() >= LAGGING_MAX && !self.0.contains_key(&fragment) {
            self.0.pop_first();
        }
        let (skip_ms, until) = self.0.entry(fragment).or_default();
        // Reads that were in flight together count once.
        if now >= *until {
            *skip_ms = (*skip_ms * 2).clamp(SKIP_MIN_MS, SKIP_MAX_MS);
            *until = now.plus_ms(*skip_ms);
        }
    }
}

impl<N: Net> Rpc<N> {
    /// Returns whether the fragment should be reconstructed instead of read.
    pub(crate) fn skips(&self, fragment: FragmentPlace) -> bool {
        let lagging = self.servers.lock().lagging.0.get(&fragment.capability.chunk).copied();
        lagging.is_some_and(|(_, until)| self.env.now() < until)
    }

    pub(crate) fn is_lagging(&self, fragment: FragmentPlace) -> bool {
        self.servers.lock().lagging.0.contains_key(&fragment.capability.chunk)
    }

    /// Returns once a read of `bytes` that was just sent should be hedged by reads of `others` fragments. The result says
    /// whether the budget has paid for that.
    pub(crate) async fn lags(
        self: &Arc<Self>,
        fragment: FragmentPlace,
        (bytes, others): (u32, u8),
        deadline: Duration,
    ) -> bool {
        let after = self.servers.lock().hedges.begin_coded_read(bytes);
        let hedge = async {
            if self.env.reads_in_bulk() || after >= OVERDUE_MIN {
                return std::future::pending().await;
            }
            if !self.is_lagging(fragment) {
                self.becomes_slow(after).await;
            }
            if !self.servers.lock().hedges.take_coded(others) {
                return std::future::pending().await;
            }
            self.env.counts.hedged.one_more();
        };
        tokio::select! {
            biased;
            () = hedge => true,
            () = self.becomes_overdue(fragment.member.server, deadline) => false,
        }
    }

    /// Records that a reconstruction from `others` fragments, for which the budget has paid, beat the fragment's read.
    pub(crate) fn note_outrun(&self, fragment: FragmentPlace, others: u8) {
        self.env.counts.hedges_won.one_more();
        let mut servers = self.servers.lock();
        servers.hedges.refund_coded(others);
        servers.lagging.lost(fragment.capability.chunk, self.env.now());
    }

    /// Records that the fragment's read was not beaten.
    pub(crate) fn note_in_time(&self, fragment: FragmentPlace) {
        self.servers.lock().lagging.0.remove(&fragment.capability.chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_drops_a_fragment_only_for_a_new_one() {
        let (mut lagging, most) = (Lagging::default(), LAGGING_MAX as u64);
        (1..=most).for_each(|id| lagging.lost(ChunkId(id), Micros(0)));
        lagging.lost(ChunkId(1), Micros(0).plus_ms(SKIP_MIN_MS));
        assert_eq!((lagging.0.len(), lagging.0[&ChunkId(1)].0), (LAGGING_MAX, 2 * SKIP_MIN_MS));
        lagging.lost(ChunkId(most + 1), Micros(0));
        assert_eq!(lagging.0.len(), LAGGING_MAX);
        assert!(lagging.0.contains_key(&ChunkId(most + 1)));
    }
}
