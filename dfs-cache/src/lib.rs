//! Stores ranges of finalized chunks on a client's local disk. See `docs/design/client-cache.md`.
//!
//! [`Reader`] looks ranges up and reads them, from any number of threads. One [`Writer`] loads, appends and evicts. Nothing is
//! synced: every block has a checksum that depends on its key, so that torn, old or misplaced data is a miss. The crate starts no
//! threads and reads no clock, so the simulator runs it unchanged.
//!
//! Invariant: the index is never locked during disk I/O, so a lookup does not wait for the disk.

mod admission;
mod format;
mod index;
mod reader;
mod writer;

use std::io;
use std::sync::Arc;

use dfs_disk::Disk;
use parking_lot::Mutex;

pub use self::index::{Hit, Usage};
pub use self::reader::Reader;
pub use self::writer::{Priority, Writer};

/// The bounds of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The size of all its files.
    pub bytes: u64,
    /// The memory of its index.
    pub memory: u64,
}

/// Locks the directory and loads its index. `progress` is called for each segment.
///
/// # Errors
/// `WouldBlock` if another process uses the directory, or the error of a failed call.
pub fn open<D: Disk>(disk: D, limits: Limits, progress: impl FnMut()) -> io::Result<(Reader<D>, Writer<D>)> {
    disk.lock()?;
    let index = Arc::new(Mutex::new(index::Index::default()));
    let writer = Writer::load(disk.clone(), Arc::clone(&index), limits, progress)?;
    Ok((Reader { disk, index }, writer))
}
