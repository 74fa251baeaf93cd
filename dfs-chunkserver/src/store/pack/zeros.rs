//! Writes zeros ahead of a pack's records while it is synced in small steps.
//!
//! A sync of a file that has grown also writes the filesystem's metadata, which doubles its time. Records that overwrite zeros
//! need none of that. A scan skips the zeros, and sealing removes those that are left.

use std::io::IoSlice;

use dfs_disk::DiskFile;

use crate::store::layout::index;

/// The zeros reach this fraction of a pack's size ahead.
const PACK_PARTS: u32 = 32;
/// A step is small if the zeros last for this many. Larger steps would gain less than it costs to write their bytes twice.
const STEPS_AHEAD_MIN: u32 = 8;
/// The consecutive small steps after which zeros are written.
const STREAK_MIN: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct ZerosAhead {
    /// The pack's length at its last sync.
    synced_len: u32,
    streak: u32,
    /// Where the zeros end.
    end: u32,
}

impl ZerosAhead {
    /// Records a sync of `len` bytes of a pack that is full at `size`. Returns whether another such step needs more zeros.
    pub(super) fn are_due(&mut self, len: u32, size: u32) -> bool {
        let step = len.saturating_sub(std::mem::replace(&mut self.synced_len, len));
        let is_small = step <= size / PACK_PARTS / STEPS_AHEAD_MIN;
        self.streak = if is_small { self.streak.saturating_add(1) } else { 0 };
        self.streak >= STREAK_MIN && len + step > self.end && len.max(self.end) < size
    }

    /// Writes zeros behind the pack's `len` bytes. A failure harms no record, and only ends the streak.
    pub(super) fn write(&mut self, file: &impl DiskFile, len: u32, size: u32) {
        let (start, end) = (len.max(self.end), size.min(len + size / PACK_PARTS));
        let zeros = vec![0; index(end.saturating_sub(start))];
        match file.write_at(&[IoSlice::new(&zeros)], start.into()) {
            Ok(()) => self.end = end,
            Err(error) => {
                log::debug!("cannot write zeros ahead in a pack: {error}");
                self.streak = 0;
            }
        }
    }
}
