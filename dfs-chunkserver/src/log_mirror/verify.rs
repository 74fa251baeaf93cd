//! Verifies the mirror against the master's files, piece by piece, bypassing the page cache, while the disk is idle.
//!
//! On a mismatch, the mirror is set aside as damaged and a new one is started. Like any set-aside mirror, it stays
//! until the new one is up to date and has its own checkpoints. If the master's file was the corrupt one, the intact
//! copy therefore survives until the master has written two more checkpoints.
//!
//! The position is not persisted. A mirror is small compared with the chunks, so a pass takes at most a day.

use dfs_disk::Disk;
use dfs_proto::control::{LOG_READ_MAX, LogFile, LogListing, ReadLog};
use dfs_proto::units::Micros;

use super::mirror_set::{MirrorError, MirrorSet};
use super::plan::Contents;

/// The longest duration of a verification pass.
const DAY_MS: u64 = 24 * 3600 * 1000;
/// The fraction of the period over which a pass is spread, as in the chunk scrub. The rest allows for waiting until the
/// disk is idle.
const PERIOD_FRACTION: (u64, u64) = (9, 10);
/// The shortest pause between two pieces, because the master serves its log to all servers.
const PAUSE_MIN_MS: u64 = 100;

/// The position and schedule of the recurring verification pass.
#[derive(Debug)]
pub(super) struct Pass {
    period_ms: u64,
    /// The last verified piece.
    after: Option<(LogFile, u64)>,
    due: Micros,
}

impl Pass {
    pub(super) fn new(scrub_period_ms: u64, now: Micros) -> Pass {
        let mut pass = Pass { period_ms: scrub_period_ms.min(DAY_MS), after: None, due: now };
        pass.wait(now, 1);
        pass
    }

    pub(super) fn is_due(&self, now: Micros) -> bool {
        now >= self.due
    }

    /// Records that `piece`, one of `pieces` in total, was verified.
    pub(super) fn mark_verified(&mut self, piece: &ReadLog, pieces: u64, now: Micros) {
        self.after = Some((piece.file, piece.offset));
        self.wait(now, pieces);
    }

    /// Starts a new pass, after the previous one ended or the mirror was replaced.
    pub(super) fn restart(&mut self, now: Micros) {
        self.after = None;
        self.wait(now, 1);
    }

    fn wait(&mut self, now: Micros, pieces: u64) {
        let pause_ms = self.period_ms * PERIOD_FRACTION.0 / PERIOD_FRACTION.1 / pieces.max(1);
        self.due = now.plus_ms(pause_ms.max(PAUSE_MIN_MS));
    }

    /// Returns the next piece that both the mirror and the master have, and the number of such pieces.
    pub(super) fn next(&self, contents: &Contents, listing: &LogListing) -> (Option<ReadLog>, u64) {
        let checkpoints = contents.checkpoints.iter().map(|(index, len)| (LogFile::Snapshot(*index), *len));
        let segments = contents.segments.iter().map(|(first, len)| (LogFile::Segment(*first), *len));
        let listed = |file: &LogFile| match file {
            LogFile::Snapshot(index) => listing.snapshots.iter().any(|there| there.index == *index),
            LogFile::Segment(first) => listing.segments.iter().any(|there| there.first == *first),
        };
        let pieces = checkpoints.chain(segments).filter(|(file, _)| listed(file)).flat_map(|(file, len)| {
            let offsets = (0..len).step_by(LOG_READ_MAX as usize);
            offsets.map(move |offset| (file, offset, (len - offset).min(u64::from(LOG_READ_MAX))))
        });
        let (mut next, mut count) = (None, 0);
        for (file, offset, len) in pieces {
            count += 1;
            if next.is_none() && self.after.is_none_or(|after| (file, offset) > after) {
                let len = u32::try_from(len).unwrap_or(LOG_READ_MAX);
                next = Some(ReadLog { generation: listing.generation, file, offset, len, before: None });
            }
        }
        (next, count)
    }
}

impl<D: Disk> MirrorSet<D> {
    /// Returns the next piece of the current mirror to verify, and the number of pieces.
    pub(super) fn next_to_verify(&self, pass: &Pass, listing: &LogListing) -> (Option<ReadLog>, u64) {
        self.current_slot().map_or((None, 0), |slot| pass.next(slot.contents(), listing))
    }

    /// Compares a piece of the mirror with the master's. Returns true if the mirror had to be replaced.
    ///
    /// # Errors
    /// If the disk fails, or a new mirror cannot be started.
    pub(super) fn verify(
        &mut self,
        piece: &ReadLog,
        theirs: &[u8],
        listing: &LogListing,
    ) -> Result<bool, MirrorError> {
        let Some(slot) = self.current_slot() else { return Ok(false) };
        let why = match slot.read_past_cache(piece.file, piece.offset, piece.len.into()) {
            Ok(ours) if ours == theirs => return Ok(false),
            Ok(_) => {
                format!("{:?} is corrupt in the {} bytes at offset {}", piece.file, piece.len, piece.offset)
            }
            // Unreadable data counts as lost. If the whole disk is failing, the next write reports that.
            Err(error) => format!("{:?} at {}: {error}", piece.file, piece.offset),
        };
        self.replace_damaged(&why, listing)?;
        Ok(true)
    }
}
