//! Decides whether a handle is a [follower](dfs_proto::meta::Follow), beside which another client may buffer writes.
//!
//! A kernel ends sendfile, splice and asynchronous reads at its cached size without a request, and that size lags behind a buffering
//! writer. A handle therefore follows only after it has been read like `tail -f` reads, and never after any other kind of read.

/// The reads in a row, each starting where the last one ended, that make a follower. A read that reaches the end of the file counts twice,
/// so that a reader that polls once a second qualifies at its first poll.
const READS_MIN: u32 = 8;

#[derive(Debug, Default)]
pub(crate) struct Follower {
    /// Where the last read ended.
    end: u64,
    reads: u32,
    is_excluded: bool,
}

impl Follower {
    pub(crate) fn exclude(&mut self) {
        self.is_excluded = true;
    }

    pub(crate) fn note_read(&mut self, offset: u64, len: u64, is_at_end: bool) {
        // A follower may seek, as after a truncation.
        let continues = offset == self.end || self.is_following();
        self.reads = if continues { self.reads } else { 0 }.saturating_add(1 + u32::from(is_at_end));
        self.end = offset.saturating_add(len);
    }

    /// Records that a plain read has filled a kernel's pages. It fills some again after each write, so only new data counts.
    pub(crate) fn note_fill(&mut self, offset: u64, len: u64, is_at_end: bool) {
        let end = offset.saturating_add(len);
        if offset == 0 || offset > self.end {
            self.note_read(offset, len, is_at_end);
        } else if end > self.end {
            self.note_read(self.end, end - self.end, is_at_end);
        }
    }

    pub(crate) fn is_excluded(&self) -> bool {
        self.is_excluded
    }

    pub(crate) fn is_following(&self) -> bool {
        self.reads >= READS_MIN && !self.is_excluded
    }
}
