//! Tracks how many clients stream a file at once (a *crowd*), and the one local stream for which later chunks are then prefetched.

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
    pub(super) stream: Option<(Handle, u64)>,
    /// When the stream last read.
    followed: Micros,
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

    pub(crate) fn follow(&mut self, handle: Handle, offset: u64, now: Micros) {
        (self.stream, self.followed) = (Some((handle, offset)), now);
    }

    /// Returns the offset of the stream, if it has read lately.
    pub(crate) fn active_offset(&self, now: Micros) -> Option<u64> {
        self.stream.filter(|_| now.ms_since(self.followed) < CROWD_MS).map(|(_, offset)| offset)
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Returns whether the caller must start the task that watches for the stream to become idle.
    pub(crate) fn begin_watch(&mut self) -> bool {
        !std::mem::replace(&mut self.is_watched, true)
    }

    /// Clears the stream and the reported number of readers, when the task that watches the stream ends.
    pub(crate) fn end_watch(&mut self) {
        *self = Crowd::default();
    }
}
