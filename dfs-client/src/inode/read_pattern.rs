//! Detects sequential reads on a handle, and sizes its read-ahead.

/// The initial read-ahead distance.
const FIRST: u64 = 1 << 20;
/// Read-ahead starts after a sequential run of this many bytes: two reads of the kernel's size.
const RUN_MIN: u64 = 192 << 10;
/// A run that begins with a seek is more often a sample than a stream, and the kernel's read-ahead already exceeds a sample by up to
/// 2 MiB. Such a run must also reach one of these limits, at which its round trips have cost more than a wasted window.
const SAMPLE_BYTES_MAX: u64 = 4 << 20;
const SAMPLE_READS_MAX: u32 = 64;
/// The tolerance for reordering. The kernel's own read-ahead sends a few requests that can overtake each other.
const SLACK: u64 = 512 << 10;

/// The access pattern of one handle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stream {
    /// The offset of the next sequential read.
    next: u64,
    /// The length of the current sequential run.
    run: u64,
    /// The reads of that run, if it began with a seek.
    reads_after_seek: Option<u32>,
    /// The number of writes to the file at the last read.
    writes: u64,
    /// The application reads nothing from here on.
    pub(crate) limit: Option<u64>,
}

/// The read-ahead that a read triggers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Plan {
    /// Prefetch up to this offset, if it is beyond the read's end.
    pub(crate) ahead_to: u64,
    /// The stream will not read before this offset again.
    pub(crate) behind: u64,
    /// The stream cannot have requested anything farther ahead than this distance.
    pub(crate) reach: u64,
    /// Nothing at or beyond this offset is prefetched.
    pub(crate) limit: u64,
}

impl Stream {
    /// Ends the run if the file was written since the last read, because each write drops all windows. A database that reads and
    /// updates its pages in order would otherwise fetch megabytes for each.
    pub(crate) fn note_writes(&mut self, writes: u64) {
        if std::mem::replace(&mut self.writes, writes) != writes && self.run > 0 {
            (self.run, self.reads_after_seek) = (0, Some(0));
        }
    }

    /// Records a read of a file of `size` bytes. Returns `None` if it is not sequential. The stream may be `farthest` bytes ahead.
    pub(crate) fn read(
        &mut self,
        (offset, len): (u64, u64),
        size: u64,
        [farthest, reach]: [u64; 2],
    ) -> Option<Plan> {
        let end = offset.saturating_add(len).min(size);
        let near = offset <= self.next.saturating_add(SLACK) && self.next <= offset.saturating_add(SLACK);
        if !near {
            *self = Stream { next: end, run: len, reads_after_seek: (offset > 0).then_some(1), ..*self };
            return None;
        }
        self.run = self.run.saturating_add(len);
        self.next = self.next.max(end);
        self.reads_after_seek = self.reads_after_seek.map(|reads| reads.saturating_add(1));
        let may_be_sample = self.limit.is_none()
            && self.run < SAMPLE_BYTES_MAX
            && self.reads_after_seek.is_some_and(|reads| reads < SAMPLE_READS_MAX);
        if may_be_sample || self.run < RUN_MIN && !(offset == 0 && size <= FIRST) {
            return None;
        }
        let is_stream = self.reads_after_seek.is_none() || self.limit.is_some();
        let step = if is_stream { self.run.saturating_mul(2) } else { self.run / 2 }.clamp(FIRST, farthest);
        let limit = self.limit.unwrap_or(u64::MAX);
        Some(Plan {
            limit,
            reach,
            ahead_to: self.next.saturating_add(step).min(size).min(limit),
            behind: self.next.saturating_sub(SLACK).min(offset),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FARTHEST: u64 = 8 << 20;

    #[test]
    fn run_after_a_seek_must_outgrow_a_sample() {
        let reads_before_prefetch = |len: u64, limit| {
            let mut stream = Stream { limit, ..Stream::default() };
            (0..)
                .position(|nth| stream.read(((500 << 20) + nth * len, len), 1 << 30, [FARTHEST; 2]).is_some())
        };
        assert_eq!(
            [1 << 20, 128 << 10, 8 << 10].map(|len| reads_before_prefetch(len, None)),
            [3, 31, 63].map(Some)
        );
        assert_eq!(
            reads_before_prefetch(128 << 10, Some(600 << 20)),
            Some(1),
            "the application has named its range"
        );
    }

    #[test]
    fn read_ahead_grows_when_sequential_and_resets_on_a_seek() {
        let mut stream = Stream::default();
        let size = 1 << 30;
        assert_eq!(stream.read((0, 128 << 10), size, [FARTHEST; 2]), None);
        let plan = stream.read((128 << 10, 128 << 10), size, [FARTHEST; 2]).unwrap();
        assert_eq!(plan.ahead_to, (256 << 10) + FIRST);
        let mut at = 256 << 10;
        let mut last = plan;
        while at < 20 << 20 {
            last = stream.read((at, 128 << 10), size, [FARTHEST; 2]).unwrap();
            at += 128 << 10;
        }
        assert_eq!(last.ahead_to, at + FARTHEST);
        assert_eq!(stream.read((500 << 20, 4096), size, [FARTHEST; 2]), None);
        assert_eq!(stream.read((100 << 20, 4096), size, [FARTHEST; 2]), None);
    }

    #[test]
    fn reads_between_writes_prefetch_nothing() {
        let mut stream = Stream::default();
        let mut read = |nth: u64, writes| {
            stream.note_writes(writes);
            stream.read((nth * 4096, 4096), 1 << 30, [FARTHEST; 2])
        };
        assert!((0..1000).all(|nth| read(nth, nth).is_none()));
        assert!((1000..1100).any(|nth| read(nth, 1000).is_some()));
    }

    #[test]
    fn long_read_keeps_the_window_in_which_it_starts() {
        let mut stream = Stream::default();
        stream.read((0, 768 << 10), 1 << 30, [FARTHEST; 2]);
        assert_eq!(stream.read((768 << 10, 1 << 20), 1 << 30, [FARTHEST; 2]).unwrap().behind, 768 << 10);
    }

    #[test]
    fn small_file_is_fetched_at_its_first_read() {
        let mut stream = Stream::default();
        assert_eq!(stream.read((0, 4096), 300_000, [FARTHEST; 2]).unwrap().ahead_to, 300_000);
    }
}
