//! Checkpoints: the complete state at one log entry, as a file of checksummed blocks. The state machine defines the
//! blocks' contents, and [`mod@super::recover`] chooses the checkpoint to load.
//!
//! Invariant: a checkpoint file is complete, synced and read back before its writer reports success, and nothing older
//! is deleted until then. Two are kept: if the newest is corrupt, the older one and the log after it are used instead.
//!
//! A checkpoint is written on a separate thread while appends continue. It shares no state with the log writer.

mod download;
mod format;
mod reader;
mod temp_file;
mod writer;

pub use download::Download;
pub use format::Section;
pub use reader::{Block, CheckpointReader};
pub use writer::CheckpointWriter;

use std::io;

use dfs_disk::Disk;
use dfs_proto::ids::{ClusterId, Generation, LogIndex};
use serde::{Deserialize, Serialize};

use super::entry::{ConfState, EntryId};
use super::identity::Identity;
use super::numbered_files;

/// The directory of the checkpoint files.
pub const DIR: &str = "snapshot";
/// The maximum payload of a block in bytes. Blocks are normally much smaller, but an entry is never split, and a
/// session with a full reply cache takes about 10 MiB.
pub const BLOCK_MAX: usize = 64 << 20;
/// The number of good checkpoints to retain.
const KEPT: usize = 2;

/// Describes the state that a checkpoint contains. The header stores this type, so any change of its fields needs a new format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckpointMeta {
    pub generation: Generation,
    /// The last entry that the state includes.
    pub id: EntryId,
    /// The group's members after that entry.
    pub conf: ConfState,
    /// The tables in the checkpoint, each with its encoding version.
    pub sections: Vec<Section>,
}

/// Why a checkpoint file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    #[error("{path} is corrupt at offset {offset}: {what}")]
    Damaged { path: String, offset: u64, what: &'static str },
    #[error("{path} belongs to cluster {found}, not to {ours}")]
    Foreign { path: String, found: ClusterId, ours: ClusterId },
    #[error("{path} has unsupported format {format}; upgrade dfs-master")]
    Newer { path: String, format: u32 },
}

/// Returns a function that adds the path to an I/O error.
pub(super) fn io_at(path: &str) -> impl Fn(io::Error) -> CheckpointError + Copy {
    move |source| CheckpointError::Io { path: path.to_owned(), source }
}

/// The checkpoints of one directory.
#[derive(Clone, Debug)]
pub struct CheckpointStore<D> {
    disk: D,
    cluster: ClusterId,
    generation: Generation,
}

/// Returns the path of the checkpoint at `index`.
#[must_use]
pub fn path(index: LogIndex) -> String {
    format!("{DIR}/{:016x}{SUFFIX}", index.0)
}

pub(super) const SUFFIX: &str = ".snap";
/// The suffix of an unfinished checkpoint file. Startup removes such files.
pub(super) const TEMP: &str = ".tmp";

impl<D: Disk> CheckpointStore<D> {
    /// Returns the store for the cluster's checkpoints on `disk`.
    pub fn new(disk: D, identity: &Identity) -> CheckpointStore<D> {
        CheckpointStore { disk, cluster: identity.cluster, generation: identity.generation }
    }

    /// Lists the checkpoints, oldest first, without verifying them.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn list(&self) -> io::Result<Vec<LogIndex>> {
        Ok(numbered_files(&self.disk, DIR, SUFFIX)?.into_keys().map(LogIndex).collect())
    }

    /// Checks that the disk has space for another checkpoint as large as the newest, plus `log_reserve` bytes of log. Call
    /// this before [`CheckpointStore::begin`]: a checkpoint that fills the disk fails and also stops the log.
    ///
    /// The reserve for the log is capped at the checkpoint's size. A small checkpoint completes before the log needs a
    /// new segment, and allows old segments to be pruned.
    ///
    /// # Errors
    /// `StorageFull` with advice for the operator, or an I/O error.
    pub fn check_free_space(&self, log_reserve: u64) -> Result<(), CheckpointError> {
        let io = io_at(DIR);
        let newest = numbered_files(&self.disk, DIR, SUFFIX).map_err(io)?.pop_last();
        let need = newest.map_or(0, |(_, len)| len + log_reserve.min(len));
        let free = self.disk.space().map_err(io)?.free;
        if free >= need {
            return Ok(());
        }
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        let why = format!(
            "the disk has {} MiB free, but the snapshot and the log need {} MiB; free space, or move the \
             data directory to a larger disk",
            mib(free),
            mib(need)
        );
        Err(io(io::Error::new(io::ErrorKind::StorageFull, why)))
    }

    /// Begins the checkpoint of the state after `id`.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn begin(
        &self,
        id: EntryId,
        conf: ConfState,
        sections: Vec<Section>,
    ) -> Result<CheckpointWriter<D>, CheckpointError> {
        let meta = CheckpointMeta { id, conf, generation: self.generation, sections };
        CheckpointWriter::begin(self.clone(), meta)
    }

    /// Opens a checkpoint for reading.
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn open(&self, index: LogIndex) -> Result<CheckpointReader<D>, CheckpointError> {
        CheckpointReader::open(&self.disk, self.cluster, path(index), index)
    }

    /// Checks only the header and the footer, which shows that the checkpoint belongs to this cluster and is not
    /// truncated.
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn check(&self, index: LogIndex) -> Result<CheckpointMeta, CheckpointError> {
        let reader = self.open(index)?;
        reader.check_footer()?;
        Ok(reader.meta().clone())
    }

    /// Reads the entire checkpoint and verifies every block.
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn verify(&self, index: LogIndex) -> Result<CheckpointMeta, CheckpointError> {
        let mut reader = self.open(index)?;
        while reader.next_block()?.is_some() {}
        Ok(reader.meta().clone())
    }

    /// Removes the checkpoints that are older than the two newest good ones. `verified` has just been written and
    /// verified. Any other checkpoint is read in full before it counts as good.
    ///
    /// Returns the older of the two, up to which the log may be pruned, or `None` if there are fewer than two.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn prune(&self, verified: LogIndex) -> Result<Option<LogIndex>, CheckpointError> {
        let all = self.list().map_err(io_at(DIR))?;
        let good = |index: &&LogIndex| **index == verified || self.verify(**index).is_ok();
        let Some(older) = all.iter().rev().filter(good).nth(KEPT - 1).copied() else { return Ok(None) };
        for index in all.into_iter().filter(|index| *index < older) {
            let path = path(index);
            self.disk.remove(&path).map_err(io_at(&path))?;
        }
        self.disk.sync_dir(DIR).map_err(io_at(DIR))?;
        Ok(Some(older))
    }
}
