//! The state of the file's prefetch from later chunks, which runs while many clients stream it. It serves one stream at a time.

use dfs_proto::control::HeatDetail;
use dfs_proto::ids::Handle;
use dfs_proto::units::Micros;

/// A reported crowd size is valid for this long.
const CROWD_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(crate) struct Crowd {
    readers: u16,
    reported: Micros,
    /// The stream's handle and file offset.
    stream: Option<(Handle, u64)>,
    /// A task is watching for the stream to become idle.
    is_watched: bool,
}

impl Crowd {
    /// Returns the current number of readers, or 0 if the last report has expired.
    pub(crate) fn readers(&self, now: Micros) -> usize {
        if now.ms_since(self.reported) < CROWD_MS { self.readers.into() } else { 0 }
    }

    /// Returns whether the last report had enough readers to delay replies by seconds.
    pub(crate) fn is_large(&self) -> bool {
        self.readers >= HeatDetail::CROWD_READERS_MIN
    }

    pub(crate) fn was_reported(&self) -> bool {
        self.readers > 0
    }

    /// Records the number of readers that a server reported, unless a current report is higher.
    pub(crate) fn note_readers(&mut self, readers: u16, now: Micros) {
        if usize::from(readers) >= self.readers(now) {
            (self.readers, self.reported) = (readers, now);
        }
    }

    /// Returns the handle and file offset of the stream that is served.
    pub(crate) fn stream(&self) -> Option<(Handle, u64)> {
        self.stream
    }

    pub(crate) fn follow(&mut self, handle: Handle, offset: u64) {
        self.stream = Some((handle, offset));
    }

    /// Returns whether the caller must start the task that watches for the stream to become idle.
    pub(crate) fn begin_watch(&mut self) -> bool {
        !std::mem::replace(&mut self.is_watched, true)
    }

    /// Stops the prefetch until the next sequential read.
    pub(super) fn stop(&mut self) {
        self.stream = None;
    }

    /// Forgets the stream and the report when the watching task ends.
    pub(crate) fn end_watch(&mut self) {
        *self = Crowd::default();
    }
}
