//! Reads segments record by record, searches for records beyond corruption, and replays the log at startup. It is
//! read-only; [`mod@super::recover`] makes the decisions and repairs.
//!
//! Memory use is one read of 1 MiB (or one record, if larger), regardless of the log's length. Replayed entries share
//! that buffer, so copy any that are kept for long.

use std::io;

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::{ClusterId, LogIndex};

use super::entry::{LogEntry, RecordNum};
use super::record::{self, Decoded, Fault, Record, Stored};
use super::segment::{self, BadHeader, Header};

/// The size of one read, large enough to make the system call overhead negligible.
const READ_BYTES: usize = 1 << 20;

/// A read position in one segment.
#[derive(Debug)]
pub(super) struct Cursor<F> {
    file: F,
    seed: u32,
    len: u64,
    pub(super) at: u64,
    buf: Bytes,
    buf_at: u64,
}

impl<F: DiskFile> Cursor<F> {
    /// Opens the segment that starts with record `first`, positioned at that record.
    pub(super) fn open<D: Disk<File = F>>(
        disk: &D,
        cluster: ClusterId,
        first: RecordNum,
    ) -> io::Result<Cursor<F>> {
        let file = disk.open(&segment::path(first), Open::Existing)?;
        let len = file.len()?;
        let seed = segment::seed(cluster, first);
        Ok(Cursor { file, seed, len, at: segment::HEADER_LEN as u64, buf: Bytes::new(), buf_at: 0 })
    }

    /// Reads the segment's header without moving the cursor.
    pub(super) fn header(
        &self,
        cluster: ClusterId,
        first: RecordNum,
    ) -> io::Result<Result<Header, BadHeader>> {
        let mut bytes = [0; segment::HEADER_LEN];
        let n = self.file.read_at(&mut bytes, 0)?;
        Ok(Header::decode(&bytes[..n], cluster, first))
    }

    /// Returns at least `n` bytes from the current position, or fewer at the segment's end.
    fn window(&mut self, n: usize) -> io::Result<Bytes> {
        let left = usize::try_from(self.len.saturating_sub(self.at)).unwrap_or(usize::MAX);
        let n = n.min(left);
        if let Some(from) = self.at.checked_sub(self.buf_at).and_then(|from| usize::try_from(from).ok())
            && from.checked_add(n).is_some_and(|end| end <= self.buf.len())
        {
            return Ok(self.buf.slice(from..));
        }
        let mut bytes = vec![0; n.max(READ_BYTES).min(left)];
        let got = self.file.read_at(&mut bytes, self.at)?;
        bytes.truncate(got);
        self.buf = Bytes::from(bytes);
        self.buf_at = self.at;
        Ok(self.buf.clone())
    }

    /// Decodes the bytes at the current position, and advances if they are a record.
    pub(super) fn step(&mut self) -> io::Result<Decoded> {
        let mut bytes = self.window(record::HEADER_LEN)?;
        if let Some(claimed_len) = record::claimed_len(&bytes)
            && claimed_len > bytes.len()
        {
            bytes = self.window(claimed_len)?;
        }
        let decoded = record::decode(self.seed, &bytes);
        if let Decoded::Record(_, size) = &decoded {
            self.at += *size as u64;
        }
        Ok(decoded)
    }

    /// Scans the rest of the segment for non-zero bytes and for intact records numbered `from` or higher.
    pub(super) fn sweep(&mut self, from: RecordNum) -> io::Result<Sweep> {
        let mut sweep = Sweep::default();
        while self.at < self.len {
            let bytes = self.window(record::HEADER_LEN)?;
            if bytes.is_empty() {
                break;
            }
            let zeros = leading_zeros(&bytes);
            if zeros > 0 {
                self.at += zeros as u64;
                continue;
            }
            let here = self.at;
            if record::plausible(&bytes, from)
                && let Decoded::Record(stored, _) = self.step()?
            {
                sweep.records += 1;
                if sweep.claim.is_none_or(|(_, best)| stored.durable > best) {
                    sweep.claim = Some((here, stored.durable));
                }
            } else {
                self.at = here + record::ALIGN as u64;
            }
            sweep.used_to = Some(self.at.min(self.len));
        }
        Ok(sweep)
    }
}

/// Returns the length of the leading zeros in whole words. A partial word at the end of `bytes` counts too.
fn leading_zeros(bytes: &[u8]) -> usize {
    const WIDE: usize = 512;
    let wide = bytes.as_chunks::<WIDE>().0.iter().take_while(|part| **part == [0; WIDE]).count() * WIDE;
    let words = bytes[wide..].chunks(record::ALIGN).take_while(|word| word.iter().all(|b| *b == 0)).count();
    (wide + words * record::ALIGN).min(bytes.len())
}

/// The result of [`Cursor::sweep`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sweep {
    /// The end of the last non-zero byte, rounded up to a word.
    pub(super) used_to: Option<u64>,
    /// The offset and the `durable` field of the record that proves the most records durable.
    pub(super) claim: Option<(u64, RecordNum)>,
    pub(super) records: u64,
}

/// A truncation of the log: entries from index `from` on are invalid if they were written before record `by`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Truncation {
    pub(super) by: RecordNum,
    pub(super) from: LogIndex,
}

/// A record that recovery has verified cannot be read again.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("log/{:016x}.seg at {offset}: {source}", segment.0)]
    Io { segment: RecordNum, offset: u64, source: io::Error },
    #[error("log/{:016x}.seg at {offset}: record {} is corrupt on re-read: {fault}", segment.0, record.0)]
    Changed { segment: RecordNum, offset: u64, record: RecordNum, fault: Fault },
}

/// Iterates over the live entries after an index, in order. Each is verified again as it is read.
#[derive(Debug)]
pub struct Replay<'a, D: Disk> {
    pub(super) disk: &'a D,
    pub(super) cluster: ClusterId,
    /// Segments still to be read, the current one first.
    pub(super) segments: &'a [RecordNum],
    pub(super) truncations: &'a [Truncation],
    pub(super) after: LogIndex,
    /// The next record to read, and the last.
    pub(super) expected: RecordNum,
    pub(super) end: RecordNum,
    pub(super) cursor: Option<Cursor<D::File>>,
}

impl<D: Disk> Replay<'_, D> {
    fn advance(&mut self) -> Result<Option<LogEntry>, ReplayError> {
        while self.expected <= self.end {
            let Some(segment) = self.segments.first().copied() else { return Ok(None) };
            let io = |offset| move |source| ReplayError::Io { segment, offset, source };
            let cursor = match &mut self.cursor {
                Some(cursor) => cursor,
                None => self.cursor.insert(Cursor::open(self.disk, self.cluster, segment).map_err(io(0))?),
            };
            let offset = cursor.at;
            let fault = match cursor.step().map_err(io(offset))? {
                Decoded::Record(stored, _) if stored.num == self.expected => {
                    self.expected = self.expected.next();
                    match self.live(stored) {
                        Some(entry) => return Ok(Some(entry)),
                        None => continue,
                    }
                }
                Decoded::Record(stored, _) => Fault::Misplaced { found: stored.num, expected: self.expected },
                Decoded::Nothing if self.segments.len() > 1 => {
                    self.segments = &self.segments[1..];
                    self.cursor = None;
                    continue;
                }
                Decoded::Nothing => Fault::Missing,
                Decoded::Bad(fault) => fault,
            };
            return Err(ReplayError::Changed { segment, offset, record: self.expected, fault });
        }
        Ok(None)
    }

    fn live(&self, stored: Stored) -> Option<LogEntry> {
        let Record::Entry(entry) = stored.record else { return None };
        let void = |truncation: &Truncation| stored.num < truncation.by && entry.index >= truncation.from;
        (entry.index > self.after && !self.truncations.iter().any(void)).then_some(entry)
    }
}

impl<D: Disk> Iterator for Replay<'_, D> {
    type Item = Result<LogEntry, ReplayError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.advance().transpose();
        if matches!(item, Some(Err(_))) {
            // An error ends the iteration, because entries after a gap must not be applied.
            self.end = RecordNum(0);
        }
        item
    }
}
