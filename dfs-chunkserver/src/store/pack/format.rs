//! The bytes of a pack: records, and the footer that lists them.
//!
//! A record is its head, a copy of the head, and optionally data. Each chunk record describes the whole replica. One
//! that changes no data points to the data of an earlier record. Checksums cover the disk, the pack and the offset, so
//! that user data cannot pass for a head or a footer.

use dfs_proto::checksum::crc32c;
use dfs_proto::contents::xxh3_64;
use dfs_proto::ids::{ChunkId, DiskId};
use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::store::header::{self, Header};
use crate::store::layout::{BLOCK, index, small};
use crate::store::migrate;
use crate::store::summary::{self, Summary};

const RECORD_MAGIC: [u8; 4] = *b"DFSR";
const FOOTER_MAGIC: [u8; 4] = *b"DFSP";
/// Heads and data start at multiples of this.
pub(in crate::store) const ALIGN: u32 = 8;
/// The most data in one record.
pub(in crate::store) const DATA_MAX: u32 = 64 << 10;
pub(super) const ENTRY: usize = size_of::<Entry>();
pub(super) const TRAILER: usize = size_of::<Trailer>();

const KIND_CHUNK: u8 = 1;
const KIND_DELETED: u8 = 2;
const KIND_SYNCED: u8 = 3;
/// Only in footers: a chunk record whose summary is sufficient.
const KIND_IDLE: u8 = 4;

/// Binds checksums to one pack of one disk.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Salt {
    pub(in crate::store) disk: DiskId,
    pub(in crate::store) pack: u32,
}

impl Salt {
    fn crc(self, bytes: &[u8]) -> u32 {
        crc32c(&[&self.disk.0.to_le_bytes()[..], &self.pack.to_le_bytes(), bytes].concat()).0
    }
}

/// Where a packed replica's newest record and its data are. Lengths are in units of [`ALIGN`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct Location {
    pub(in crate::store) pack: u32,
    pub(in crate::store) at: u32,
    pub(in crate::store) data_pack: u32,
    head_units: u16,
    data_units: u16,
}

impl Location {
    pub(in crate::store) fn head_len(self) -> u32 {
        u32::from(self.head_units) * ALIGN
    }

    pub(super) fn data_len(self) -> u32 {
        u32::from(self.data_units) * ALIGN
    }
}

/// A replica's bytes in a pack, without trailing zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct Data {
    pub(in crate::store) pack: u32,
    pub(in crate::store) at: u32,
    pub(in crate::store) len: u32,
    /// Covers the bytes as stored, corrupt blocks included. It only tells whether a record is torn.
    pub(in crate::store) hash: u32,
}

impl Data {
    /// Describes bytes that have no location yet.
    ///
    /// A CRC would not do as their hash. Sectors that a power cut loses read as zeros, and records that end in a CRC32C with
    /// seed 0 have the CRC32C of zeros.
    pub(super) fn of(bytes: &[u8]) -> Data {
        let hash = u32::try_from(xxh3_64(bytes) >> 32).expect("half of the bits remain");
        Data { len: small(bytes.len()), hash, ..Data::default() }
    }

    /// Returns whether the bytes of its pack hold this data.
    pub(in crate::store) fn is_in(self, pack: &[u8]) -> bool {
        let bytes = pack.get(index(self.at)..).and_then(|rest| rest.get(..index(self.len)));
        // Data never ends in zero, which exposes a lost end even under a CRC.
        bytes.is_some_and(|bytes| {
            bytes.last() != Some(&0)
                && (Data::of(bytes).hash == self.hash || migrate::is_crc_of(self.hash, bytes))
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) struct ChunkRecord {
    pub(in crate::store) header: Header,
    pub(in crate::store) table: Vec<u32>,
    pub(in crate::store) data: Data,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) enum Record {
    Chunk(ChunkRecord),
    /// Hides all earlier records of the chunk.
    Deleted(ChunkId),
    /// The pack was durable up to this offset before this record was written.
    Synced(u64),
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Frame {
    magic: [u8; 4],
    crc: U32,
    at: U32,
    len: U16,
    kind: u8,
    blocks: u8,
    value: U64,
}

fn units(bytes: u32) -> u16 {
    u16::try_from(bytes.div_ceil(ALIGN)).expect("heads and data are at most DATA_MAX bytes")
}

impl Record {
    /// Returns the length of one head.
    pub(super) fn head_len(&self) -> u32 {
        let body = match self {
            Record::Chunk(chunk) => 20 + 4 * chunk.table.len() + header::compact_len(&chunk.header),
            Record::Deleted(_) | Record::Synced(_) => 0,
        };
        small(size_of::<Frame>() + body).next_multiple_of(ALIGN)
    }

    /// Encodes the head of a record that starts at `at`.
    pub(super) fn encode(&self, salt: Salt, at: u32) -> Vec<u8> {
        let (kind, blocks, value) = match self {
            Record::Chunk(chunk) => (KIND_CHUNK, chunk.table.len(), chunk.header.chunk.0),
            Record::Deleted(chunk) => (KIND_DELETED, 0, chunk.0),
            Record::Synced(end) => (KIND_SYNCED, 0, *end),
        };
        let len = u16::try_from(self.head_len()).expect("a head is under 1 KiB");
        let frame = Frame {
            magic: RECORD_MAGIC,
            crc: 0.into(),
            at: at.into(),
            len: len.into(),
            kind,
            blocks: u8::try_from(blocks).expect("a packed chunk has at most 16 blocks"),
            value: value.into(),
        };
        let mut bytes = Vec::with_capacity(len.into());
        bytes.extend_from_slice(frame.as_bytes());
        if let Record::Chunk(ChunkRecord { header, table, data }) = self {
            for word in [data.pack, data.at, data.len, data.hash, header.written_s].iter().chain(table) {
                bytes.extend_from_slice(&word.to_le_bytes());
            }
            header::encode_compact(header, &mut bytes);
        }
        bytes.resize(len.into(), 0);
        let crc = salt.crc(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes either copy of a head, read at `position`. Also returns the offset of the record.
    pub(in crate::store) fn decode(bytes: &[u8], salt: Salt, position: u32) -> Option<(u32, Record)> {
        let (frame, _) =
            Frame::ref_from_prefix(bytes).ok().filter(|(frame, _)| frame.magic == RECORD_MAGIC)?;
        let (at, len) = (frame.at.get(), frame.len.get());
        let head = bytes.get(..len.into())?;
        let body = head.get(size_of::<Frame>()..)?;
        let placed = position.checked_sub(at).is_some_and(|skip| skip == 0 || skip == u32::from(len));
        if !placed || frame.crc.get() != salt.crc(&head[8..]) {
            return None;
        }
        let record = match frame.kind {
            KIND_CHUNK => Record::Chunk(decode_chunk(ChunkId(frame.value.get()), frame.blocks.into(), body)?),
            KIND_DELETED => Record::Deleted(ChunkId(frame.value.get())),
            KIND_SYNCED => Record::Synced(frame.value.get()),
            _ => return None,
        };
        (record.head_len() == u32::from(len)).then_some((at, record))
    }

    /// Returns the footer entry of a record that starts at `at`.
    pub(super) fn entry(&self, at: u32) -> Option<Entry> {
        let (kind, summary, data) = match self {
            Record::Chunk(ChunkRecord { header, data, .. }) => {
                (if summary::is_idle(header) { KIND_IDLE } else { KIND_CHUNK }, Summary::of(header), *data)
            }
            Record::Deleted(chunk) => (KIND_DELETED, Summary::naming(*chunk), Data::default()),
            Record::Synced(_) => return None,
        };
        Some(Entry {
            summary,
            at: at.into(),
            data_pack: data.pack.into(),
            head_units: units(self.head_len()).into(),
            data_units: units(data.len).into(),
            kind: u32::from(kind).into(),
        })
    }
}

fn decode_chunk(chunk: ChunkId, blocks: usize, body: &[u8]) -> Option<ChunkRecord> {
    let ([pack, at, len, hash, written_s], rest) = <[U32; 5]>::read_from_prefix(body).ok()?;
    let (table, rest) = <[U32]>::ref_from_prefix_with_elems(rest, blocks).ok()?;
    let data = Data { pack: pack.get(), at: at.get(), len: len.get(), hash: hash.get() };
    if blocks * BLOCK > index(DATA_MAX) || data.len > DATA_MAX {
        return None;
    }
    let header = Header { written_s: written_s.get(), ..header::decode_compact(rest, chunk)? };
    Some(ChunkRecord { header, table: table.iter().map(|entry| entry.get()).collect(), data })
}

/// A chunk's last record in one pack.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy, Debug)]
#[repr(C)]
pub(in crate::store) struct Entry {
    pub(in crate::store) summary: Summary,
    at: U32,
    data_pack: U32,
    head_units: U16,
    data_units: U16,
    kind: U32,
}

impl Entry {
    pub(super) fn is_deletion(&self) -> bool {
        self.kind.get() == u32::from(KIND_DELETED)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.kind.get() == u32::from(KIND_IDLE)
    }

    pub(super) fn location(&self, pack: u32) -> Location {
        let (head_units, data_units) = (self.head_units.get(), self.data_units.get());
        Location { pack, at: self.at.get(), data_pack: self.data_pack.get(), head_units, data_units }
    }
}

/// The last bytes of a sealed pack.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Trailer {
    magic: [u8; 4],
    crc: U32,
    at: U32,
    entries_crc: U32,
}

/// Encodes a footer that starts at `at`.
pub(super) fn encode_footer<'a>(entries: impl Iterator<Item = &'a Entry>, salt: Salt, at: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    entries.for_each(|entry| bytes.extend_from_slice(entry.as_bytes()));
    let entries_crc = crc32c(&bytes).0.into();
    let mut trailer = Trailer { magic: FOOTER_MAGIC, crc: 0.into(), at: at.into(), entries_crc };
    trailer.crc = salt.crc(&trailer.as_bytes()[8..]).into();
    bytes.extend_from_slice(trailer.as_bytes());
    bytes
}

/// Returns the offset of the footer's entries and their checksum.
pub(super) fn decode_trailer(bytes: &[u8; TRAILER], salt: Salt) -> Option<(u32, u32)> {
    let trailer: Trailer = zerocopy::transmute!(*bytes);
    let valid = trailer.magic == FOOTER_MAGIC && trailer.crc.get() == salt.crc(&bytes[8..]);
    valid.then(|| (trailer.at.get(), trailer.entries_crc.get()))
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{ChunkVersion, ConfigNum, OpenNum, SizeEpoch};
    use dfs_proto::note::FileNote;
    use dfs_proto::units::ChunkSize;

    use super::*;

    const SALT: Salt = Salt { disk: DiskId(0xd1), pack: 3 };

    fn samples() -> [Record; 3] {
        let header = Header {
            open: false,
            extent: 5000,
            written_s: 0x1122_3344,
            note: Some(FileNote::new(b"/a/b", 5000, SizeEpoch(6), ChunkSize::DEFAULT)),
            ..Header::new(ChunkId(42), ChunkVersion(2), ConfigNum(3), OpenNum(4))
        };
        let data = Data { pack: 2, at: 800, len: 5000, hash: 0xaabb_ccdd };
        let chunk = Record::Chunk(ChunkRecord { header, table: vec![7, 8], data });
        [chunk, Record::Deleted(ChunkId(43)), Record::Synced(4096)]
    }

    #[test]
    fn golden_pack_records_and_footer() {
        let mut parts: Vec<_> = samples().iter().map(|record| record.encode(SALT, 64)).collect();
        let entries: Vec<_> = samples().iter().filter_map(|record| record.entry(64)).collect();
        parts.push(encode_footer(entries.iter(), SALT, 8192));
        let hex = |part: &Vec<u8>| part.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n";
        assert_eq!(
            parts.iter().map(hex).collect::<String>(),
            include_str!("../../../tests/fixtures/pack-v2.hex")
        );
    }

    #[test]
    fn data_matches_its_hash_or_the_crc_of_earlier_releases() {
        assert_eq!(Data::of(b"abc").hash, 0x78af_5f94);
        let with_crc = |bytes: &[u8]| Data { hash: crc32c(bytes).0, ..Data::of(bytes) };
        for data in [Data::of(b"abc"), with_crc(b"abc")] {
            assert!(data.is_in(b"abc") && !data.is_in(b"abd") && !data.is_in(b"ab"));
        }
        assert!(with_crc(b"").is_in(b"") && !with_crc(&[0; 8]).is_in(&[0; 8]));
    }

    #[test]
    fn corrupt_or_misplaced_head_is_rejected() {
        for record in samples() {
            let head = record.encode(SALT, 64);
            for position in [64, 64 + record.head_len()] {
                assert_eq!(Record::decode(&head, SALT, position), Some((64, record.clone())));
            }
            assert_eq!(Record::decode(&head, SALT, 72), None);
            assert_eq!(Record::decode(&head, Salt { pack: 4, ..SALT }, 64), None);
            assert_eq!(Record::decode(&head, Salt { disk: DiskId(1), ..SALT }, 64), None);
            for bit in 0..head.len() * 8 {
                let mut flipped = head.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Record::decode(&flipped, SALT, 64), None, "bit {bit}");
            }
        }
    }
}
