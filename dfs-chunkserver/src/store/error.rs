//! The errors of the chunk store. Callers decide which status goes on the wire, and which failures are reported to the
//! master.

use std::io;

use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, ConfigNum, ServerId};
use dfs_proto::status::Status;

/// The result of an operation on a chunk.
pub(crate) type Result<T, E = StoreError> = std::result::Result<T, E>;

/// The kind of damage to a stored block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// The data does not match its stored checksum, or the checksum is lost.
    Checksum,
    /// The device cannot read the sector.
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
    /// The block must be repaired from another member. See rules B2 to B4.
    #[error("block {block} of chunk {chunk} is corrupt: {damage:?}")]
    Corrupt { chunk: ChunkId, block: u32, damage: Damage },
    /// Only with [`super::ReadMode::CachedOnly`]: retry on a thread that may block.
    #[error("the operation would block on disk I/O")]
    WouldBlock,
    /// Free space is down to the reserve for repairs and headers.
    #[error("disk is full")]
    NoSpace,
    /// The ranges, data and checksums are inconsistent, or exceed the chunk size.
    #[error("ranges, data and checksums are inconsistent")]
    Invalid,
    /// The version or the configuration would decrease (I2).
    #[error("chunk {chunk} is at {version} {config}, which is newer than requested")]
    Older { chunk: ChunkId, version: ChunkVersion, config: ConfigNum },
    /// The replica has failed permanently, after a failed write or sync.
    #[error("replica of chunk {0} has failed")]
    Failed(ChunkId),
    /// Corrupt bytes could not be saved as evidence. They are unchanged, as is the rest of the replica.
    #[error("block repair postponed: cannot save the corrupt data as evidence: {0}")]
    EvidenceNotSaved(io::Error),
    /// An I/O error. If the operation changed a replica, that replica has failed.
    #[error("{what}: {source}")]
    Io { what: &'static str, source: io::Error },
}

impl StoreError {
    /// Returns a converter for `map_err`.
    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> StoreError {
        move |source| StoreError::Io { what, source }
    }

    /// Returns a converter for `map_err`, for operations that change nothing on a full disk.
    pub(super) fn full_or_io(what: &'static str) -> impl Fn(io::Error) -> StoreError {
        move |source| match source.kind() {
            io::ErrorKind::StorageFull => StoreError::NoSpace,
            _ => StoreError::Io { what, source },
        }
    }

    /// Returns the status that reports this error to a peer.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            StoreError::NoChunk(_) => Status::NoChunk,
            StoreError::Exists(_) => Status::Exists,
            StoreError::BadChecksum { .. } => Status::BadChecksum,
            StoreError::Corrupt { .. } => Status::Corrupt,
            StoreError::WouldBlock => Status::Overloaded,
            StoreError::NoSpace | StoreError::EvidenceNotSaved(_) => Status::NoSpace,
            StoreError::Invalid => Status::Invalid,
            StoreError::Older { .. } => Status::WrongChunkVersion,
            StoreError::Failed(_) | StoreError::Io { .. } => Status::DiskFailed,
        }
    }
}

/// Returns whether the process or the machine has run out of descriptors or memory. Treating that as a disk failure
/// would cost all replicas on the disk.
pub(crate) fn is_resource_exhaustion(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

/// Why a disk could not be opened or initialized.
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
    /// The file is corrupt or was edited. Its contents are never guessed.
    #[error("{file} is corrupt")]
    Damaged { file: &'static str },
    #[error("{what}: {source}")]
    Io { what: &'static str, source: io::Error },
}

impl OpenError {
    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> OpenError {
        move |source| OpenError::Io { what, source }
    }

    /// Returns whether the disk itself is at fault, as opposed to the configuration or the process.
    #[must_use]
    pub fn is_disk_fault(&self) -> bool {
        match self {
            OpenError::Io { source, .. } => !is_resource_exhaustion(source),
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
