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
pub use sync::{SegmentOffset, SyncHandle, Synced};
pub use writer::{LogWriter, Prune};

use std::collections::BTreeMap;
use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile, Open};

/// The directory of the segments.
pub const DIR: &str = "log";
/// The minimum segment length. Tests use it to roll over every few records.
pub const SEGMENT_MIN: u64 = 4096;

/// The log's settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// Length of a new segment in bytes, at least [`SEGMENT_MIN`]. The longest record must fit.
    pub segment_bytes: u64,
}

impl Default for LogConfig {
    /// Uses 64 MiB segments. One holds about 300,000 create records and is zeroed in under a second on any disk.
    fn default() -> LogConfig {
        LogConfig { segment_bytes: 64 << 20 }
    }
}

impl LogConfig {
    /// Returns a configuration with segments of `bytes`, raised to [`SEGMENT_MIN`] if necessary.
    #[must_use]
    pub fn with_segments_of(bytes: u64) -> LogConfig {
        LogConfig { segment_bytes: bytes.max(SEGMENT_MIN) }
    }
}

/// Creates an empty log for a new cluster. A crash during init leaves the directory uninitialised, so init can be run
/// again.
///
/// # Errors
/// `Exists` if the directory already belongs to a cluster, or an I/O error.
pub fn init<D: Disk>(disk: &D, identity: &Identity, config: LogConfig) -> Result<(), IdentityError> {
    prepare(disk)?;
    complete(disk, identity, config, EntryId::default())
}

/// Locks the directory and creates the subdirectories for the log and for any checkpoints that it will continue from.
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

/// Completes a prepared directory: writes a log without entries, then the cluster identity. The log continues from
/// `before`, which is the entry of the directory's checkpoint, or the default if there is none.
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

/// Lists the files in `dir` whose names are 16 hex digits and `suffix`. Returns the number and the length of each.
fn numbered_files<D: Disk>(disk: &D, dir: &str, suffix: &str) -> io::Result<BTreeMap<u64, u64>> {
    let parse =
        |name: &str| u64::from_str_radix(name.strip_suffix(suffix).filter(|hex| hex.len() == 16)?, 16).ok();
    let files = disk.list(dir)?.into_iter().filter(|entry| !entry.is_dir);
    Ok(files.filter_map(|entry| Some((parse(&entry.name)?, entry.len))).collect())
}

/// Creates a file, in place of one that an interrupted attempt may have left.
fn create_file<D: Disk>(disk: &D, path: &str) -> io::Result<D::File> {
    if disk.exists(path)? {
        disk.remove(path)?;
    }
    disk.open(path, Open::New)
}

fn first_segment<D: Disk>(
    disk: &D,
    identity: &Identity,
    config: LogConfig,
    before: EntryId,
) -> io::Result<()> {
    let first = RecordNum(1);
    let header = segment::Header { cluster: identity.cluster, first, before, durable: RecordNum::default() };
    let mut head = header.encode().to_vec();
    let seed = segment::seed(identity.cluster, first);
    let empty = Record::HardState(HardState { term: before.term, vote: None, commit: before.index });
    record::encode(seed, first, RecordNum::default(), &empty, &mut head);
    // A zeroed allocation takes no memory until it is written.
    let mut bytes = vec![0; usize::try_from(config.segment_bytes).unwrap_or(usize::MAX)];
    bytes[..head.len()].copy_from_slice(&head);
    let file = create_file(disk, &segment::path(first))?;
    file.write_at(&[IoSlice::new(&bytes)], 0)?;
    file.sync_data()?;
    disk.sync_dir(DIR)
}
