//! The progress of the file's writeback and flushes.
//!
//! Invariant: the number of flushed writes never exceeds the number of writes.

use dfs_proto::units::Micros;

use super::Pipeline;

/// Bytes that may be buffered behind a flush before writers wait for it.
const BEHIND_FLUSH_MAX: u64 = 32 << 20;

#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    pub(crate) pipeline: Pipeline,
    /// When the inode joined the dirty list, or its last background flush began.
    dirty_since: Option<Micros>,
    /// Flushes in progress. During one, all dirty data is sent at once.
    flushes: usize,
    /// None of them waits for data from this offset on.
    flush_end: u64,
    /// Bytes buffered since the first of them began.
    since_flush: u64,
    /// Bytes that the buffer held then, less the bytes completed since.
    flush_remaining: u64,
    /// Counts writes. Data or attributes that were requested before a write are stale.
    writes: u64,
    /// Writes up to this count are on the replicas and committed.
    flushed_writes: u64,
    /// The file was released without ever getting a name, so failed writes lose nothing.
    pub(crate) is_discarded: bool,
    /// The commits in the queue of a directory grant.
    queued: usize,
    /// A queued commit confirms a pending size. The file's chunk must not change until that commit is done.
    pub(super) is_held: bool,
}

impl WriteBack {
    /// Returns the number of writes so far.
    pub(crate) fn writes(&self) -> u64 {
        self.writes
    }

    /// Returns whether the first `writes` writes are on the replicas and committed.
    pub(super) fn has_flushed(&self, writes: u64) -> bool {
        writes <= self.flushed_writes
    }

    pub(crate) fn has_queued(&self) -> bool {
        self.queued > 0
    }

    pub(super) fn begin_queued(&mut self, holds: bool) {
        self.queued += 1;
        self.is_held |= holds;
    }

    pub(crate) fn end_queued(&mut self) {
        self.queued -= 1;
        self.is_held &= self.queued > 0;
    }

    pub(crate) fn is_flushing(&self) -> bool {
        self.flushes > 0
    }

    /// Returns whether a write at `offset` must wait for a flush. A flush ends when nothing is buffered in its range, which a
    /// steady writer there would prevent. Such a writer therefore waits once the flush has written as many bytes as it found.
    pub(crate) fn blocks_write_at(&self, offset: u64) -> bool {
        let is_overdue = self.flush_remaining == 0 || self.since_flush > BEHIND_FLUSH_MAX;
        self.is_flushing() && offset < self.flush_end && is_overdue
    }

    pub(crate) fn count_write(&mut self) {
        self.writes += 1;
    }

    pub(super) fn note_buffered(&mut self, bytes: u64) {
        self.since_flush += bytes;
    }

    pub(super) fn note_completed(&mut self, bytes: u64) {
        self.flush_remaining = self.flush_remaining.saturating_sub(bytes);
    }

    pub(super) fn begin_flush(&mut self, bytes_held: u64, end: u64) {
        if self.flushes == 0 {
            (self.since_flush, self.flush_remaining, self.flush_end) = (0, bytes_held, 0);
        }
        self.flush_end = self.flush_end.max(end);
        self.flushes += 1;
    }

    pub(crate) fn end_flush(&mut self) {
        assert!(self.flushes > 0, "a flush ended that had not begun");
        self.flushes -= 1;
    }

    /// Records that the first `writes` writes are on the replicas and committed.
    pub(crate) fn note_flushed(&mut self, writes: u64) {
        assert!(writes <= self.writes, "{writes} of {} writes were flushed", self.writes);
        self.flushed_writes = self.flushed_writes.max(writes);
    }

    pub(crate) fn note_all_flushed(&mut self) {
        self.flushed_writes = self.writes;
    }

    /// Starts the writeback timer. Returns true if it was not running, in which case the caller adds the inode to the dirty list.
    #[must_use]
    pub(crate) fn start_timer(&mut self, now: impl FnOnce() -> Micros) -> bool {
        let starts = self.dirty_since.is_none();
        self.dirty_since.get_or_insert_with(now);
        starts
    }

    /// Restarts the timer and returns true if it has run for `after_us` and no flush is in progress.
    pub(crate) fn take_due(&mut self, now: Micros, after_us: u64) -> bool {
        let since = *self.dirty_since.get_or_insert(now);
        let is_due = now.0.saturating_sub(since.0) >= after_us && !self.is_flushing();
        if is_due {
            self.dirty_since = Some(now);
        }
        is_due
    }

    /// Stops the timer because nothing is left to write or commit.
    pub(crate) fn mark_clean(&mut self) {
        self.note_all_flushed();
        self.dirty_since = None;
    }
}
