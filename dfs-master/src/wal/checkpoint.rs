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
mod writer;

pub use download::Download;
pub use format::Section;
pub use reader::{Block, CheckpointReader};
pub use writer::CheckpointWriter;

use std::io;

use dfs_disk::Disk;
use dfs_proto::ids::{ClusterId, Generation, LogIndex};

use super::entry::{ConfState, EntryId};
use super::identity::Identity;

/// The directory.
pub const DIR: &str = "snapshot";
/// The longest payload of a block in bytes. Blocks are closed at a small part of it, and an entry is never divided: a session
/// with all the answers that may be kept takes some 10 MiB.
pub const BLOCK_MAX: usize = 64 << 20;
/// How many good checkpoints are kept.
const KEPT: usize = 2;

/// What a checkpoint is of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckpointMeta {
    /// The last entry that the state includes.
    pub id: EntryId,
    /// The group's members after that entry.
    pub conf: ConfState,
    pub generation: Generation,
    /// Which tables the blocks are of, and in which version each is encoded.
    pub sections: Vec<Section>,
}

/// What is wrong with a checkpoint file.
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

/// The checkpoints of one directory.
#[derive(Clone, Debug)]
pub struct CheckpointStore<D> {
    disk: D,
    cluster: ClusterId,
    generation: Generation,
}

/// The path of the checkpoint at `index`.
#[must_use]
pub fn path(index: LogIndex) -> String {
    format!("{DIR}/{:016x}.snap", index.0)
}

/// How the name of the file ends that is to become a checkpoint, and that a start may remove.
pub(super) const TEMP: &str = ".tmp";

pub(super) fn parse_name(name: &str) -> Option<LogIndex> {
    let hex = name.strip_suffix(".snap").filter(|hex| hex.len() == 16)?;
    u64::from_str_radix(hex, 16).ok().map(LogIndex)
}

impl<D: Disk> CheckpointStore<D> {
    /// The checkpoints of the cluster in `disk`.
    pub fn new(disk: D, identity: &Identity) -> CheckpointStore<D> {
        CheckpointStore { disk, cluster: identity.cluster, generation: identity.generation }
    }

    /// The checkpoints there are, oldest first, good or not.
    ///
    /// # Errors
    /// The failing call's.
    pub fn list(&self) -> io::Result<Vec<LogIndex>> {
        let mut found: Vec<LogIndex> =
            self.disk.list(DIR)?.iter().filter(|e| !e.is_dir).filter_map(|e| parse_name(&e.name)).collect();
        found.sort_unstable();
        Ok(found)
    }

    /// Whether the disk takes another checkpoint as long as the newest, and `beside` bytes of log. One that fills the disk
    /// comes to nothing and stops the log too, so ask before [`CheckpointStore::begin`].
    ///
    /// A small one need leave no more than it takes: it is written before the log needs a segment, and lets old ones go.
    ///
    /// # Errors
    /// `StorageFull`, with what to do; else the failing call's.
    pub fn check_room(&self, beside: u64) -> Result<(), CheckpointError> {
        let io = |source| CheckpointError::Io { path: DIR.to_owned(), source };
        let checkpoints = self.disk.list(DIR).map_err(io)?.into_iter().filter(|entry| !entry.is_dir);
        let newest = checkpoints.filter_map(|entry| Some((parse_name(&entry.name)?, entry.len))).max();
        let need = newest.map_or(0, |(_, len)| len + beside.min(len));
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
    /// The failing call's.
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
        CheckpointReader::open(&self.disk, self.cluster, path(index), Some(index))
    }

    /// Looks at a checkpoint's two ends: is it ours, whole in length, and of which state?
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn check(&self, index: LogIndex) -> Result<CheckpointMeta, CheckpointError> {
        let reader = self.open(index)?;
        reader.check_footer()?;
        Ok(reader.meta().clone())
    }

    /// Reads a checkpoint from end to end.
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn verify(&self, index: LogIndex) -> Result<CheckpointMeta, CheckpointError> {
        let mut reader = self.open(index)?;
        while reader.next_block()?.is_some() {}
        Ok(reader.meta().clone())
    }

    /// Removes what is older than the two newest good checkpoints, and what was never finished.
    /// `verified` is one just finished; others are read through before they count as good. Returns the
    /// older of the two: the log may be pruned up to there. `None` while there is only one.
    ///
    /// # Errors
    /// The failing call's.
    pub fn prune(&self, verified: LogIndex) -> Result<Option<LogIndex>, CheckpointError> {
        let io = |path: &str| {
            let path = path.to_owned();
            move |source| CheckpointError::Io { path, source }
        };
        let all = self.list().map_err(io(DIR))?;
        let good = |index: &&LogIndex| **index == verified || self.verify(**index).is_ok();
        let Some(older) = all.iter().rev().filter(good).nth(KEPT - 1).copied() else { return Ok(None) };
        for index in all.into_iter().filter(|index| *index < older) {
            let path = path(index);
            self.disk.remove(&path).map_err(io(&path))?;
        }
        self.disk.sync_dir(DIR).map_err(io(DIR))?;
        Ok(Some(older))
    }
}
