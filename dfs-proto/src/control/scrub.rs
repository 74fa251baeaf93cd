//! A server's data integrity: detected corruption, block repairs and scrub progress.

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, DiskId, Term};
use crate::meta::{Done, request};

/// Part of every heartbeat. The counters begin at the server's start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScrubReport {
    /// Blocks that were found corrupt or unreadable.
    pub found: u64,
    /// Blocks repaired from another member.
    pub mended: u64,
    /// Local rewrites: header slots, sectors of checksum tables, and blocks that were intact in memory.
    pub rewritten: u64,
    /// Chunks whose replicas differed although each matched its own checksums.
    pub diverged: u64,
    /// Blocks that are currently corrupt. `hopeless` counts the unrecoverable ones, of which no member has a good copy.
    pub damaged: u64,
    pub hopeless: u64,
    /// The first unrecoverable blocks, at most [`BLOCKS_REPORTED`].
    pub blocks: Vec<(ChunkId, u32)>,
    pub disks: Vec<DiskScrub>,
}

/// The most blocks that a heartbeat lists.
pub const BLOCKS_REPORTED: usize = 64;

/// The scrub progress of one disk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskScrub {
    pub disk: DiskId,
    /// Completed passes in the disk's lifetime.
    pub passes: u64,
    /// Replicas scrubbed in this pass, out of `total`.
    pub done: u64,
    pub total: u64,
    /// Bytes read since the server started.
    pub bytes: u64,
    /// The duration of this pass so far. It should finish within `period_s`.
    pub elapsed_s: u64,
    pub period_s: u64,
    /// The time since the least recently scrubbed replica was scrubbed; `None` if some replica never was.
    pub oldest_s: Option<u64>,
    /// An operator has forced this pass, so it runs at the disk's full speed.
    pub hurried: bool,
    /// The pass will not finish in time unless the disk becomes less busy.
    pub behind: bool,
}

/// Master to chunk server: scrub all replicas now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartScrub {
    pub term: Term,
}
request!(StartScrub => Done);
