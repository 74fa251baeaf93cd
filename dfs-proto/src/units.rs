//! Types for sizes, offsets and times, so that the compiler checks their units.

use serde::{Deserialize, Serialize};

/// The unit of checksums, of disk layout and of merging partial writes, in bytes.
pub const BLOCK_SIZE: u32 = 4096;
/// The smallest chunk size. It is only 16 blocks, so that tests cross chunk boundaries often.
pub const CHUNK_SIZE_MIN: u32 = 64 << 10;
/// The largest chunk size, which is also the default.
pub const CHUNK_SIZE_MAX: u32 = 64 << 20;
/// Longest name of a directory entry, in bytes (Linux's NAME_MAX).
pub const NAME_MAX: usize = 255;
/// Longest symlink target, in bytes (Linux's PATH_MAX with its terminator).
pub const SYMLINK_MAX: usize = 4095;
/// The largest file size in bytes, which is the highest signed 64-bit offset.
pub const FILE_SIZE_MAX: u64 = i64::MAX as u64;
/// The most links to one inode: a 16-bit count, as on btrfs.
pub const LINK_MAX: u32 = 65_535;
/// Largest value of an extended attribute, in bytes (Linux's XATTR_SIZE_MAX).
pub const XATTR_VALUE_MAX: usize = 65_536;
/// The most bytes of data in one READ or WRITE. It equals the limit of one FUSE request.
pub const IO_MAX: u32 = 1 << 20;
/// A chunk server reserves one part in this many of a disk for headers, logs and repair. It rejects writes that would use
/// the reserve, and omits it from the free space that it reports.
pub const RESERVE_PARTS: u64 = 20;

/// A cluster's chunk size in bytes, fixed when the cluster is created. It is a power of two from [`CHUNK_SIZE_MIN`] to
/// [`CHUNK_SIZE_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct ChunkSize(u32);

impl ChunkSize {
    /// The default: 64 MiB.
    pub const DEFAULT: ChunkSize = ChunkSize(CHUNK_SIZE_MAX);

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(self) -> u32 {
        self.0
    }

    /// Returns the number of blocks in a full chunk.
    #[must_use]
    pub fn blocks(self) -> u32 {
        self.0 / BLOCK_SIZE
    }

    /// Converts a file offset to a chunk index and an offset in that chunk.
    #[must_use]
    pub fn locate(self, offset: u64) -> (ChunkIndex, u32) {
        let size = u64::from(self.0);
        // The remainder is below the chunk size, which is a u32.
        (ChunkIndex(offset / size), u32::try_from(offset % size).unwrap_or(0))
    }

    /// Returns the file offset at which a chunk starts, saturating at `u64::MAX`.
    #[must_use]
    pub fn start_of(self, index: ChunkIndex) -> u64 {
        index.0.saturating_mul(u64::from(self.0))
    }

    /// Returns the number of chunk slots in a file of `len` bytes.
    #[must_use]
    pub fn chunks_for(self, len: u64) -> u64 {
        len.div_ceil(u64::from(self.0))
    }
}

impl TryFrom<u32> for ChunkSize {
    type Error = BadChunkSize;

    fn try_from(bytes: u32) -> Result<ChunkSize, BadChunkSize> {
        if bytes.is_power_of_two() && (CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&bytes) {
            Ok(ChunkSize(bytes))
        } else {
            Err(BadChunkSize(bytes))
        }
    }
}

impl From<ChunkSize> for u32 {
    fn from(size: ChunkSize) -> u32 {
        size.0
    }
}

/// A chunk size that is not a power of two from 64 KiB to 64 MiB.
#[derive(Debug, thiserror::Error)]
#[error("chunk size {0} is not a power of two from 65536 to 67108864 bytes")]
pub struct BadChunkSize(pub u32);

/// A chunk's position in its file: the byte offset divided by the chunk size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ChunkIndex(pub u64);

impl ChunkIndex {
    /// Marks a spare index. It is above every index that a file can have.
    const SPARE: u64 = 1 << 63;

    /// Returns the spare index, which holds the replacement for this index's chunk while that is being prepared.
    #[must_use]
    pub fn spare(self) -> ChunkIndex {
        ChunkIndex(self.0 | ChunkIndex::SPARE)
    }

    /// Returns the regular index that a spare index belongs to.
    #[must_use]
    pub fn awaited(self) -> ChunkIndex {
        ChunkIndex(self.0 & !ChunkIndex::SPARE)
    }

    #[must_use]
    pub fn is_spare(self) -> bool {
        self.0 & ChunkIndex::SPARE != 0
    }
}

/// A wall-clock time, as stored in inodes. The seconds are negative before 1970. The nanoseconds (0..=999_999_999)
/// always count forward.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default, Serialize, Deserialize)]
pub struct Timespec {
    /// Seconds since 1970-01-01 00:00 UTC, rounded towards the past.
    pub sec: i64,
    /// Nanoseconds after `sec`.
    pub nsec: u32,
}

/// A time on the master's monotonic clock, in milliseconds. Values are comparable only within one [`crate::ids::Term`],
/// because each master's clock has its own origin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MasterMs(pub u64);

/// Returns `part` in thousandths of `whole`, rounded down. A `whole` of 0 counts as 1.
#[must_use]
pub fn permille(part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(part) * 1000 / u128::from(whole.max(1))).unwrap_or(u64::MAX)
}

/// A time on a process's monotonic clock (CLOCK_BOOTTIME if available), in microseconds from an arbitrary origin. Cores
/// receive it as an argument and never read a clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Micros(pub u64);

impl Micros {
    /// Returns the time `ms` milliseconds later.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Micros {
        Micros(self.0.saturating_add(ms.saturating_mul(1000)))
    }

    /// Returns the whole milliseconds since `earlier`, or 0 if `earlier` is later.
    #[must_use]
    pub fn ms_since(self, earlier: Micros) -> u64 {
        self.0.saturating_sub(earlier.0) / 1000
    }

    /// Returns the time in milliseconds, rounded down.
    #[must_use]
    pub fn as_ms(self) -> u64 {
        self.0 / 1000
    }
}
