//! The write-ahead log on disk, with the checkpoints that keep it short and the identity of its cluster.
//!
//! It may use only [`dfs_disk::Disk`] for I/O, so that the simulator can cut the power under production code.
//! It treats payloads as bytes; commands and tables belong to the core.
//!
//! Invariants:
//! - Everything that a completed sync covered is recovered intact and in order, or the log refuses to start
//!   (I25).
//! - After one failed write or sync, nothing more is reported as durable (I22).
//! - Records that a checkpoint covers are deleted only once two good checkpoints exist.
//!
//! Reading order: [`entry`] (types), [`record`] and [`segment`] (encoding), [`order`] (valid sequences),
//! [`writer`] and [`sync`], [`checkpoint`], [`mod@recover`] and [`reader`], [`identity`], [`member`], [`files`].
//!
//! Usage: call [`init`] once. At each start, call [`recover()`], load the checkpoint's blocks, apply the
//! replay, and call [`Recovered::into_writer`]. Then append and sync, and occasionally write a checkpoint and
//! prune.

pub mod entry;
pub mod files;
pub mod identity;
pub mod member;
pub mod order;
pub mod reader;
pub mod record;
pub mod recover;
pub mod segment;
pub mod checkpoint;
pub mod sync;
pub mod writer;

pub use checkpoint::{
    Block, CheckpointError, CheckpointMeta, CheckpointReader, CheckpointStore, CheckpointWriter, Section,
};
pub use entry::{ConfState, EntryId, EntryKind, HardState, LogEntry, NodeId, Position, RecordNum};
pub use identity::{Identity, IdentityError, PATH as IDENTITY};
pub use reader::{Replay, ReplayError};
pub use record::{Marker, Record};
pub use recover::{Options, RecoverError, Recovered, TornTail, recover, recover_as};
pub use sync::{Place, SyncHandle, Synced};
pub use writer::{LogWriter, Prune};

use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile, Open};

/// The directory of the segments.
pub const DIR: &str = "log";
/// The smallest segment: tests roll every few records with it.
pub const SEGMENT_MIN: u64 = 4096;

/// How the log is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// Length of a new segment in bytes, at least [`SEGMENT_MIN`]. The longest record must fit.
    pub segment_bytes: u64,
}

impl Default for LogConfig {
    /// 64 MiB: some 300,000 records of a create, and zeroing the next takes under a second on any disk.
    fn default() -> LogConfig {
        LogConfig { segment_bytes: 64 << 20 }
    }
}

impl LogConfig {
    /// Segments of `bytes`, or of [`SEGMENT_MIN`] if that is more.
    #[must_use]
    pub fn with_segments_of(bytes: u64) -> LogConfig {
        LogConfig { segment_bytes: bytes.max(SEGMENT_MIN) }
    }
}

/// Makes an empty log for a new cluster. A crash within leaves a directory that is not initialised, and
/// init can be run again.
///
/// # Errors
/// `Exists` when the directory belongs to a cluster already; else the failing call's.
pub fn init<D: Disk>(disk: &D, identity: &Identity, config: LogConfig) -> Result<(), IdentityError> {
    prepare(disk)?;
    complete(disk, identity, config, EntryId::default())
}

/// Makes a directory ready for a log, and for checkpoints that the log is to go on from.
///
/// # Errors
/// As [`init`].
pub fn prepare<D: Disk>(disk: &D) -> Result<(), IdentityError> {
    disk.lock()?;
    if disk.exists(identity::PATH)? {
        return Err(IdentityError::Exists);
    }
    disk.create_dir_all(DIR)?;
    disk.create_dir_all(checkpoint::DIR)?;
    Ok(disk.sync_dir("")?)
}

/// Makes a prepared directory a cluster's, with a log without entries that goes on from `before`: nothing, or the entry
/// of the checkpoint that is there.
///
/// # Errors
/// As [`init`].
pub fn complete<D: Disk>(
    disk: &D,
    identity: &Identity,
    config: LogConfig,
    before: EntryId,
) -> Result<(), IdentityError> {
    first_segment(disk, identity, config, before)?;
    identity.store(disk)
}

fn first_segment<D: Disk>(
    disk: &D,
    identity: &Identity,
    config: LogConfig,
    before: EntryId,
) -> io::Result<()> {
    let first = RecordNum(1);
    let path = segment::path(first);
    if disk.exists(&path)? {
        disk.remove(&path)?;
    }
    let header = segment::Header { cluster: identity.cluster, first, before, durable: RecordNum::default() };
    let mut bytes = header.encode().to_vec();
    let seed = segment::seed(identity.cluster, first);
    let empty = Record::HardState(HardState { term: before.term, vote: None, commit: before.index });
    record::encode(seed, first, RecordNum::default(), &empty, &mut bytes);
    bytes.resize(usize::try_from(config.segment_bytes).unwrap_or(usize::MAX), 0);
    let file = disk.open(&path, Open::New)?;
    file.write_at(&[IoSlice::new(&bytes)], 0)?;
    file.sync_data()?;
    disk.sync_dir(DIR)
}
