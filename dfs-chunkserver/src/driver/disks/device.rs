//! What the server learns about the device behind a disk: whether it rotates, how fast it responds, and which streams it serves.

use std::collections::VecDeque;
use std::path::Path;

use dfs_proto::chunk::{RUN_BYTES, Range};
use dfs_proto::control::usual_latency_us;
use dfs_proto::ids::ChunkId;

/// The latency is the median of this many periods between measurements, so one stall does not change it.
const PERIODS: usize = 5;
/// Most samples kept of one period.
const SAMPLES_MAX: usize = 64;
/// Most runs of streams that are remembered.
const RUNS_MAX: usize = 64;

/// Returns whether the kernel takes a device of the disk for a rotating one. A filesystem without a block device counts as flash.
pub(super) fn is_rotating(disk: &Path) -> bool {
    let mut flags =
        dfs_daemon::devices::of(disk).into_iter().flat_map(|dir| std::fs::read(dir.join("queue/rotational")));
    flags.any(|flag| flag.starts_with(b"1"))
}

/// The times of small reads. Each period has a probe's too, so a disk that clients avoid is still measured.
#[derive(Debug, Default)]
pub(super) struct Latency {
    samples: Vec<u64>,
    periods: VecDeque<u64>,
}

impl Latency {
    pub(super) fn record(&mut self, us: u64) {
        if self.samples.len() < SAMPLES_MAX {
            self.samples.push(us.max(1));
        }
    }

    pub(super) fn end_period(&mut self, probe_us: u64) {
        if self.periods.len() == PERIODS {
            self.periods.pop_front();
        }
        self.periods.push_back(usual_latency_us(self.samples.drain(..).chain([probe_us.max(1)])));
    }

    /// Returns 0 until there are enough periods.
    pub(super) fn median_us(&self) -> u64 {
        if self.periods.len() < PERIODS { 0 } else { usual_latency_us(self.periods.iter().copied()) }
    }
}

/// The aligned runs in which a rotating disk has served large reads, each with their number.
#[derive(Debug, Default)]
pub(super) struct Runs(VecDeque<((ChunkId, u32), u32)>);

impl Runs {
    /// Records a large read. Returns the rest of its run if it is the second there: a single one may be a random read.
    pub(super) fn record(&mut self, chunk: ChunkId, read: Range) -> Option<Range> {
        let run = (chunk, read.offset / RUN_BYTES);
        let Some((_, reads)) = self.0.iter_mut().find(|(known, _)| *known == run) else {
            self.0.truncate(RUNS_MAX - 1);
            self.0.push_front((run, 1));
            return None;
        };
        *reads = reads.saturating_add(1);
        let len = ((run.1 + 1) * RUN_BYTES).saturating_sub(read.end());
        (*reads == 2 && len > 0).then_some(Range { offset: read.end(), len })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_follows_a_lasting_change_and_ignores_a_stall() {
        let mut latency = Latency::default();
        let medians = [200, 200, 900_000, 200, 200, 300_000, 300_000, 200, 200, 200].map(|probe_us| {
            latency.end_period(probe_us);
            latency.median_us()
        });
        assert_eq!(medians, [0, 0, 0, 0, 200, 200, 300_000, 200, 200, 200]);
    }

    #[test]
    fn second_large_read_of_a_run_reads_its_rest_once() {
        let (mut runs, mib) = (Runs::default(), 1 << 20);
        let ahead =
            [8, 9, 10, 22, 23].map(|at| runs.record(ChunkId(1), Range { offset: at * mib, len: mib }));
        assert_eq!(ahead, [None, Some(Range { offset: 10 * mib, len: 6 * mib }), None, None, None]);
    }
}
