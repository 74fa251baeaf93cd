//! CRC32C checksums of data, and the digest of a whole checksum table.
//!
//! Callers decide how to handle a mismatch. A checksum proves that data is intact, not that it is current; versions do
//! that.

#[cfg(target_arch = "x86_64")]
mod interleaved;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use crate::ids::ids;
use crate::units::BLOCK_SIZE;

ids! {
    /// A CRC-32C (Castagnoli), which processors compute in hardware.
    Crc(u32), "{:08x}";
    /// The XXH3-128 hash of a checksum table. Different digests prove that two replicas differ. Equal ones prove nothing: see
    /// [`crate::contents`].
    Digest(u128), "{:032x}";
}

impl Crc {
    /// Returns the checksum of one block of zeros. A test recomputes it.
    #[must_use]
    pub const fn of_zero_block() -> Crc {
        Crc(0x98f9_4189)
    }

    /// Extends the checksum with `bytes`. The default value is the checksum of empty input.
    #[must_use]
    pub fn followed_by(self, bytes: &[u8]) -> Crc {
        let mut digest =
            crc_fast::Digest::new_with_init_state(crc_fast::CrcAlgorithm::Crc32Iscsi, u64::from(!self.0));
        digest.update(bytes);
        Crc(low_half(digest.finalize()))
    }
}

/// Returns the CRC32C of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> Crc {
    Crc(crc_fast::crc32_iscsi(bytes))
}

/// Returns the CRC32C of `first` followed by `second`, without joining them.
#[must_use]
pub fn crc32c_of_two(first: &[u8], second: &[u8]) -> Crc {
    let crc = crc32c(first);
    if second.is_empty() { crc } else { crc.followed_by(second) }
}

/// Returns the checksum of each block of `data`. A short last block is not padded.
pub fn block_crcs(data: &[u8]) -> impl Iterator<Item = Crc> + '_ {
    #[cfg(target_arch = "x86_64")]
    let (first, data) = interleaved::block_crcs(data);
    #[cfg(not(target_arch = "x86_64"))]
    let first = Vec::new();
    first.into_iter().chain(data.chunks(BLOCK_SIZE as usize).map(crc32c))
}

/// Extracts a 32-bit CRC from the `u64` that crc-fast returns.
fn low_half(value: u64) -> u32 {
    u32::try_from(value & u64::from(u32::MAX)).unwrap_or(0)
}

/// Returns whether this is the digest of an empty replica: one without a file, or with only holes.
#[must_use]
pub fn is_of_nothing(digest: u128) -> bool {
    digest == digest_of(&[]).0
}

/// Returns the digest of a checksum table, computed over its little-endian bytes.
#[must_use]
pub fn digest_of(crcs: &[u32]) -> Digest {
    // The hasher takes bytes and a table can have 64 KiB, so convert 1 KiB at a time.
    const AT_ONCE: usize = 256;
    let mut hasher = Xxh3::new();
    let mut bytes = [0u8; AT_ONCE * size_of::<u32>()];
    for part in crcs.chunks(AT_ONCE) {
        let used = &mut bytes[..size_of_val(part)];
        for (slot, crc) in used.as_chunks_mut::<4>().0.iter_mut().zip(part) {
            slot.copy_from_slice(&crc.to_le_bytes());
        }
        hasher.update(used);
    }
    Digest(hasher.digest128())
}

/// The checksum table entry, on disk and in a COMPARE, of a block that was never written or was deallocated. The block
/// reads as zeros, regardless of the file's contents.
pub const HOLE: u32 = 0;
/// The entry of a block whose checksum is lost or does not match. No data matches this entry.
pub const LOST: u32 = 1;
/// The lowest entry that is a checksum.
const ENTRY_MIN: u32 = 2;

/// Converts a checksum to a table entry, avoiding the reserved values.
#[must_use]
pub fn entry_of(crc: Crc) -> u32 {
    crc.0.max(ENTRY_MIN)
}

/// Appends one checksum to `out` for each full or partial block that `parts` cover. They are contiguous, and start at
/// `offset` in the chunk.
pub fn part_crcs(offset: u32, parts: &[Bytes], out: &mut Vec<u32>) {
    let block = usize::try_from(BLOCK_SIZE).unwrap_or(4096);
    // Bytes until the next block begins.
    let mut remaining = block - usize::try_from(offset % BLOCK_SIZE).unwrap_or(0);
    let mut partial: Option<Crc> = None;
    for part in parts {
        let mut rest = part.as_ref();
        while !rest.is_empty() {
            if remaining == block && rest.len() >= block {
                let (whole, tail) = rest.split_at(rest.len() / block * block);
                out.extend(block_crcs(whole).map(|crc| crc.0));
                rest = tail;
                continue;
            }
            let (head, tail) = rest.split_at(rest.len().min(remaining));
            let sum = partial.map_or_else(|| crc32c(head), |before| before.followed_by(head));
            remaining -= head.len();
            if remaining == 0 {
                out.push(sum.0);
                partial = None;
                remaining = block;
            } else {
                partial = Some(sum);
            }
            rest = tail;
        }
    }
    out.extend(partial.map(|crc| crc.0));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_standard_check_value() {
        assert_eq!(crc32c(b"123456789"), Crc(0xe306_9283));
        assert_eq!(crc32c_of_two(b"1234", b"56789"), Crc(0xe306_9283));
        assert_eq!(crc32c(b"1234").followed_by(b"56789"), Crc(0xe306_9283));
        assert_eq!(Crc::default().followed_by(b"123456789"), Crc(0xe306_9283));
    }

    #[test]
    fn block_crcs_equal_those_of_single_blocks() {
        let data: Vec<u8> = (0..40_000u32).map(|i| (i.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
        for (start, len) in [(0, 0), (0, 16_383), (0, 16_384), (1, 16_385), (3, 32_768), (8, 39_000)] {
            let data = &data[start..][..len];
            assert!(block_crcs(data).eq(data.chunks(4096).map(crc32c)), "{len} bytes");
        }
    }

    #[test]
    fn zero_block_crc_constant_is_correct() {
        assert_eq!(crc32c(&[0; BLOCK_SIZE as usize]), Crc::of_zero_block());
    }

    #[test]
    fn digest_hashes_little_endian_entries() {
        let table: Vec<u32> = (0..1000u32).map(|i| i.wrapping_mul(0x9e37_79b9)).collect();
        let bytes: Vec<u8> = table.iter().flat_map(|crc| crc.to_le_bytes()).collect();
        assert_eq!(digest_of(&table).0, xxhash_rust::xxh3::xxh3_128(&bytes));
        assert_ne!(digest_of(&table), digest_of(&table[1..]));
    }

    #[test]
    fn block_crcs_are_independent_of_buffer_splits() {
        let data: Vec<u8> = (0..20_000u32).map(|i| (i % 251) as u8).collect();
        for offset in [0u32, 1, 4095, 4096, 5000] {
            let mut whole = Vec::new();
            part_crcs(offset, &[Bytes::from(data.clone())], &mut whole);
            let range = crate::chunk::Range { offset, len: 20_000 };
            assert_eq!(whole.len(), usize::try_from(range.blocks()).unwrap());
            let parts: Vec<Bytes> = data.chunks(777).map(Bytes::copy_from_slice).collect();
            let mut split = Vec::new();
            part_crcs(offset, &parts, &mut split);
            assert_eq!(whole, split);
        }
    }
}
