//! Counts recent leader changes from samples of the core's counter.

use std::collections::VecDeque;

pub(super) const WINDOW_MINUTES: u64 = 30;
/// The count at which elections are reported as frequent. A rolling restart of five masters stays below it.
pub(super) const FREQUENT: usize = 8;
/// The most changes that are remembered.
const KEPT: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Elections {
    total: u64,
    /// When each change was noticed, oldest first.
    times_ms: VecDeque<u64>,
}

impl Elections {
    /// Records the counter's current value.
    pub(super) fn observe(&mut self, now_ms: u64, total: u64) {
        self.times_ms.extend((self.total..total).take(KEPT).map(|_| now_ms));
        self.total = total;
        let expired =
            self.times_ms.partition_point(|at| now_ms.saturating_sub(*at) >= WINDOW_MINUTES * 60_000);
        self.times_ms.drain(..expired.max(self.times_ms.len().saturating_sub(KEPT)));
    }

    /// Returns the number of leader changes within the window.
    pub(super) fn recent(&self) -> usize {
        self.times_ms.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_expire_with_the_window() {
        let window = WINDOW_MINUTES * 60_000;
        let mut elections = Elections::default();
        for (now_ms, total, recent) in [
            (0, 1, 1),
            (10, 4, 4),
            (window - 1, 4, 4),
            (window, 4, 3),
            (window + 10, 5, 1),
            (window + 20, 9_999, KEPT),
        ] {
            elections.observe(now_ms, total);
            assert_eq!(elections.recent(), recent, "at {now_ms}");
        }
    }
}
