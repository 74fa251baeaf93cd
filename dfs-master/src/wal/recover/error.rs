//! Errors that prevent startup from a log. Each message gives the location and the remedy.

use std::fmt;
use std::io;

use dfs_proto::ids::{ClusterId, LogIndex};

use super::super::checkpoint::CheckpointError;
use super::super::entry::{EntryId, RecordNum};
use super::super::identity::IdentityError;
use super::super::order::OrderViolation;
use super::super::record::Fault;

/// The remedy that every message about lost files offers.
const FROM_SERVERS: &str = "restore from the chunk servers' log mirrors with `dfs recover --from-servers` \
     (docs/guide/disaster-recovery.md)";

/// The record or segment header that proves a corrupt record was durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Witness {
    pub segment: String,
    pub offset: u64,
    /// The witness proves all records up to this one durable.
    pub durable: RecordNum,
}

/// A record that was durable and is now corrupt or missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    pub segment: String,
    pub offset: u64,
    pub record: RecordNum,
    pub fault: Fault,
    /// The last entry before the damage.
    pub last: LogIndex,
    pub witness: Witness,
    /// The number of intact records after the damage.
    pub later_records: u64,
    pub(super) used_to: u64,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Damage { segment, offset, record, fault, last, witness, later_records, .. } = self;
        write!(
            f,
            "the metadata log is corrupt: {segment} at offset {offset}, record {} (after entry {last}): \
             {fault}. {} at offset {} proves that records up to {} were durable, and {later_records} \
             intact records follow. Restore {segment} from a copy of this directory; or {FROM_SERVERS}; \
             or discard every change after entry {last} by starting once with `dfs-master run \
             --accept-metadata-loss {last}`",
            record.0, witness.segment, witness.offset, witness.durable.0
        )
    }
}

/// Why the master cannot start from this log.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("the directory is in use by another process")]
    InUse,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
    #[error("{0}")]
    Damage(Box<Damage>),
    #[error("{file} belongs to cluster {found}, but this directory to cluster {ours}; move the file away")]
    Foreign { file: String, found: ClusterId, ours: ClusterId },
    #[error("{file} starts at record {:016x}, which does not match its name", found.0)]
    Misnamed { file: String, found: RecordNum },
    #[error("{file} at offset {offset} was written by a newer version ({what}); upgrade dfs-master")]
    Newer { file: String, offset: u64, what: String },
    #[error(
        "{segment} at offset {offset}, record {}: {violation}. The checksum is valid, so the cause is a \
         bug or a misplaced file; keep the directory and report this error",
        record.0
    )]
    OutOfOrder { segment: String, offset: u64, record: RecordNum, violation: OrderViolation },
    #[error("log/{:016x}.seg overlaps the previous segment; check for a misplaced file", .0.0)]
    Overlap(RecordNum),
    #[error(
        "the log starts at entry {have}, but entry {need} is required (skipped snapshots: {skipped}). \
         Restore the missing segments, or {FROM_SERVERS}"
    )]
    Missing { need: LogIndex, have: LogIndex, skipped: String },
    #[error(
        "the header of the first log segment, {segment}, is corrupt. Restore the file from a copy of \
         this directory, or {FROM_SERVERS}"
    )]
    Header { segment: String },
    #[error(
        "{} exists, but all log segments are missing. Restore the log directory, or {FROM_SERVERS}",
        super::super::identity::PATH
    )]
    Empty,
    #[error(transparent)]
    Checkpoint(CheckpointError),
    #[error(
        "the snapshot at entry {} has term {}, but the log has term {}. Remove the file that does not \
         belong here, or {FROM_SERVERS}",
        checkpoint.index,
        checkpoint.term,
        log.term
    )]
    CheckpointDisagrees { checkpoint: EntryId, log: EntryId },
}

/// Returns a function that adds the path, or what was attempted, to an I/O error.
pub(super) fn io_at(what: &str) -> impl Fn(io::Error) -> RecoverError + Copy {
    move |source| RecoverError::Io { what: what.to_owned(), source }
}

impl RecoverError {
    /// Adds to a `Missing` error the reasons why checkpoints that might cover the gap were skipped.
    pub(super) fn with_skipped(mut self, unusable: &[(LogIndex, CheckpointError)]) -> RecoverError {
        if let RecoverError::Missing { skipped, .. } = &mut self {
            let texts: Vec<String> = unusable.iter().map(|(_, why)| why.to_string()).collect();
            *skipped = if texts.is_empty() { "none".to_owned() } else { texts.join("; ") };
        }
        self
    }
}
