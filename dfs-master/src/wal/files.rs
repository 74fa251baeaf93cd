//! Lists and reads log and checkpoint files for copying, and restores such a copy.
//!
//! On a running master, segments are read only as far as the writer reports them durable. A copy therefore never
//! contains a record that the master could still lose.

use std::io::{self, IoSlice};

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::{Crc, crc32c};
use dfs_proto::control::{LOG_FILES_MAX, LOG_READ_MAX, LOG_TAIL, ListedSegment, ListedSnapshot, LogFile};
use dfs_proto::ids::LogIndex;

use super::checkpoint::{CheckpointError, CheckpointStore, io_at};
use super::entry::RecordNum;
use super::identity::Identity;
use super::recover::{Damage, Options, RecoverError, Recovered, recover_as};
use super::sync::SegmentOffset;
use super::{DIR, checkpoint, numbered_files, segment};

/// The files that may be copied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    pub checkpoints: Vec<ListedSnapshot>,
    pub segments: Vec<ListedSegment>,
}

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("{0} does not exist")]
    Gone(String),
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The result of a read: the bytes, or the finding that the caller's copy does not match the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part {
    Bytes(Bytes),
    Differs,
}

/// Lists `segments`, whose durable part ends at `end`, and the checkpoints up to `verified`.
///
/// # Errors
/// `InvalidData` if there are more files than a listing can hold, `Interrupted` if all checkpoints up to `verified` have been
/// pruned meanwhile, or an I/O error.
pub fn list<D: Disk>(
    disk: &D,
    segments: &[RecordNum],
    end: SegmentOffset,
    verified: LogIndex,
) -> io::Result<Files> {
    let lens = numbered_files(disk, DIR, segment::SUFFIX)?;
    let listed = |first: &RecordNum| {
        let len = if *first == end.segment { end.end } else { *lens.get(&first.0)? };
        Some(ListedSegment { first: first.0, len })
    };
    // Skips segments that a concurrent prune has removed. Those are the oldest, so no gap results.
    let segments: Vec<ListedSegment> = segments.iter().filter_map(listed).collect();
    let listed = |(index, len): (&u64, &u64)| ListedSnapshot { index: LogIndex(*index), len: *len };
    let all = numbered_files(disk, checkpoint::DIR, checkpoint::SUFFIX)?;
    let checkpoints: Vec<ListedSnapshot> = all.range(..=verified.0).map(listed).collect();
    // A mirror would take an empty list for a log that was rolled back, and start again.
    if checkpoints.is_empty() && verified.0 > 0 {
        let why = "newer checkpoints have replaced the listed ones";
        return Err(io::Error::new(io::ErrorKind::Interrupted, why));
    }
    if segments.len().max(checkpoints.len()) > LOG_FILES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "too many files to list"));
    }
    Ok(Files { checkpoints, segments })
}

/// Reads up to `len` bytes at `offset`, provided that the preceding bytes (at most [`LOG_TAIL`]) have the checksum
/// `before`.
///
/// # Errors
/// See [`ReadError`].
pub fn read<D: Disk>(
    disk: &D,
    file: LogFile,
    end: SegmentOffset,
    (offset, len): (u64, u32),
    before: Option<Crc>,
) -> Result<Part, ReadError> {
    let path = match file {
        LogFile::Snapshot(index) => checkpoint::path(index),
        LogFile::Segment(first) => segment::path(RecordNum(first)),
    };
    // A segment is not exposed until its first records are durable.
    if matches!(file, LogFile::Segment(first) if first > end.segment.0) {
        return Err(ReadError::Gone(path));
    }
    let opened = match disk.open(&path, Open::Existing) {
        Ok(opened) => opened,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(ReadError::Gone(path)),
        Err(error) => return Err(error.into()),
    };
    let readable_len = if file == LogFile::Segment(end.segment.0) { end.end } else { opened.len()? };
    if offset > readable_len {
        return Ok(Part::Differs);
    }
    if let Some(before) = before {
        let tail = offset.min(LOG_TAIL);
        if crc32c(&bytes_at(&opened, offset - tail, tail)?) != before {
            return Ok(Part::Differs);
        }
    }
    Ok(Part::Bytes(bytes_at(&opened, offset, u64::from(len.min(LOG_READ_MAX)).min(readable_len - offset))?))
}

/// Copies the segments and the good checkpoints from `from` into a directory set up by [`super::prepare`].
///
/// # Errors
/// If a disk operation fails.
pub fn restore_files<F: Disk, T: Disk>(from: &F, to: &T, identity: &Identity) -> Result<(), CheckpointError> {
    for first in segment::list(from).map_err(io_at(DIR))? {
        let path = segment::path(first);
        copy_file(from, to, &path).map_err(io_at(&path))?;
    }
    let store = CheckpointStore::new(from.clone(), identity);
    for index in store.list().map_err(io_at(checkpoint::DIR))? {
        // Skip a corrupt checkpoint. Recovery uses the other one and the log after it.
        if store.verify(index).is_ok() {
            let path = checkpoint::path(index);
            copy_file(from, to, &path).map_err(io_at(&path))?;
        }
    }
    to.sync_dir(DIR).map_err(io_at(DIR))?;
    to.sync_dir(checkpoint::DIR).map_err(io_at(checkpoint::DIR))
}

/// Recovers the log in a mirror's files, and drops the piece that the mirror was writing when its disk stopped.
///
/// A piece has records that the master synced at different times. If a power cut loses one of its sectors, the later records prove
/// the lost ones durable, which [`recover_as`] takes for corruption.
///
/// # Errors
/// As [`recover_as`].
pub fn recover_mirror<D: Disk>(disk: &D, identity: Identity) -> Result<Recovered<D>, RecoverError> {
    match recover_as(disk, identity, Options::default()) {
        Err(RecoverError::Damage(damage)) if is_torn_piece(disk, &damage).unwrap_or(false) => {
            recover_as(disk, identity, Options { accept_loss: Some(damage.last) })
        }
        recovered => recovered,
    }
}

/// Returns whether the damage is near the end of the log, and a sector from there on was never written.
fn is_torn_piece<D: Disk>(disk: &D, damage: &Damage) -> io::Result<bool> {
    const SECTOR: u64 = 512;
    if segment::list(disk)?.last().is_none_or(|last| segment::path(*last) != damage.segment) {
        return Ok(false);
    }
    let file = disk.open(&damage.segment, Open::Existing)?;
    let len = file.len()?;
    // The damaged record may begin in the previous piece.
    if len.saturating_sub(damage.offset) > 2 * u64::from(LOG_READ_MAX) {
        return Ok(false);
    }
    let mut at = damage.offset;
    while at < len {
        let end = (at + 1).next_multiple_of(SECTOR);
        if end <= len && bytes_at(&file, at, end - at)?.iter().all(|byte| *byte == 0) {
            return Ok(true);
        }
        at = end;
    }
    Ok(false)
}

fn copy_file<F: Disk, T: Disk>(from: &F, to: &T, path: &str) -> io::Result<()> {
    let from = from.open(path, Open::Existing)?;
    let to = to.open(path, Open::New)?;
    let (mut at, len) = (0, from.len()?);
    while at < len {
        let bytes = bytes_at(&from, at, (len - at).min(u64::from(LOG_READ_MAX)))?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        to.write_at(&[IoSlice::new(&bytes)], at)?;
        at += bytes.len() as u64;
    }
    to.sync_data()
}

fn bytes_at<F: DiskFile>(file: &F, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    let n = file.read_at(&mut bytes, offset)?;
    bytes.truncate(n);
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use dfs_disk::Open;
    use dfs_sim_disk::SimDisk;

    use super::*;

    #[test]
    fn listing_fails_if_newer_checkpoints_have_replaced_the_verified_one() {
        let disk = SimDisk::new(0, 1 << 20);
        crate::wal::prepare(&disk).unwrap();
        disk.open(&checkpoint::path(LogIndex(7)), Open::New).unwrap();
        let end = SegmentOffset { segment: RecordNum(1), end: 0 };
        let count = |verified| list(&disk, &[], end, LogIndex(verified)).map(|files| files.checkpoints.len());
        assert_eq!(count(0).unwrap(), 0);
        assert_eq!(count(6).unwrap_err().kind(), io::ErrorKind::Interrupted);
        assert_eq!(count(7).unwrap(), 1);
    }
}
