//! Derives a mount's threads and memory from the size of the machine.

use std::num::NonZero;

use dfs_cache::Limits;

use crate::config::Options;

const DEFAULT_WORKERS_MAX: usize = 32;
const READERS_MIN: usize = 2;
const READERS_MAX: usize = 16;
/// Buffers may take this fraction of the memory, within the bounds. They are allocated only while streams need them.
const BUFFER_PARTS: u64 = 32;
const BUFFER_BYTES_MIN: u64 = 256 << 20;
const BUFFER_BYTES_MAX: u64 = 4 << 30;
/// Cached names may take this fraction of the memory, up to about 8 million entries.
const NAME_PARTS: u64 = 8;
const NAME_BYTES_MAX: u64 = 4 << 30;
/// Copies of the pages of shared files may take this fraction of the memory.
const TWIN_PARTS: u64 = 8;
/// The index of the disk cache may take this fraction of the memory.
const CACHE_INDEX_PARTS: u64 = 16;
const DISK_CACHE_BYTES: u64 = 100 << 30;
/// The free memory that the allocator's arenas keep together.
const SPARE_HEAP_BYTES: usize = 96 << 20;

/// Returns the runtime's threads, which encrypt and checksum. The default of half the cores leaves the rest to applications. On
/// two cores, a second worker loses 20% in file creation and small reads, and gains 12% in a single stream.
pub(crate) fn workers(options: &Options) -> usize {
    let by_cores =
        || (std::thread::available_parallelism().map_or(2, NonZero::get) / 2).clamp(1, DEFAULT_WORKERS_MAX);
    options.threads.map_or_else(by_cores, usize::from)
}

/// Returns the threads that read the kernel's requests. They copy data and reply from caches, and hand off the rest.
pub(crate) fn readers(options: &Options) -> usize {
    (workers(options) / 2).clamp(READERS_MIN, READERS_MAX)
}

/// Returns the memory for buffered writes and read-ahead.
pub(crate) fn buffer_bytes(options: &Options) -> usize {
    let by_memory =
        || (dfs_daemon::memory_limit::available() / BUFFER_PARTS).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    usize::try_from(options.cache_bytes.unwrap_or_else(by_memory)).unwrap_or(usize::MAX)
}

/// Returns the free memory that each thread's arena keeps. A stream's buffers would otherwise return to the kernel, and each would
/// cost 256 page faults when it is used again.
pub(crate) fn spare_heap_bytes(options: &Options) -> i32 {
    let all = SPARE_HEAP_BYTES.min(buffer_bytes(options));
    i32::try_from(all / (workers(options) + readers(options))).unwrap_or(i32::MAX)
}

/// Returns the memory for cached names and their inodes.
pub(crate) fn name_bytes() -> u64 {
    (dfs_daemon::memory_limit::available() / NAME_PARTS).min(NAME_BYTES_MAX)
}

/// Returns the memory for the copies of pages that mappings can change.
pub(crate) fn twin_bytes() -> usize {
    usize::try_from(dfs_daemon::memory_limit::available() / TWIN_PARTS).unwrap_or(usize::MAX)
}

pub(crate) fn disk_cache_limits(options: &Options) -> Limits {
    Limits {
        bytes: options.cache_dir_bytes.unwrap_or(DISK_CACHE_BYTES),
        memory: dfs_daemon::memory_limit::available() / CACHE_INDEX_PARTS,
    }
}
