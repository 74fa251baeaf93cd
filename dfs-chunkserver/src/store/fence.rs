//! The fence log: raises the minimum versions of many chunks with one sync. Each header catches up with its chunk's
//! next sync, and compaction of the log then drops the entry.
//!
//! Records are numbered and start at multiples of 512 bytes. Each is written only after the previous one was synced. A
//! bad record followed by a valid one is therefore corruption, and a bad last record is a torn tail that was never
//! acknowledged.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile, Open, read_file, replace_file};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ChunkId, ChunkVersion};

use super::Store;
use super::error::{OpenError, Result, StoreError};
use super::header::{Header, HeaderChange};
use super::layout::{FENCES, SECTOR};

const MAGIC: [u8; 8] = *b"DFSFENCE";
/// The length of a record's head: magic, number, count and checksum.
const HEAD: usize = 24;
const ENTRY: usize = 12;
/// The most chunks in one record, which keeps it under 50 KiB.
const RECORD_MAX: usize = 4096;
/// The log is compacted above this length, which holds about 80,000 batched fences.
const LIMIT: u64 = 1 << 20;
/// No server writes a longer log. This covers the limit, its doubling for entries that must be kept, and a wide margin.
const READ_MAX: usize = 256 << 20;

const WRITE: &str = "cannot write the fence log";

/// The log's state in memory.
#[derive(Debug)]
pub(super) struct Fences<F> {
    file: F,
    len: u64,
    number: u64,
    /// The logged fences that headers on disk may not have yet.
    pending: BTreeMap<ChunkId, ChunkVersion>,
    limit: u64,
    /// A write or sync of the log failed, so a later success would prove nothing (I22).
    failed: bool,
}

fn encode(number: u64, entries: &[(ChunkId, ChunkVersion)]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity((HEAD + entries.len() * ENTRY).next_multiple_of(SECTOR));
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&super::layout::small(entries.len()).to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    for (chunk, version) in entries {
        bytes.extend_from_slice(&chunk.0.to_le_bytes());
        bytes.extend_from_slice(&version.0.to_le_bytes());
    }
    bytes.resize(bytes.len().next_multiple_of(SECTOR), 0);
    let crc = crc32c(&bytes).0;
    bytes[HEAD - 4..HEAD].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk::<4>().map_or(0, |word| u32::from_le_bytes(*word))
}

fn long(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk::<8>().map_or(0, |word| u64::from_le_bytes(*word))
}

/// A verified record.
struct Record {
    number: u64,
    entries: Vec<(ChunkId, ChunkVersion)>,
    /// The length in the log, including padding.
    len: usize,
}

/// Decodes the record at the start of `bytes`.
fn decode(bytes: &[u8]) -> Option<Record> {
    if bytes.len() < SECTOR || bytes[..8] != MAGIC {
        return None;
    }
    let count = usize::try_from(word(bytes, 16)).ok().filter(|count| *count <= RECORD_MAX)?;
    let len = (HEAD + count * ENTRY).next_multiple_of(SECTOR);
    let record = bytes.get(..len)?;
    let (entries, _) = record[HEAD..HEAD + count * ENTRY].as_chunks::<ENTRY>();
    let entry = |entry: &[u8; ENTRY]| (ChunkId(long(entry, 0)), ChunkVersion(word(entry, 8)));
    let entries: Vec<_> = entries.iter().map(entry).collect();
    let number = long(record, 8);
    (encode(number, &entries) == record).then_some(Record { number, entries, len })
}

/// Returns the highest version of each chunk in a log. Fails if the log is corrupt.
fn replay(bytes: &[u8]) -> Result<BTreeMap<ChunkId, ChunkVersion>, OpenError> {
    let mut pending = BTreeMap::new();
    let (mut at, mut number) = (0, 1);
    while let Some(record) = decode(&bytes[at..]).filter(|record| record.number == number) {
        for (chunk, version) in record.entries {
            let pending = pending.entry(chunk).or_insert(version);
            *pending = version.max(*pending);
        }
        at += record.len;
        number += 1;
    }
    for sector in 1..bytes[at..].len().div_ceil(SECTOR) {
        if decode(&bytes[at + sector * SECTOR..]).is_some_and(|record| record.number > number) {
            return Err(OpenError::Damaged { file: FENCES });
        }
    }
    Ok(pending)
}

impl<F: DiskFile> Fences<F> {
    /// Reads the fences in the disk's log.
    pub(super) fn read<D: Disk<File = F>>(disk: &D) -> Result<BTreeMap<ChunkId, ChunkVersion>, OpenError> {
        if !disk.exists(FENCES).map_err(OpenError::io("cannot stat the fence log"))? {
            return Err(OpenError::Damaged { file: FENCES });
        }
        replay(&read_file(disk, FENCES, READ_MAX).map_err(OpenError::io("cannot read the fence log"))?)
    }

    /// Releases the space preallocated for fences. On a full disk, a start has no other space for the small files that
    /// it replaces.
    pub(super) fn release_preallocation<D: Disk<File = F>>(disk: &D) {
        let lent = disk.open(FENCES, Open::Existing).and_then(|file| file.set_len(file.len()?));
        if let Err(error) = lent {
            log::debug!("cannot use the space reserved for the fence log: {error}");
        }
    }

    /// Replaces the log with one that holds `pending`. Call [`Fences::preallocate`] next.
    pub(super) fn start<D: Disk<File = F>>(
        disk: &D,
        pending: BTreeMap<ChunkId, ChunkVersion>,
    ) -> io::Result<Fences<F>> {
        let entries: Vec<_> = pending.iter().map(|(chunk, version)| (*chunk, *version)).collect();
        let (mut bytes, mut number) = (Vec::new(), 0);
        for part in entries.chunks(RECORD_MAX) {
            number += 1;
            bytes.extend(encode(number, part));
        }
        replace_file(disk, FENCES, &bytes)?;
        let file = disk.open(FENCES, Open::Existing)?;
        let len = bytes.len() as u64;
        let limit = LIMIT.max(2 * len);
        Ok(Fences { file, len, number, pending, limit, failed: false })
    }

    /// Preallocates space, because chunks must be fenced on a full disk too. If this fails, a full disk refuses fences.
    pub(super) fn preallocate(&self) {
        if let Err(error) = self.file.allocate(self.len, self.limit.saturating_sub(self.len)) {
            log::debug!("cannot reserve space for the fence log: {error}");
        }
    }

    /// Appends and syncs records. After `NoSpace` the log is still valid: the next record overwrites the partial one,
    /// or a start drops it as a torn tail.
    fn append(&mut self, entries: &[(ChunkId, ChunkVersion)]) -> Result<()> {
        for part in entries.chunks(RECORD_MAX) {
            let bytes = encode(self.number + 1, part);
            let written = self.file.write_at(&[IoSlice::new(&bytes)], self.len);
            written.map_err(StoreError::full_or_io(WRITE))?;
            self.file.sync_data().map_err(StoreError::io(WRITE))?;
            self.number += 1;
            self.len += bytes.len() as u64;
        }
        self.pending.extend(entries.iter().copied());
        Ok(())
    }
}

impl<D: Disk> Store<D> {
    /// Raises the versions of many chunks durably. Fencing a chunk at its current version is harmless.
    ///
    /// If the disk is or becomes suspect, the versions are raised in memory only, which keeps its data readable. This
    /// is safe because a restarted server serves no replica until it is confirmed.
    ///
    /// # Errors
    /// - For one chunk: `NoChunk`, `Failed`, or `Older` if its version is above the given one.
    /// - For the whole call: `NoSpace` if the log cannot grow. The fences still hold for this process.
    pub fn fence(&self, fences: &[(ChunkId, ChunkVersion)]) -> Result<Vec<Result<()>>> {
        let mut log = self.fences.lock();
        let mut entries = Vec::with_capacity(fences.len());
        let mut results = Vec::with_capacity(fences.len());
        for (id, version) in fences {
            let raised = self.raise(*id, *version);
            if raised.is_ok() {
                entries.push((*id, *version));
            }
            results.push(raised);
        }
        if log.failed || self.suspect() {
            return Ok(results);
        }
        match log.append(&entries).and_then(|()| self.compact_fences(&mut log)) {
            Ok(()) => Ok(results),
            Err(StoreError::NoSpace) => Err(StoreError::NoSpace),
            Err(error) => {
                log::error!("{error}; the disk is now read-only");
                log.failed = true;
                self.mark_suspect();
                Ok(results)
            }
        }
    }

    fn raise(&self, id: ChunkId, to: ChunkVersion) -> Result<()> {
        let chunk = self.find(id)?;
        let mut state = chunk.write();
        state.usable()?;
        let change = HeaderChange { version: Some(to), ..HeaderChange::default() };
        if change.apply(&mut state.header) {
            return Ok(());
        }
        let Header { version, config, .. } = state.header;
        Err(StoreError::Older { chunk: id, version, config })
    }

    /// Compacts the log if it exceeds its limit, by dropping fences that durable headers already have.
    fn compact_fences(&self, log: &mut Fences<D::File>) -> Result<()> {
        if log.len <= log.limit {
            return Ok(());
        }
        let mut pending = log.pending.clone();
        pending.retain(|id, version| {
            self.replicas.active(*id).is_some_and(|chunk| chunk.read().durable_version < *version)
        });
        match Fences::start(&self.disk, pending).map_err(StoreError::full_or_io(WRITE)) {
            Ok(compacted) => {
                compacted.preallocate();
                *log = compacted;
            }
            // The log stays long until there is space for a new one.
            Err(StoreError::NoSpace) => log.limit += LIMIT,
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log() -> Vec<u8> {
        let many: Vec<_> = (0..100).map(|n| (ChunkId(n), ChunkVersion(7))).collect();
        [
            encode(1, &many),
            encode(2, &[(ChunkId(5), ChunkVersion(9))]),
            encode(3, &[(ChunkId(6), ChunkVersion(8))]),
        ]
        .concat()
    }

    #[test]
    fn fence_log_round_trips() {
        let pending = replay(&log()).unwrap();
        assert_eq!(
            (pending.len(), pending[&ChunkId(5)], pending[&ChunkId(4)]),
            (100, ChunkVersion(9), ChunkVersion(7))
        );
        assert!(replay(&[]).unwrap().is_empty());
    }

    #[test]
    fn torn_tail_is_dropped_and_earlier_corruption_is_refused() {
        let log = log();
        let tail = log.len() - SECTOR;
        for bit in (0..SECTOR * 8).step_by(37) {
            let mut torn = log.clone();
            torn[tail + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(replay(&torn).unwrap()[&ChunkId(6)], ChunkVersion(7));
            for sector in 0..tail / SECTOR {
                let mut damaged = log.clone();
                damaged[sector * SECTOR + bit / 8] ^= 1 << (bit % 8);
                assert!(matches!(replay(&damaged), Err(OpenError::Damaged { file: FENCES })));
            }
        }
        assert_eq!(replay(&log[..tail]).unwrap()[&ChunkId(6)], ChunkVersion(7));
    }

    #[test]
    fn golden_fence_record() {
        let golden = include_str!("../../tests/fixtures/fence-v1.hex");
        let bytes = encode(2, &[(ChunkId(0x0001_0000_0000_002a), ChunkVersion(9))]);
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, golden.split_whitespace().collect::<String>());
    }
}
