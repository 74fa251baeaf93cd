//! Determines which log records are old enough for the data they removed to be deleted. A record's age is the time
//! since this process saw it applied. It uses the monotonic clock, because the wall clock can skip an hour or stall.

use std::collections::VecDeque;

use dfs_proto::ids::LogIndex;
use dfs_proto::units::Micros;

/// Samples per delay. An age is underestimated by at most this fraction of the delay.
const PARTS: u64 = 64;

/// The records that are older than one delay.
#[derive(Clone, Debug, Default)]
pub(super) struct Aged {
    /// Samples of the applied index, within the delay.
    marks: VecDeque<(Micros, LogIndex)>,
    upto: LogIndex,
}

impl Aged {
    /// Returns the last record that is at least `delay_ms` old. Call it often: a record starts to age at the next call.
    pub(super) fn advance(&mut self, now: Micros, applied: LogIndex, delay_ms: u64) -> LogIndex {
        if self.marks.back().is_none_or(|(at, _)| now.ms_since(*at) >= delay_ms / PARTS) {
            self.marks.push_back((now, applied));
        }
        while let Some((_, index)) = self.marks.pop_front_if(|(at, _)| now.ms_since(*at) >= delay_ms) {
            self.upto = index;
        }
        self.upto
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_ages_out_shortly_after_delay() {
        for delay_ms in [0, 1, 5_000, 60_000, 3_600_000] {
            let mut aged = Aged::default();
            // One record per second, applied just before the call.
            for s in 0..8_000 {
                let upto = aged.advance(Micros(s * 1_000_000), LogIndex(s), delay_ms);
                let oldest = (s * 1_000).checked_sub(delay_ms).map_or(0, |ms| ms / 1_000);
                let late = delay_ms / 1_000 / PARTS + 1;
                assert!(upto.0 <= oldest && upto.0 + late >= oldest, "{upto} at {s} s of {delay_ms} ms");
                assert!(aged.marks.len() <= 66);
            }
        }
    }
}
