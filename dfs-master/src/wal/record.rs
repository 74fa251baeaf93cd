//! The only encoder and decoder of log records. It does no file I/O; the reader checks the order of records.
//!
//! Layout, little-endian, at a multiple of 8 bytes:
//!
//! | bytes | field |
//! |---|---|
//! | 0..4 | length of the payload |
//! | 4..8 | CRC32C of the segment's seed, the length, and everything from byte 8 to the payload's end |
//! | 8..16 | record number |
//! | 16..24 | entry index (0 if the record is not an entry) |
//! | 24..32 | entry term (0 likewise) |
//! | 32..40 | the last record number known durable when this was written |
//! | 40 | type |
//! | 41 | format, 1 |
//! | 42..48 | zero |
//! | 48.. | payload, then zeros to a multiple of 8 |
//!
//! Invariant: barring a 32-bit checksum collision, a record that decodes is the record that was written to this
//! segment of this cluster.

use bytes::Bytes;
use dfs_proto::checksum::crc32c_of_two;
use dfs_proto::ids::{LogIndex, Term};

use super::entry::{EntryId, EntryKind, HardState, LogEntry, NodeId, RecordNum};

/// The length of a record header.
pub const HEADER_LEN: usize = 48;
/// Records start at multiples of this, so a search for the next record has few offsets to try.
pub const ALIGN: usize = 8;
/// The maximum payload in bytes. The largest command is far smaller (an xattr value is 64 KiB). The bound rejects most
/// corrupt lengths.
pub const PAYLOAD_MAX: usize = 16 << 20;

const FORMAT: u8 = 1;
const TYPE_COMMAND: u8 = 1;
const TYPE_ELECTION: u8 = 2;
const TYPE_CONF_CHANGE: u8 = 3;
const TYPE_HARD_STATE: u8 = 16;
const TYPE_OPENED: u8 = 32;
const TYPE_SYNCED: u8 = 33;
const TYPE_INSTALLED: u8 = 34;
/// Term, vote, commit.
const HARD_STATE_LEN: usize = 24;

/// The contents of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    Entry(LogEntry),
    HardState(HardState),
    Marker(Marker),
}

/// Records that only the log itself needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Marker {
    /// A process reopened the log here, after syncing all earlier records.
    Opened,
    /// Written when the log becomes idle after a sync, so that recovery can distinguish corruption of the last synced
    /// batch from a torn tail.
    Synced,
    /// A checkpoint replaced everything before; the next entry follows this one.
    Installed(EntryId),
}

/// A record as found in a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    pub num: RecordNum,
    /// All records up to this one were durable when this one was written.
    pub durable: RecordNum,
    pub record: Record,
}

/// Why bytes are not a valid record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    #[error("the record extends past the end of the segment")]
    Length,
    #[error("checksum mismatch")]
    Checksum,
    #[error("found record {}, expected {}", found.0, expected.0)]
    Misplaced { found: RecordNum, expected: RecordNum },
    #[error("corrupt segment header")]
    SegmentHeader,
    #[error("the record is missing")]
    Missing,
    #[error("unsupported record type {kind} or format {format}")]
    Newer { kind: u8, format: u8 },
    #[error("invalid record with a valid checksum")]
    Contents,
}

/// The result of decoding at an offset in a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decoded {
    /// Zeros: no record was written here.
    Nothing,
    /// A record and its encoded length, including padding.
    Record(Stored, usize),
    Bad(Fault),
}

/// Returns the encoded length of `record`, including padding.
#[must_use]
pub fn encoded_len(record: &Record) -> usize {
    (HEADER_LEN + payload_len(record)).next_multiple_of(ALIGN)
}

fn payload_len(record: &Record) -> usize {
    match record {
        Record::Entry(entry) => entry.data.len(),
        Record::HardState(_) => HARD_STATE_LEN,
        Record::Marker(_) => 0,
    }
}

fn type_of(record: &Record) -> u8 {
    match record {
        Record::Entry(entry) => match entry.kind {
            EntryKind::Command => TYPE_COMMAND,
            EntryKind::Election => TYPE_ELECTION,
            EntryKind::ConfChange => TYPE_CONF_CHANGE,
        },
        Record::HardState(_) => TYPE_HARD_STATE,
        Record::Marker(Marker::Opened) => TYPE_OPENED,
        Record::Marker(Marker::Synced) => TYPE_SYNCED,
        Record::Marker(Marker::Installed(_)) => TYPE_INSTALLED,
    }
}

fn entry_id(record: &Record) -> EntryId {
    match record {
        Record::Entry(entry) => entry.id(),
        Record::Marker(Marker::Installed(id)) => *id,
        Record::HardState(_) | Record::Marker(Marker::Opened | Marker::Synced) => EntryId::default(),
    }
}

/// Appends the encoding to `out`.
///
/// # Panics
/// If the payload exceeds [`PAYLOAD_MAX`].
pub fn encode(seed: u32, num: RecordNum, durable: RecordNum, record: &Record, out: &mut Vec<u8>) {
    let payload = payload_len(record);
    assert!(payload <= PAYLOAD_MAX, "a log payload of {payload} bytes");
    let length = u32::try_from(payload).unwrap_or(u32::MAX);
    let start = out.len();
    let id = entry_id(record);
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    for word in [num.0, id.index.0, id.term.0, durable.0] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.extend_from_slice(&[type_of(record), FORMAT, 0, 0, 0, 0, 0, 0]);
    match record {
        Record::Entry(entry) => out.extend_from_slice(&entry.data),
        Record::HardState(state) => {
            for word in [state.term.0, state.vote.map_or(0, |id| id.0), state.commit.0] {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
        Record::Marker(_) => {}
    }
    let crc = checksum(seed, length, &out[start + 8..]);
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    out.resize(start + encoded_len(record), 0);
}

fn checksum(seed: u32, length: u32, rest: &[u8]) -> u32 {
    crc32c_of_two([seed, length].map(u32::to_le_bytes).as_flattened(), rest).0
}

/// Returns the record's encoded length according to `header`, which is not verified yet. Returns `None` if the header
/// is incomplete or the length is too large.
#[must_use]
pub fn claimed_len(header: &[u8]) -> Option<usize> {
    if header.len() < HEADER_LEN {
        return None;
    }
    let length = usize::try_from(u32_at(header, 0)).ok()?;
    (length <= PAYLOAD_MAX).then(|| (HEADER_LEN + length).next_multiple_of(ALIGN))
}

/// Decodes the record at the start of `bytes`, which must hold the entire record or extend to the segment's end.
#[must_use]
pub fn decode(seed: u32, bytes: &Bytes) -> Decoded {
    // Bytes that are too short for a header, and not zeros, have no claimed length.
    if bytes.iter().take(HEADER_LEN).all(|byte| *byte == 0) {
        return Decoded::Nothing;
    }
    let Some(size) = claimed_len(bytes).filter(|size| *size <= bytes.len()) else {
        return Decoded::Bad(Fault::Length);
    };
    let length = u32_at(bytes, 0);
    let end = HEADER_LEN + length as usize;
    if checksum(seed, length, &bytes[8..end]) != u32_at(bytes, 4) {
        return Decoded::Bad(Fault::Checksum);
    }
    match contents(bytes, end) {
        Ok(record) => {
            let stored =
                Stored { num: RecordNum(u64_at(bytes, 8)), durable: RecordNum(u64_at(bytes, 32)), record };
            Decoded::Record(stored, size)
        }
        Err(fault) => Decoded::Bad(fault),
    }
}

/// Parses a record whose checksum has been verified.
fn contents(bytes: &Bytes, end: usize) -> Result<Record, Fault> {
    let (kind, format) = (bytes[40], bytes[41]);
    let newer = Fault::Newer { kind, format };
    if format != FORMAT || bytes[42..HEADER_LEN].iter().any(|b| *b != 0) {
        return Err(newer);
    }
    let id = EntryId { index: LogIndex(u64_at(bytes, 16)), term: Term(u64_at(bytes, 24)) };
    let payload = bytes.slice(HEADER_LEN..end);
    let entry =
        |kind| Record::Entry(LogEntry { index: id.index, term: id.term, kind, data: payload.clone() });
    let record = match kind {
        TYPE_COMMAND => entry(EntryKind::Command),
        TYPE_ELECTION => entry(EntryKind::Election),
        TYPE_CONF_CHANGE => entry(EntryKind::ConfChange),
        TYPE_HARD_STATE if payload.len() == HARD_STATE_LEN => Record::HardState(HardState {
            term: Term(u64_at(&payload, 0)),
            vote: Some(NodeId(u64_at(&payload, 8))).filter(|id| id.0 != 0),
            commit: LogIndex(u64_at(&payload, 16)),
        }),
        TYPE_OPENED => Record::Marker(Marker::Opened),
        TYPE_SYNCED => Record::Marker(Marker::Synced),
        TYPE_INSTALLED => Record::Marker(Marker::Installed(id)),
        TYPE_HARD_STATE => return Err(Fault::Contents),
        _ => return Err(newer),
    };
    let is_entry = matches!(record, Record::Entry(_) | Record::Marker(Marker::Installed(_)));
    let named = id.index.0 != 0 && id.term.0 != 0;
    let is_payload = matches!(record, Record::Entry(_) | Record::HardState(_));
    if is_entry != named || (!is_payload && !payload.is_empty()) {
        return Err(Fault::Contents);
    }
    Ok(record)
}

/// Returns whether a record numbered `from` or higher could start here. The check is cheap and has no false negatives.
#[must_use]
pub(super) fn plausible(header: &[u8], from: RecordNum) -> bool {
    claimed_len(header).is_some()
        && header[41] == FORMAT
        && header[42..HEADER_LEN].iter().all(|b| *b == 0)
        && u64_at(header, 8) >= from.0
}

pub(super) fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the caller has checked the length")
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}
