//! Test data. Each sector of 512 bytes holds its write's stamp, its file and its position, followed by a pattern
//! derived from them. This exposes misplaced bytes, and sectors that mix two writes.
//!
//! The stamp also selects the sector's [`Format`]. Most formats are records that contain their own CRC32C, as PostgreSQL's
//! control file does. Blocks of one such format are *twins*: they differ, but have the same CRC32C.

use dfs_proto::checksum::{Crc, crc32c};

use super::FileNum;

/// The size of a sector, which a drive writes atomically. Each sector of a torn block therefore belongs to one write.
pub const SECTOR: usize = 512;
const BLOCK_SECTORS: u64 = 8;
/// The length of an embedded record, with its checksum.
const EMBEDDED: usize = 92;
const MAGIC: u64 = u64::from_le_bytes(*b"DFSSTAMP");

/// Identifies a write's data. 0 stands for zeros, whether they were written or not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct Stamp(pub u64);

impl Stamp {
    pub const ZERO: Stamp = Stamp(0);

    #[must_use]
    pub fn format(self) -> Format {
        match self.0 % 8 {
            1 => Format::Trailing,
            3 => Format::Embedded,
            4 => Format::Repeated,
            5 => Format::ZeroSeeded,
            _ => Format::Plain,
        }
    }
}

/// The layout of a sector.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Plain,
    /// All blocks of the write are identical.
    Repeated,
    /// The sector ends in its CRC32C.
    Trailing,
    /// A short record and its CRC32C, followed by zeros.
    Embedded,
    /// The sector ends in a CRC32C with seed 0 and no final inversion, which makes it a twin of zeros.
    ZeroSeeded,
}

/// The data that a run writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Content {
    /// All formats, and zeros.
    #[default]
    Mixed,
    /// One format of twins, so that overwrites keep a chunk's digest. A single other block would expose a stale replica.
    Twins(Format),
}

impl Content {
    /// Returns twins for seeds 1, 3 and 5, and for about three in eight of the others.
    #[must_use]
    pub fn of_seed(seed: u64) -> Content {
        // The prime keeps this independent of the seed's other choices.
        match Stamp(seed % 37).format() {
            Format::Plain | Format::Repeated => Content::Mixed,
            twins => Content::Twins(twins),
        }
    }

    #[must_use]
    pub fn twins(seed: u64) -> Content {
        Content::Twins(match seed % 37 % 3 {
            0 => Format::ZeroSeeded,
            1 => Format::Trailing,
            _ => Format::Embedded,
        })
    }

    /// Returns the first stamp after `last` whose format this content has.
    #[must_use]
    pub fn stamp_after(self, last: Stamp) -> Stamp {
        let next = Stamp(last.0 + 1);
        match self {
            Content::Twins(format) if format != next.format() => self.stamp_after(next),
            Content::Twins(_) | Content::Mixed => next,
        }
    }

    /// Returns the factor by which truncations and punches are rarer than usual. They change a chunk's digest.
    #[must_use]
    pub fn hole_rarity(self) -> u64 {
        if self == Content::Mixed { 1 } else { 4 }
    }
}

/// The parsed contents of a sector.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    Stamp(Stamp),
    /// Bytes that no write stored at this position.
    Garbage,
}

fn pattern(stamp: Stamp, file: FileNum, sector: u64) -> u64 {
    let mut z = stamp.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (u64::from(file.0) << 48) ^ sector;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z ^ (z >> 31)
}

fn sector_of(stamp: Stamp, file: FileNum, sector: u64) -> [u8; SECTOR] {
    let (mut bytes, format) = ([0; SECTOR], stamp.format());
    if stamp == Stamp::ZERO {
        return bytes;
    }
    let sector = if format == Format::Repeated { sector % BLOCK_SECTORS } else { sector };
    let record = &mut bytes[..if format == Format::Embedded { EMBEDDED } else { SECTOR }];
    let (seed, (words, _)) = (pattern(stamp, file, sector), record.as_chunks_mut::<8>());
    for (at, word) in (0..).zip(words.iter_mut()) {
        *word = seed.wrapping_add(at).to_le_bytes();
    }
    words[..4].copy_from_slice(&[MAGIC, stamp.0, u64::from(file.0), sector].map(u64::to_le_bytes));
    let (body, crc) = record.split_at_mut(record.len() - 4);
    match format {
        Format::Plain | Format::Repeated => {}
        Format::Trailing | Format::Embedded => crc.copy_from_slice(&crc32c(body).0.to_le_bytes()),
        Format::ZeroSeeded => crc.copy_from_slice(&(!Crc(!0).followed_by(body).0).to_le_bytes()),
    }
    bytes
}

/// Returns the data of `count` sectors, starting at `first`.
#[must_use]
pub fn fill(stamp: Stamp, file: FileNum, first: u64, count: u64) -> Vec<u8> {
    (first..first + count).map(|sector| sector_of(stamp, file, sector)).collect::<Vec<_>>().into_flattened()
}

/// Parses one sector.
#[must_use]
pub fn parse_sector(bytes: &[u8], file: FileNum, sector: u64) -> Found {
    if [0; SECTOR].starts_with(bytes) {
        return Found::Stamp(Stamp::ZERO);
    }
    let stamp = bytes.as_chunks::<8>().0.get(1).map(|word| Stamp(u64::from_le_bytes(*word)));
    stamp.filter(|stamp| bytes == sector_of(*stamp, file, sector)).map_or(Found::Garbage, Found::Stamp)
}

/// Changes the last four bytes of `new`, if it has as many, so that it has the CRC32C of the equally long `old`.
pub fn make_twin(new: &mut [u8], old: &[u8]) {
    if let Some(((body, last), (old_body, old_last))) = new.split_last_chunk_mut().zip(old.split_last_chunk())
    {
        *last = (u32::from_le_bytes(*old_last) ^ crc32c(old_body).0 ^ crc32c(body).0).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twins_differ_but_share_their_checksum() {
        let block = |stamp| fill(stamp, FileNum(3), 8, BLOCK_SECTORS);
        for content in (0..3).map(Content::twins) {
            let first = content.stamp_after(Stamp::ZERO);
            let (old, new) = (block(first), block(content.stamp_after(first)));
            assert!(old != new && crc32c(&old) == crc32c(&new), "{content:?}");
            assert_eq!(crc32c(&old) == Crc::of_zero_block(), first.format() == Format::ZeroSeeded);
        }
        let (old, mut new) = (block(Stamp(2)), block(Stamp(6)));
        make_twin(&mut new, &old);
        assert!(old != new && crc32c(&old) == crc32c(&new));
    }

    #[test]
    fn sector_identifies_its_write_and_position() {
        let (file, stamp) = (FileNum(3), Stamp(77));
        let bytes = fill(stamp, file, 10, 2);
        assert_eq!(parse_sector(&bytes[..SECTOR], file, 10), Found::Stamp(stamp));
        assert_eq!(parse_sector(&bytes[SECTOR..], file, 11), Found::Stamp(stamp));
        assert_eq!(parse_sector(&bytes[..SECTOR], file, 11), Found::Garbage);
        assert_eq!(parse_sector(&bytes[..SECTOR], FileNum(4), 10), Found::Garbage);
        assert_eq!(parse_sector(&[0; SECTOR], file, 10), Found::Stamp(Stamp::ZERO));
        let mut torn = bytes[..SECTOR].to_vec();
        torn[400] ^= 1;
        assert_eq!(parse_sector(&torn, file, 10), Found::Garbage);
    }
}
