//! The requests of `dfs fsck`, and the findings that it and `dfs-master check` print.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, LogIndex, ServerNum};
use crate::meta::request;

/// The subject of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum FindingKind {
    /// Directories, names, links and attributes.
    Names,
    /// A file's chunk pointers and size.
    File,
    /// A chunk's version, configuration and references.
    Chunk,
    /// An otherwise healthy chunk has fewer members than its goal.
    BelowGoal,
    Tombstone,
    /// An object has an ID that was never issued.
    Id,
    /// Sessions, opens and grants.
    Session,
    /// A counter differs from a full recount.
    Counter,
    /// A replica is missing or differs from the chunk map.
    Replica,
    /// A replica has neither a file nor a tombstone, because the record that created it was lost.
    Unknown,
}

impl FindingKind {
    /// Returns the kind's name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FindingKind::Names => "names",
            FindingKind::File => "file",
            FindingKind::Chunk => "chunk",
            FindingKind::BelowGoal => "below-goal",
            FindingKind::Tombstone => "tombstone",
            FindingKind::Id => "id",
            FindingKind::Session => "session",
            FindingKind::Counter => "counter",
            FindingKind::Replica => "replica",
            FindingKind::Unknown => "unknown",
        }
    }

    /// Returns the recommended action for an operator.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            FindingKind::BelowGoal => {
                "wait for repair; if it does not start, check `dfs server list` for down or full servers"
            }
            FindingKind::Replica => "if `dfs damaged` lists the file, follow its advice",
            FindingKind::Unknown => {
                "expected after a restore or a power loss on the master; see `dfs recover --list-unknown`"
            }
            FindingKind::Names
            | FindingKind::File
            | FindingKind::Chunk
            | FindingKind::Tombstone
            | FindingKind::Id
            | FindingKind::Session
            | FindingKind::Counter => {
                "this is a bug in the master; keep a copy of its data directory and report this line"
            }
        }
    }
}

/// An inconsistency.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Finding {
    pub kind: FindingKind,
    /// The affected inode, chunk, session or server.
    pub object: String,
    pub what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}: {}", self.kind.name(), self.object, self.what, self.kind.advice())
    }
}

/// The numbers of objects that a check has examined.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Looked {
    pub inodes: u64,
    pub directories: u64,
    pub names: u64,
    pub chunks: u64,
    pub tombstones: u64,
    pub sessions: u64,
    pub servers: u64,
    /// Replicas that servers reported.
    pub replicas: u64,
}

/// Checks the master's state in parts, so that other requests are not delayed. `begin` captures the current state. Each
/// further request continues where the previous one on this connection ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fsck {
    pub begin: bool,
}
request!(Fsck => FsckPart);

/// The most findings in one part. With their texts, they stay far below the message size limit.
pub const FINDINGS_MAX: usize = 500;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FsckPart {
    /// The last record included in the checked state.
    pub index: LogIndex,
    /// The check is complete.
    pub done: bool,
    pub found: Vec<Finding>,
    /// The number of findings that were omitted.
    pub more: u64,
    pub looked: Looked,
}

/// Compares the replicas on a server's disks with the chunk map, starting at the chunk `from`. It skips chunks that
/// change in the map meanwhile. A change that has yet to reach the server may cause a false finding, so only a finding
/// that appears twice counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FsckServer {
    pub server: ServerNum,
    pub from: ChunkId,
}
request!(FsckServer => FsckHeld);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FsckHeld {
    pub found: Vec<Finding>,
    /// The number of replicas compared.
    pub replicas: u64,
    pub next: Option<ChunkId>,
}
