//! Detects sequential reads on a handle, and sizes its read-ahead.

/// The initial read-ahead distance. It starts after a sequential run of `RUN_MIN` bytes: two reads of the kernel's
/// size.
const FIRST: u64 = 1 << 20;
const RUN_MIN: u64 = 192 << 10;
/// The maximum read-ahead: eight requests of the largest size, in flight across the replicas.
pub(crate) const FARTHEST: u64 = 8 << 20;
/// The tolerance for reordering. The kernel's own read-ahead sends a few requests that can overtake each other.
const SLACK: u64 = 512 << 10;

/// The access pattern of one handle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stream {
    /// The offset of the next sequential read.
    next: u64,
    /// The length of the current sequential run.
    run: u64,
    /// The application reads nothing from here on.
    limit: Option<u64>,
}

/// The read-ahead that a read triggers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Plan {
    /// Prefetch up to this offset, if it is beyond the read's end.
    pub(crate) ahead_to: u64,
    /// The stream will not read before this offset again.
    pub(crate) behind: u64,
    /// Nothing at or beyond this offset is prefetched.
    pub(crate) limit: u64,
}

impl Stream {
    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit
    }

    pub(crate) fn set_limit(&mut self, limit: Option<u64>) {
        self.limit = limit;
    }

    /// Records a read of a file of `size` bytes. Returns `None` if it is not sequential.
    pub(crate) fn read(&mut self, offset: u64, len: u64, size: u64) -> Option<Plan> {
        let end = offset.saturating_add(len).min(size);
        let near = offset <= self.next.saturating_add(SLACK) && self.next <= offset.saturating_add(SLACK);
        if !near {
            *self = Stream { next: end, run: len, ..*self };
            return None;
        }
        self.run = self.run.saturating_add(len);
        self.next = self.next.max(end);
        if self.run < RUN_MIN && !(offset == 0 && size <= FIRST) {
            return None;
        }
        let step = self.run.saturating_mul(2).clamp(FIRST, FARTHEST);
        let limit = self.limit.unwrap_or(u64::MAX);
        Some(Plan {
            limit,
            ahead_to: self.next.saturating_add(step).min(size).min(limit),
            behind: self.next.saturating_sub(SLACK).min(offset),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_grows_when_sequential_and_resets_on_a_seek() {
        let mut stream = Stream::default();
        let size = 1 << 30;
        assert_eq!(stream.read(0, 128 << 10, size), None);
        let plan = stream.read(128 << 10, 128 << 10, size).unwrap();
        assert_eq!(plan.ahead_to, (256 << 10) + FIRST);
        let mut at = 256 << 10;
        let mut last = plan;
        while at < 20 << 20 {
            last = stream.read(at, 128 << 10, size).unwrap();
            at += 128 << 10;
        }
        assert_eq!(last.ahead_to, at + FARTHEST);
        assert_eq!(stream.read(500 << 20, 4096, size), None);
        assert_eq!(stream.read(100 << 20, 4096, size), None);
    }

    #[test]
    fn long_read_keeps_the_window_in_which_it_starts() {
        let mut stream = Stream::default();
        stream.read(0, 768 << 10, 1 << 30);
        assert_eq!(stream.read(768 << 10, 1 << 20, 1 << 30).unwrap().behind, 768 << 10);
    }

    #[test]
    fn small_file_is_fetched_at_its_first_read() {
        let mut stream = Stream::default();
        assert_eq!(stream.read(0, 4096, 300_000).unwrap().ahead_to, 300_000);
    }
}
