//! The interface through which commands query and fill a mount's disk cache.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::OFlags;
use rustix::ioctl::{Opcode, Updater, opcode};
use serde::{Deserialize, Serialize};

/// The argument of [`WARM`]. A request has an [`Action`], an offset and a length. The reply has the bytes that were cached before, were
/// fetched, are missing, and cannot be cached.
pub type Words = [u64; 4];

/// The ioctl that acts on a range of an open file. The descriptor proves that the caller may read it.
pub const WARM: Opcode = opcode::read_write::<Words>(b'd', 0xf3);
/// The flags of an open for [`WARM`]. They keep the client from prefetching files that a check or an eviction does not want.
pub const OPEN_FLAGS: i32 = (OFlags::DIRECT.bits() | OFlags::NONBLOCK.bits()).cast_signed();
/// The longest range of one call, which keeps each call short.
pub const RANGE_MAX: u64 = 16 << 20;

/// What [`WARM`] does with the range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Fetch = 0,
    Check = 1,
    Evict = 2,
}

/// The state of a disk cache. Other releases read this, so fields may only be added. Counters start with the client process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CacheStatus {
    pub directory: String,
    /// Why the cache is not in use, or takes no new data.
    pub problem: Option<String>,
    pub used_bytes: u64,
    /// The `cachesize`.
    pub limit_bytes: u64,
    /// The part of the limit that the disk's free space allows.
    pub capacity_bytes: u64,
    pub hits: u64,
    pub hit_bytes: u64,
    pub misses: u64,
    pub miss_bytes: u64,
    /// Failed and slow disk operations, and failed checksums.
    pub errors: u64,
}

/// Decodes a request. Returns `None` if it is invalid.
#[must_use]
pub fn parse_request(argument: &[u8]) -> Option<(Action, Range<u64>)> {
    let [action, offset, len] = argument.as_chunks().0.first_chunk()?.map(u64::from_ne_bytes);
    let action = [Action::Fetch, Action::Check, Action::Evict].into_iter().find(|it| *it as u64 == action)?;
    Some((action, offset..offset.checked_add(len).filter(|_| len <= RANGE_MAX)?))
}

/// Calls [`WARM`] on a file.
///
/// # Errors
/// Those of a read, and EOPNOTSUPP if the mount has no cache.
pub fn warm(file: &File, action: Action, range: Range<u64>) -> io::Result<Words> {
    let mut words = [action as u64, range.start, range.end.saturating_sub(range.start), 0];
    // SAFETY: the opcode has the size of `Words`, and any bytes are a valid value of that type.
    rustix::io::retry_on_intr(|| unsafe {
        rustix::ioctl::ioctl(file, Updater::<WARM, Words>::new(&mut words))
    })?;
    Ok(words)
}
