//! The files of a segment. All numbers are little-endian.
//!
//! - `NUMBER.data` is a sequence of records. A record has one checksum for each block, followed by the blocks.
//! - `NUMBER.index` has one [`Entry`] for each record. An entry that fails its checksum is skipped.

use dfs_proto::ids::ContentId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Seeds every checksum. The records of any other version are therefore misses, and their segments are deleted.
const VERSION: u64 = 1;
/// The unit of verification. Blocks count from the start of their record, and the last one may be shorter.
pub(crate) const BLOCK: usize = 4096;
pub(crate) const CHECKSUM_LEN: usize = 8;
pub(crate) const ENTRY_LEN: usize = 36;
/// The most data in one record.
pub(crate) const RECORD_MAX: u32 = 1 << 20;
/// The position of a record of zeros, which has no data. Sparse files would otherwise fill the cache with their holes.
pub(crate) const ZEROS: u32 = u32::MAX;
/// The most records in one segment, which bounds the index file that is read at once.
pub(crate) const ENTRIES_MAX: u32 = 1 << 14;

/// The first byte of a record. Kept as bytes, because a `u128` would pad it to 32.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Key {
    pub(crate) content: [u8; 16],
    /// The offset in the chunk.
    pub(crate) offset: u32,
}

/// Describes one record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) len: u32,
    /// The record's offset in the data file, or [`ZEROS`].
    pub(crate) position: u32,
}

impl Key {
    pub(crate) fn new(content: ContentId, offset: u32) -> Key {
        Key { content: content.0.to_le_bytes(), offset }
    }

    pub(crate) fn hash(self) -> u64 {
        xxh3_64_with_seed(&self.content, VERSION << 32 | u64::from(self.offset))
    }

    /// Returns the checksums of `data`, which begins with block number `first` of this key's record.
    pub(crate) fn checksums(self, first: usize, data: &[u8]) -> Vec<u8> {
        let seed = self.hash();
        let checksum = |(block, number): (&[u8], usize)| {
            xxh3_64_with_seed(block, seed.wrapping_add(number as u64)).to_le_bytes()
        };
        data.chunks(BLOCK).zip(first..).flat_map(checksum).collect()
    }
}

impl Entry {
    /// Returns the offset in the chunk after the record's last byte.
    pub(crate) fn end(self) -> u32 {
        self.key.offset + self.len
    }

    /// Returns the record's size in the data file.
    pub(crate) fn stored_len(self) -> u64 {
        if self.position == ZEROS { 0 } else { record_len(self.len) }
    }

    /// Returns the disk space of the record and this entry.
    pub(crate) fn footprint(self) -> u64 {
        self.stored_len() + ENTRY_LEN as u64
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = self.key.content.to_vec();
        bytes.extend([self.key.offset, self.len, self.position].into_iter().flat_map(u32::to_le_bytes));
        bytes.extend(xxh3_64_with_seed(&bytes, VERSION).to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Entry> {
        let (content, rest) = bytes.split_first_chunk()?;
        let [offset, len, position] = rest.as_chunks().0.first_chunk()?.map(u32::from_le_bytes);
        let entry = Entry { key: Key { content: *content, offset }, len, position };
        let is_sound = (1..=RECORD_MAX).contains(&len) && offset.checked_add(len).is_some();
        (is_sound && entry.encode() == bytes).then_some(entry)
    }
}

/// Returns the size of the checksums of `len` bytes.
pub(crate) fn checksums_len(len: u32) -> usize {
    (len as usize).div_ceil(BLOCK) * CHECKSUM_LEN
}

/// Returns the size of a record with `len` bytes of data.
pub(crate) fn record_len(len: u32) -> u64 {
    checksums_len(len) as u64 + u64::from(len)
}

pub(crate) fn data_file(segment: u64) -> String {
    format!("{segment:016x}.data")
}

pub(crate) fn index_file(segment: u64) -> String {
    format!("{segment:016x}.index")
}

/// Returns the segment that a file belongs to.
pub(crate) fn segment_of(name: &str) -> Option<u64> {
    let segment =
        u64::from_str_radix(name.split_once('.')?.0, 16).ok().filter(|number| *number < u64::MAX / 2)?;
    (name == data_file(segment) || name == index_file(segment)).then_some(segment)
}
