//! Sums the servers' per-chunk load reports once a second. A cluster of 200 servers reports 100,000 chunks, so a
//! heartbeat's report is only stored, without a lookup per chunk.

use std::collections::BTreeMap;

use dfs_proto::control::{ChunkHeat, HeatDetail};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use crate::core::policy::left_permille;

/// How long a report stays valid. This allows for one late heartbeat.
const REPORT_MS: u64 = 2_500;
/// The entries of all servers that are kept only for display. A policy step takes about a microsecond for each.
const ENTRIES_MAX: usize = 16_384;

/// One chunk's load, from one server or summed over all.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reported {
    pub(super) chunk: ChunkId,
    pub(super) read_milli: u64,
    pub(super) write_milli: u64,
    pub(super) detail: HeatDetail,
}

impl Reported {
    /// Advances the decayed rates to a time when `left_permille` of them is left, assuming that the recent rate continues.
    /// Heartbeats drift against the policy's clock, and a report that is seen twice would otherwise look like new reads.
    fn projected(mut self, left_permille: u64) -> Reported {
        let kept = self.read_milli.saturating_mul(left_permille);
        let read_milli =
            kept.saturating_add(self.detail.recent_milli.saturating_mul(1000 - left_permille)) / 1000;
        self.detail.requests_milli =
            self.detail.requests_milli.saturating_mul(read_milli) / self.read_milli.max(1);
        Reported { read_milli, ..self }
    }
}

/// The last report of each server.
#[derive(Debug, Default)]
pub(super) struct Heat {
    reports: BTreeMap<ServerNum, (Micros, Vec<Reported>)>,
}

impl Heat {
    /// Stores the server's share of [`ENTRIES_MAX`], which are its busiest chunks, and every other chunk that matters.
    pub(super) fn store_report(
        &mut self,
        server: ServerNum,
        (hot, details): (&[ChunkHeat], &[HeatDetail]),
        matters: impl Fn(&ChunkHeat) -> bool,
        now: Micros,
    ) {
        let report = |(&ChunkHeat { chunk, read_milli, write_milli }, &detail): (&ChunkHeat, &HeatDetail)| {
            Reported { chunk, read_milli, write_milli, detail }
        };
        let share = ENTRIES_MAX / self.reports.len().max(1);
        let kept = hot.iter().zip(details).enumerate().filter(|(at, (heat, _))| *at < share || matters(heat));
        self.reports.insert(server, (now, kept.map(|(_, entry)| report(entry)).collect()));
    }

    /// Returns whether the server's last report has readers of the chunk.
    pub(super) fn is_streamed_from(&self, server: ServerNum, chunk: ChunkId) -> bool {
        let Some((_, hot)) = self.reports.get(&server) else { return false };
        hot.iter().any(|it| it.chunk == chunk && it.detail.readers > 0)
    }

    /// Sums the servers' reports per chunk, ordered by chunk. Drops expired reports.
    pub(super) fn sums(&mut self, now: Micros) -> Vec<Reported> {
        self.reports.retain(|_, (at, _)| now.ms_since(*at) <= REPORT_MS);
        let mut all: Vec<Reported> = Vec::new();
        for (at, hot) in self.reports.values() {
            let left = left_permille(now.ms_since(*at));
            all.extend(hot.iter().map(|report| report.projected(left)));
        }
        all.sort_unstable_by_key(|heat| heat.chunk);
        all.dedup_by(|next, sum| {
            let same = next.chunk == sum.chunk;
            if same {
                sum.read_milli = sum.read_milli.saturating_add(next.read_milli);
                sum.write_milli = sum.write_milli.saturating_add(next.write_milli);
                sum.detail.requests_milli =
                    sum.detail.requests_milli.saturating_add(next.detail.requests_milli);
                sum.detail.written |= next.detail.written;
                sum.detail.readers = sum.detail.readers.max(next.detail.readers);
            }
            same
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heat(chunk: u64, read_milli: u64) -> ChunkHeat {
        ChunkHeat { chunk: ChunkId(chunk), read_milli, write_milli: 1 }
    }

    #[test]
    fn old_report_decays_only_if_reads_have_stopped() {
        for (recent_milli, expected) in [(0, 933), (1000, 1000)] {
            let mut load = Heat::default();
            load.store_report(
                ServerNum(1),
                (&[heat(7, 1000)], &[HeatDetail { recent_milli, ..HeatDetail::default() }]),
                |_| true,
                Micros(0),
            );
            assert_eq!(load.sums(Micros(1_000_000))[0].read_milli, expected);
        }
    }

    #[test]
    fn latest_report_per_server_counts_until_it_expires() {
        let mut load = Heat::default();
        let mut store = |server, hot: &[ChunkHeat], now| {
            let steady = |it: &ChunkHeat| HeatDetail { recent_milli: it.read_milli, ..HeatDetail::default() };
            load.store_report(
                ServerNum(server),
                (hot, &Vec::from_iter(hot.iter().map(steady))),
                |_| true,
                now,
            );
        };
        store(1, &[heat(7, 5), heat(3, 1)], Micros(0));
        store(2, &[heat(3, 90)], Micros(0));
        store(2, &[heat(3, 10)], Micros(1_000_000));
        let sums: Vec<_> =
            load.sums(Micros(1_000_000)).iter().map(|sum| (sum.chunk.0, sum.read_milli)).collect();
        assert_eq!(sums, [(3, 11), (7, 5)]);
        let sums: Vec<_> =
            load.sums(Micros(3_000_000)).iter().map(|sum| (sum.chunk.0, sum.write_milli)).collect();
        assert_eq!(sums, [(3, 1)]);
    }
}
