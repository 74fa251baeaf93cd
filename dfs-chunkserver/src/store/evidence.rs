//! The evidence log: a ring of records in one file, which saves corrupt bytes before they are replaced. A record is
//! synced before the repair writes anything. An operator can therefore undo a wrong repair by hand, and assess a disk
//! that corrupts data.
//!
//! The server bases no decision on the log. It keeps the last [`RECORDS`] records. The file can suffer corruption too,
//! so unreadable and unwritable slots of the ring are skipped.

use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::{Crc, crc32c};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum};

use super::Store;
use super::error::{Result, StoreError};
use super::layout::{BLOCK, EVIDENCE, SECTOR};

const MAGIC: [u8; 8] = *b"DFSEVID1";
/// The length of a record: a header sector, and space for up to one block of data.
const RECORD: usize = SECTOR + BLOCK;
/// The number of records kept (4.5 MiB): two of the largest repairs that fit one message, or a thousand single blocks.
const RECORDS: u64 = 1024;
/// The most consecutive slots that a write skips. An unreadable page also rejects partial writes, and can span two
/// slots.
const SKIPS_MAX: u64 = 4;
/// The offset of the record's own checksum.
const CRC_AT: usize = 508;

/// The part of a chunk file that was corrupt. A record stores the number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BadPart {
    Block = 1,
    /// A sector of the checksum table.
    TableSector = 2,
    HeaderSlot = 3,
}

/// Corrupt bytes and their location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Evidence {
    /// Counts from 1.
    pub number: u64,
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub part: BadPart,
    /// Offset in the chunk's file.
    pub at: u64,
    /// For a block, the table entry that it did not match. Unused for other parts.
    pub stored: u32,
    /// Empty if the bytes were unreadable.
    pub bytes: Vec<u8>,
}

/// The ring, opened when the first record is written.
#[derive(Debug)]
pub(super) struct Ring<F> {
    file: Option<F>,
    next: u64,
}

impl<F> Default for Ring<F> {
    fn default() -> Ring<F> {
        Ring { file: None, next: 1 }
    }
}

impl<D: Disk> Store<D> {
    /// Numbers the records and writes them durably. The caller holds the chunk's state lock, so the saved bytes are the
    /// ones that it replaces.
    ///
    /// # Errors
    /// If the records are not durable. The caller must then replace nothing.
    pub(super) fn save_evidence(&self, records: &mut [Evidence]) -> Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let mut ring = self.evidence.lock();
        self.open_ring(&mut ring).map_err(evidence_error)?;
        let mut next = ring.next;
        let Some(file) = &ring.file else { return Ok(()) };
        for record in records.iter_mut() {
            next = put(file, next, record).map_err(evidence_error)?;
        }
        file.sync_data().map_err(evidence_error)?;
        ring.next = next;
        Ok(())
    }

    fn open_ring(&self, ring: &mut Ring<D::File>) -> io::Result<()> {
        if ring.file.is_some() {
            return Ok(());
        }
        let file = self.disk.open(EVIDENCE, Open::OrNew)?;
        self.disk.sync_dir("")?;
        ring.next = read_ring(&file)?.last().map_or(1, |last| last.number + 1);
        ring.file = Some(file);
        Ok(())
    }

    /// Returns the saved records, oldest first.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn evidence(&self) -> Result<Vec<Evidence>> {
        let _ring = self.evidence.lock();
        match self.disk.open(EVIDENCE, Open::Existing) {
            Ok(file) => read_ring(&file).map_err(StoreError::io("cannot read evidence.log")),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(err) => Err(StoreError::io("cannot open evidence.log")(err)),
        }
    }
}

fn evidence_error(source: io::Error) -> StoreError {
    if source.kind() == io::ErrorKind::StorageFull {
        StoreError::NoSpace
    } else {
        StoreError::EvidenceNotSaved(source)
    }
}

/// Writes a record to the first writable slot from `number` on. Returns the number of the next record.
fn put<F: DiskFile>(file: &F, number: u64, record: &mut Evidence) -> io::Result<u64> {
    record.number = number;
    loop {
        match file.write_at(&[IoSlice::new(&encode(record))], slot_offset(record.number)) {
            Ok(()) => return Ok(record.number + 1),
            Err(err) if err.kind() == io::ErrorKind::StorageFull || record.number - number == SKIPS_MAX => {
                return Err(err);
            }
            Err(_) => record.number += 1,
        }
    }
}

fn slot_offset(number: u64) -> u64 {
    number.wrapping_sub(1) % RECORDS * RECORD as u64
}

fn read_ring<F: DiskFile>(file: &F) -> io::Result<Vec<Evidence>> {
    let mut records = Vec::new();
    let mut bytes = vec![0; RECORD];
    for at in 0..file.len()?.div_ceil(RECORD as u64).min(RECORDS) {
        // Skips records that are torn or corrupt.
        if file.read_at(&mut bytes, at * RECORD as u64).is_ok_and(|n| n == RECORD)
            && let Some(record) = decode(&bytes)
        {
            records.push(record);
        }
    }
    records.sort_unstable_by_key(|record| record.number);
    Ok(records)
}

fn encode(record: &Evidence) -> Vec<u8> {
    let mut out = Vec::with_capacity(RECORD);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&record.number.to_le_bytes());
    out.extend_from_slice(&record.chunk.0.to_le_bytes());
    out.extend_from_slice(&record.at.to_le_bytes());
    let len = u32::try_from(record.bytes.len()).expect("a block at most");
    for word in [record.version.0, record.config.0, record.part as u32, record.stored, len] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.resize(SECTOR, 0);
    out.extend_from_slice(&record.bytes);
    out.resize(RECORD, 0);
    let crc = crc32c(&out);
    out[CRC_AT..SECTOR].copy_from_slice(&crc.0.to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> Option<Evidence> {
    let word = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
    let long = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    let mut summed = bytes.to_vec();
    summed.get_mut(CRC_AT..SECTOR)?.fill(0);
    if bytes.get(..8)? != MAGIC || crc32c(&summed) != Crc(word(CRC_AT)?) {
        return None;
    }
    let (len, part) = (usize::try_from(word(48)?).ok()?, word(40)?);
    Some(Evidence {
        number: long(8)?,
        chunk: ChunkId(long(16)?),
        at: long(24)?,
        version: ChunkVersion(word(32)?),
        config: ConfigNum(word(36)?),
        part: [BadPart::Block, BadPart::TableSector, BadPart::HeaderSlot]
            .into_iter()
            .find(|it| *it as u32 == part)?,
        stored: word(44)?,
        bytes: bytes.get(SECTOR..SECTOR.checked_add(len)?)?.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Evidence {
        Evidence {
            number: 0x0102_0304_0506_0708,
            chunk: ChunkId(0x0001_0000_0000_002a),
            version: ChunkVersion(3),
            config: ConfigNum(4),
            part: BadPart::HeaderSlot,
            at: 4096,
            stored: 0xaabb_ccdd,
            bytes: (0..=255).cycle().take(512).collect(),
        }
    }

    #[test]
    fn golden_evidence_record() {
        let golden = include_str!("../../tests/fixtures/evidence-v1.hex");
        let bytes = encode(&sample());
        let hex: String = bytes[..SECTOR].iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, golden.split_whitespace().collect::<String>());
        assert_eq!(bytes.len(), RECORD);
        assert_eq!(decode(&bytes), Some(sample()));
    }

    #[test]
    fn every_flipped_bit_of_a_record_is_detected() {
        let bytes = encode(&sample());
        for bit in 0..RECORD * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&flipped), None, "bit {bit}");
        }
        assert_eq!(decode(&[0; RECORD]), None);
    }

    #[test]
    fn full_ring_wraps_around() {
        assert_eq!((slot_offset(1), slot_offset(2), slot_offset(RECORDS + 1)), (0, RECORD as u64, 0));
    }
}
