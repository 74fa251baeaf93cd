//! Log segments: the header, the file name and the preallocated, zero-filled file. It does not interpret records.
//!
//! Invariant: a segment file is zero-filled to its full length and synced before it gets its name. An `fdatasync` of
//! the log therefore writes no metadata, and unwritten ranges read as zeros.

use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile};
use dfs_proto::checksum::{crc32c, crc32c_of_two};
use dfs_proto::ids::{ClusterId, LogIndex, Term};

use super::entry::{EntryId, RecordNum};
use super::record::{array_at, u32_at, u64_at};
use super::{DIR, create_file, numbered_files};

/// The length of the header. The first record follows it.
pub const HEADER_LEN: usize = 64;

const MAGIC: &[u8; 8] = b"dfs-log\n";
const FORMAT: u32 = 1;
pub(super) const SUFFIX: &str = ".seg";
/// The suffix of a spare segment file. Recovery removes such files.
pub(super) const TEMP: &str = ".tmp";
/// The size of each write of zeros. A write creates page cache folios of its own size, and the cost of appending a
/// record grows with the folio size. With 1 MiB, appends cost twice as much.
const ZERO_WRITE_BYTES: usize = 64 << 10;
/// Writeback starts each time this many zeros have been written, so a commit's fdatasync never waits behind 64 MiB of
/// them.
const WRITEBACK_STEP: u64 = 1 << 20;

/// A segment's header.
///
/// | bytes | field |
/// |---|---|
/// | 0..8 | `dfs-log\n` |
/// | 8..12 | format, 1 |
/// | 12..16 | CRC32C of the other 60 bytes |
/// | 16..32 | cluster id |
/// | 32..40 | number of the first record |
/// | 40..48, 48..56 | index and term of the last entry before the segment |
/// | 56..64 | the last record number known durable when the segment was started |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    pub cluster: ClusterId,
    pub first: RecordNum,
    pub before: EntryId,
    pub durable: RecordNum,
}

/// Why a segment header is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BadHeader {
    Damaged,
    Foreign(ClusterId),
    Newer(u32),
    /// The header is intact and from this cluster, but belongs to the segment that starts with this record.
    Misnamed(RecordNum),
}

impl Header {
    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        let words = [self.first.0, self.before.index.0, self.before.term.0, self.durable.0];
        for (slot, word) in out[32..].as_chunks_mut::<8>().0.iter_mut().zip(words) {
            slot.copy_from_slice(&word.to_le_bytes());
        }
        let crc = crc32c_of_two(&out[..12], &out[16..]).0;
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header and checks it against `cluster` and against `first`, which comes from the file name.
    pub(super) fn decode(bytes: &[u8], cluster: ClusterId, first: RecordNum) -> Result<Header, BadHeader> {
        if bytes.len() < HEADER_LEN
            || &bytes[..8] != MAGIC
            || crc32c_of_two(&bytes[..12], &bytes[16..HEADER_LEN]).0 != u32_at(bytes, 12)
        {
            return Err(BadHeader::Damaged);
        }
        let format = u32_at(bytes, 8);
        if format != FORMAT {
            return Err(BadHeader::Newer(format));
        }
        let found = ClusterId(u128::from_le_bytes(array_at(bytes, 16)));
        if found != cluster {
            return Err(BadHeader::Foreign(found));
        }
        let header = Header {
            cluster,
            first: RecordNum(u64_at(bytes, 32)),
            before: EntryId { index: LogIndex(u64_at(bytes, 40)), term: Term(u64_at(bytes, 48)) },
            durable: RecordNum(u64_at(bytes, 56)),
        };
        match header {
            Header { first: found, .. } if found != first => Err(BadHeader::Misnamed(found)),
            Header { durable, before, .. } if durable >= first || !before.is_plausible() => {
                Err(BadHeader::Damaged)
            }
            header => Ok(header),
        }
    }
}

/// Returns the seed of all record checksums in a segment. The seed invalidates a record that was copied from another
/// segment or cluster, or that a user crafted inside a payload.
#[must_use]
pub fn seed(cluster: ClusterId, first: RecordNum) -> u32 {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&cluster.0.to_le_bytes());
    bytes[16..].copy_from_slice(&first.0.to_le_bytes());
    crc32c(&bytes).0
}

/// Returns the path of the segment whose first record is `first`.
#[must_use]
pub fn path(first: RecordNum) -> String {
    format!("{DIR}/{:016x}{SUFFIX}", first.0)
}

/// Lists the segments, oldest first.
pub(super) fn list<D: Disk>(disk: &D) -> io::Result<Vec<RecordNum>> {
    Ok(numbered_files(disk, DIR, SUFFIX)?.into_keys().map(RecordNum).collect())
}

/// A zero-filled, synced file that becomes a segment by being renamed.
#[derive(Debug)]
pub struct Spare<F> {
    pub(super) file: F,
    pub(super) path: String,
    pub(super) len: u64,
}

/// A job that creates a [`Spare`]. It can take seconds of disk time, so it runs on its own thread.
#[derive(Debug)]
pub struct SparePlan<D> {
    disk: D,
    path: String,
    len: u64,
}

impl<D: Disk> SparePlan<D> {
    /// Plans the `number`th spare since the log was opened. The number makes the file name unique.
    pub(super) fn new(disk: D, number: u64, len: u64) -> SparePlan<D> {
        SparePlan { disk, path: format!("{DIR}/spare-{number}{TEMP}"), len }
    }

    /// Creates the spare in advance, but only if the disk has space for it. A failing attempt would briefly fill the
    /// disk and make other writes fail.
    ///
    /// # Errors
    /// As [`SparePlan::run`].
    pub fn run_ahead(self) -> io::Result<Spare<D::File>> {
        if self.disk.space()?.free < self.len {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.run()
    }

    /// Writes the zeros and syncs them.
    ///
    /// # Errors
    /// If a disk operation fails, often because the disk is full. The log is unaffected, so retry later.
    pub fn run(self) -> io::Result<Spare<D::File>> {
        let SparePlan { disk, path, len } = self;
        let file = create_file(&disk, &path)?;
        // Free the space after a failure. If that fails too, the next restart removes the file.
        fill(&file, len).inspect_err(|_| disk.remove(&path).unwrap_or_default())?;
        Ok(Spare { file, path, len })
    }
}

fn fill<F: DiskFile>(file: &F, len: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_WRITE_BYTES];
    let (mut at, mut written_back) = (0, 0);
    while at < len {
        let n = usize::try_from(len - at).map_or(zeros.len(), |left| left.min(zeros.len()));
        file.write_at(&[IoSlice::new(&zeros[..n])], at)?;
        at += n as u64;
        if at - written_back >= WRITEBACK_STEP || at == len {
            file.start_writeback(written_back, at - written_back)?;
            written_back = at;
        }
    }
    file.sync_data()
}
