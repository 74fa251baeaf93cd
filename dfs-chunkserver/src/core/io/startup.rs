//! What a driver finds on its disks at startup, and creates the core from.

use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ConfigNum, DiskId, Generation, Ino, LogIndex, OpenNum, Seq, SizeEpoch,
    Term,
};
use dfs_proto::units::ChunkIndex;

use super::{DiskIx, ScrubMark};

/// This process's incarnation, and the high-water mark that it starts with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    pub boot: BootId,
    /// The newest generation saved on its disks, with that generation's highest term and durable index.
    pub generation: Generation,
    pub max_term: Term,
    pub max_index: LogIndex,
}

/// A disk's state at startup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskSetup {
    pub id: DiskId,
    pub free_bytes: u64,
    pub reflinks: bool,
    /// The scrub progress of the previous process.
    pub scrub: ScrubMark,
}

/// A replica found at startup, as described by its header and the fence log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundReplica {
    pub disk: DiskIx,
    pub chunk: ChunkId,
    /// The higher of the versions in the header and the fence log.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    pub ino: Ino,
    pub index: ChunkIndex,
    pub synced: Seq,
    /// The digest from its finalization, if nothing was written since.
    pub finalized: Option<u128>,
    pub learner: bool,
    /// A write or sync of it failed under an earlier process.
    pub failed: bool,
    /// The page cache has survived, because the kernel has not rebooted since the replica joined its configuration.
    /// Also true after a clean shutdown.
    pub same_kernel: bool,
}
