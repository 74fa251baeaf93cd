//! What the chunk store can answer besides success. Which status goes on the wire, and whom the master
//! is told about, is decided by the callers.

use std::io;

use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, ConfigNum, ServerId};
use dfs_proto::status::Status;

/// What is wrong with a stored block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// Bytes and stored checksum disagree, or the checksum itself was lost.
    Checksum,
    /// The device can't read the sector.
    Unreadable,
}

/// Why an operation on a chunk failed. Nothing was applied unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("chunk {0} is not on this disk")]
    NoChunk(ChunkId),
    #[error("chunk {0} is already on this disk")]
    Exists(ChunkId),
    /// The caller's bytes do not match the caller's checksum.
    #[error("bytes at {offset} of chunk {chunk} do not match their checksum")]
    BadChecksum { chunk: ChunkId, offset: u32 },
    /// To be repaired from another member; see the design's rules B2 to B4.
    #[error("block {block} of chunk {chunk} is corrupt: {damage:?}")]
    Corrupt { chunk: ChunkId, block: u32, damage: Damage },
    /// Only with [`super::ReadMode::CachedOnly`]: ask again on a thread that may wait.
    #[error("the operation would block on disk I/O")]
    WouldBlock,
    /// The disk is down to the space kept for repair and headers.
    #[error("disk is full")]
    NoSpace,
    /// Ranges, data and checksums do not fit each other or the chunk size.
    #[error("ranges, data and checksums are inconsistent")]
    Invalid,
    /// Version or configuration would go backwards (I2).
    #[error("chunk {chunk} is at {version} {config}, which is newer than requested")]
    Older { chunk: ChunkId, version: ChunkVersion, config: ConfigNum },
    /// The replica failed for good: a write or a sync of it did.
    #[error("replica of chunk {0} has failed")]
    Failed(ChunkId),
    /// Damaged bytes could not be kept as evidence. They are as they were, and so is the rest of the replica.
    #[error("block repair postponed: cannot save the corrupt data as evidence: {0}")]
    NotKept(io::Error),
    /// The disk failed the operation; a replica that it changed is failed with it.
    #[error("{what}: {source}")]
    Io { what: &'static str, source: io::Error },
}

impl StoreError {
    /// For `map_err`.
    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> StoreError {
        move |source| StoreError::Io { what, source }
    }

    /// For `map_err` of what changes nothing when the disk is full.
    pub(super) fn full_or_io(what: &'static str) -> impl Fn(io::Error) -> StoreError {
        move |source| match source.kind() {
            io::ErrorKind::StorageFull => StoreError::NoSpace,
            _ => StoreError::Io { what, source },
        }
    }

    /// How the error is told to a peer.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            StoreError::NoChunk(_) => Status::NoChunk,
            StoreError::Exists(_) => Status::Exists,
            StoreError::BadChecksum { .. } => Status::BadChecksum,
            StoreError::Corrupt { .. } => Status::Corrupt,
            StoreError::WouldBlock => Status::Overloaded,
            StoreError::NoSpace | StoreError::NotKept(_) => Status::NoSpace,
            StoreError::Invalid => Status::Invalid,
            StoreError::Older { .. } => Status::WrongChunkVersion,
            StoreError::Failed(_) | StoreError::Io { .. } => Status::DiskFailed,
        }
    }
}

/// Whether an error is this process's or its machine's, and says nothing of the disk: taken for the disk's, it would cost all
/// replicas there.
pub(crate) fn is_ours(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

/// Why a disk was not opened, or not made.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("another process uses this disk")]
    Locked,
    #[error("no disk.json: not a dfs disk, or never completely initialised")]
    NoLabel,
    #[error("already a dfs disk, of cluster {0}")]
    AlreadyInitialised(ClusterId),
    #[error("it has chunks but no disk.json; restore that file, or empty the directory to reuse the disk")]
    ChunksWithoutLabel,
    #[error("belongs to cluster {found}, not {expected}")]
    ForeignCluster { found: ClusterId, expected: ClusterId },
    #[error("belongs to server {found}, not {expected}")]
    ForeignServer { found: ServerId, expected: ServerId },
    #[error("unsupported disk format {found}; this version supports formats up to {known}")]
    Format { found: u32, known: u32 },
    /// A bit rotted or someone edited it. Never guessed around.
    #[error("{file} is corrupt")]
    Damaged { file: &'static str },
    #[error("{what}: {source}")]
    Io { what: &'static str, source: io::Error },
}

impl OpenError {
    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> OpenError {
        move |source| OpenError::Io { what, source }
    }

    /// Whether the disk itself is at fault, and not whoever said that it is one of this server's.
    #[must_use]
    pub fn is_of_disk(&self) -> bool {
        match self {
            OpenError::Io { source, .. } => !is_ours(source),
            OpenError::ChunksWithoutLabel | OpenError::Damaged { .. } => true,
            OpenError::Locked
            | OpenError::NoLabel
            | OpenError::AlreadyInitialised(_)
            | OpenError::ForeignCluster { .. }
            | OpenError::ForeignServer { .. }
            | OpenError::Format { .. } => false,
        }
    }
}
