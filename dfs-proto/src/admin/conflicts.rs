//! Conflicts: blocks in which a chunk's replicas differed, although each matched its checksums.

use serde::{Deserialize, Serialize};

use crate::contents::BlockData;
use crate::ids::{ChunkId, ChunkVersion, Ino, ServerNum};
use crate::meta::{Done, request};

/// The progress and the findings of the comparison of replicas by content.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ComparisonReport {
    /// Chunks from release 0.4.0 or earlier whose replicas have never been compared.
    pub uncompared: u64,
    /// Always false. It is a documented JSON key.
    pub awaits_upgrade: bool,
    /// Chunks from those releases that were erasure-coded, and so had no replicas to compare.
    pub unverifiable: u64,
    /// The comparison of `dfs scrub start` is in progress.
    pub forced: bool,
    /// Conflicts with blocks that cannot be read yet.
    pub unresolved: u64,
    /// The other conflicts, whose versions are kept until an operator releases them.
    pub resolved: u64,
}

/// Names a conflict by its chunk, and the version of the recovery that found it. The master's log stores this type too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ConflictId {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
}

/// Lists the conflicts of one file, or all.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListConflicts {
    pub ino: Option<Ino>,
    pub from: ConflictId,
}
request!(ListConflicts => ConflictList);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictList {
    pub conflicts: Vec<ConflictReport>,
    pub next: Option<ConflictId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictReport {
    pub id: ConflictId,
    /// The file's path from the root, or its path at the time if it has none now.
    pub path: String,
    /// The chunk's offset in the file.
    pub offset: u64,
    /// The runs of blocks that differed, each as its first block and its length. While some are undecided, only those.
    pub runs: Vec<(u32, u32)>,
    pub state: ConflictState,
    pub versions: Vec<ConflictVersion>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConflictState {
    /// Some blocks have no majority, so an operator must choose.
    Undecided,
    /// The winning version has yet to be copied to all replicas.
    Repairing,
    Repaired,
    /// No file or snapshot uses the chunk any more.
    Deleted,
}

/// A server that keeps its version of a conflict's blocks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictVersion {
    pub server: ServerNum,
    pub name: String,
    pub up: bool,
    /// Another version has won for some of the blocks.
    pub lost: bool,
}

/// Reads a server's version of up to [`crate::contents::BLOCK_DATA_MAX`] of a conflict's blocks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadConflict {
    pub id: ConflictId,
    pub server: ServerNum,
    pub blocks: Vec<u32>,
}
request!(ReadConflict => ConflictBlocks);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictBlocks {
    pub blocks: Vec<BlockData>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResolveConflict {
    pub id: ConflictId,
    pub resolution: Resolution,
}
request!(ResolveConflict => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Resolution {
    /// Makes this server's version win the blocks without a majority.
    Choose(ServerNum),
    /// Like `Choose`, but if every block has a majority, this server's version wins all blocks that await their repair.
    Override(ServerNum),
    /// Deletes the kept versions of a conflict that is resolved.
    Release,
}
