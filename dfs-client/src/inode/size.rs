//! The file's size as the replicas have acknowledged it, and as the master has committed it.
//!
//! The master raises the size epoch with each truncation. Invariant: an acknowledged end counts only in the epoch in which it
//! was written. Sizes and epochs come from the network, so no relation between them is asserted.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use dfs_proto::ids::SizeEpoch;
use dfs_proto::meta::{Attr, ReadMap};
use dfs_proto::units::{ChunkIndex, ChunkSize};

use crate::handover::SavedSize;

#[derive(Debug, Default)]
pub(crate) struct SizeState {
    epoch: SizeEpoch,
    /// The end of the acknowledged writes.
    acked_end: u64,
    /// The acknowledged size when the write buffer was last clean. A close or fsync may have confirmed it.
    drained: u64,
    /// The chunks in which acknowledged writes have extended the file since.
    pub(super) grown: BTreeSet<ChunkIndex>,
    /// A write has failed here. The file ends at this offset, and later writes do not count until those in flight have ended.
    pub(super) failed_at: Option<u64>,
    /// The size that the master knows.
    committed: u64,
    /// The master lost its log tail, so its next size epoch may be lower.
    rewound: bool,
    /// Counts lost log tails. Each invalidates all earlier chunk locations.
    tails_lost: u64,
    /// Counts truncations by this client.
    pub(super) truncations: u64,
}

impl SizeState {
    pub(crate) fn epoch(&self) -> SizeEpoch {
        self.epoch
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    pub(crate) fn is_rewound(&self) -> bool {
        self.rewound
    }

    pub(crate) fn tails_lost(&self) -> u64 {
        self.tails_lost
    }

    /// Returns the number of truncations by this client.
    pub(crate) fn truncations(&self) -> u64 {
        self.truncations
    }

    /// Returns the end of the acknowledged writes if it is beyond the committed size.
    pub(crate) fn uncommitted_end(&self) -> Option<u64> {
        (self.acked_end > self.committed).then_some(self.acked_end)
    }

    /// Works like [`SizeState::uncommitted_end`], but leaves out the growth behind the first byte that is still buffered. If that byte
    /// is lost, the file must not have zeros in its place.
    pub(super) fn uncommitted_prefix(&self, first_buffered: Option<u64>) -> Option<u64> {
        let end = first_buffered.map_or(self.acked_end, |first| self.acked_end.min(first.max(self.drained)));
        (end > self.committed).then_some(end)
    }

    /// Records that no write is buffered or in flight.
    pub(super) fn note_drained(&mut self) {
        self.drained = self.acknowledged();
        self.grown.clear();
    }

    /// Lets commits include the acknowledged writes up to `end`, whatever is buffered before them.
    pub(crate) fn confirm_up_to(&mut self, end: u64) {
        self.drained = self.drained.max(end.min(self.acked_end));
    }

    /// Records the failure of a write to `start..end`. If the file has grown by it, the file ends before it.
    pub(super) fn note_failed(&mut self, start: u64, end: u64) {
        let confirmed = self.committed.max(self.drained);
        if end > confirmed {
            self.failed_at = Some(start.max(confirmed).min(self.failed_at.unwrap_or(u64::MAX)));
        }
    }

    pub(crate) fn failed_at(&self) -> Option<u64> {
        self.failed_at
    }

    /// Returns the size without the writes that no server has acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acked_end.max(self.committed)
    }

    /// Returns whether the next commit extends the file.
    pub(crate) fn needs_commit(&self) -> bool {
        self.uncommitted_end().is_some()
    }

    /// Saves the sizes of a flushed file.
    pub(super) fn save(&self, visible: u64) -> SavedSize {
        SavedSize(visible, self.committed, self.epoch, self.rewound)
    }

    /// Returns the size that was visible.
    pub(super) fn restore(&mut self, SavedSize(visible, committed, epoch, rewound): SavedSize) -> u64 {
        (self.committed, self.epoch, self.rewound) = (committed, epoch, rewound);
        visible.max(committed)
    }

    /// Records that the replicas have acknowledged a write up to `end` in `epoch`.
    pub(super) fn note_acked(&mut self, epoch: SizeEpoch, end: u64) {
        match epoch.cmp(&self.epoch) {
            // A truncation has removed it since.
            Ordering::Less => {}
            Ordering::Equal => self.acked_end = self.acked_end.max(end),
            // The committed size predates a truncation.
            Ordering::Greater => (self.epoch, self.acked_end, self.committed) = (epoch, end, 0),
        }
    }

    /// Records a commit whose reply had no attributes.
    pub(super) fn note_committed(&mut self, size: u64) {
        self.committed = self.committed.max(size);
    }

    pub(super) fn clear_acked(&mut self) {
        self.acked_end = 0;
    }

    /// Forgets the acknowledged writes beyond `size`. The file must not end in an unwritten chunk: the master would take that for
    /// written, and could report it as lost.
    pub(super) fn drop_acked(&mut self, size: u64, chunk: ChunkSize) {
        let last = self.grown.range(..ChunkIndex(chunk.chunks_for(size))).next_back();
        let end = last.map_or(0, |index| chunk.start_of(ChunkIndex(index.0 + 1)));
        self.acked_end = self.acked_end.min(size.min(end).max(self.drained));
    }

    pub(super) fn take_attr(&mut self, attr: &Attr) {
        if attr.size_epoch > self.epoch {
            // An end from before the truncation would extend the file again, without data.
            self.acked_end = 0;
        }
        (self.epoch, self.committed, self.rewound) = (attr.size_epoch, attr.size, false);
    }

    /// Adopts the epoch and committed size of a chunk map that shows another client's truncation.
    pub(super) fn take_map(&mut self, map: &ReadMap) {
        (self.epoch, self.acked_end, self.committed) = (map.size_epoch, 0, map.size);
    }

    /// Lowers the recorded ends of the writes to `size`, after a truncation.
    pub(super) fn truncate_to(&mut self, size: u64) {
        self.drained = self.drained.min(size);
        self.acked_end = self.acked_end.min(size);
    }

    /// Accepts a lower epoch in the next attributes.
    pub(super) fn rewind(&mut self) {
        self.rewound = true;
    }

    pub(super) fn lose_tail(&mut self) {
        self.rewind();
        self.tails_lost += 1;
    }
}
