//! Lists unavailable chunks and carries the operator's decision about them.

use serde::{Deserialize, Serialize};

use crate::control::Examined;
use crate::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, ServerNum};
use crate::meta::{Done, request};
use crate::units::{ChunkIndex, ChunkSize};

/// Lists the chunks that currently have no good replica, as far as the master knows. With `ino`, it lists that file's
/// chunks and `from` is a chunk index. Otherwise it lists all, and `from` is a chunk ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Damaged {
    pub ino: Option<Ino>,
    pub from: u64,
}
request!(Damaged => DamagedPart);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DamagedPart {
    pub chunk_size: ChunkSize,
    pub chunks: Vec<DamagedChunk>,
    /// The readable ranges in this part whose data a crash may have lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub crash_losses: Vec<CrashLoss>,
    /// The start of the next request; `None` at the end.
    pub next: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DamagedChunk {
    pub ino: Ino,
    pub index: ChunkIndex,
    pub chunk: ChunkId,
    /// The highest version at which a member may be fenced. [`RepairChunk`] takes this value and `config`.
    pub version: ChunkVersion,
    pub config: ConfigNum,
    /// The file's size in bytes.
    pub size: u64,
    /// A commit has recorded data in the chunk.
    pub written: bool,
    /// The fault of each replica, or of each unusable fragment.
    pub replicas: Vec<DamagedReplica>,
    /// For a coded chunk, the runs of blocks in its unusable data fragments, each as its first block and its length.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_runs: Option<Vec<(u32, u32)>>,
    /// The listed blocks are not corrupt: they differ among the replicas. See [`super::ListConflicts`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub conflict: bool,
    /// The servers with a replica that is not a member. `None` from a master that does not know [`super::AdoptChunk`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<Vec<ServerNum>>,
}

/// A range of a file that can be read, but may not hold the data that was written there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CrashLoss {
    pub ino: Ino,
    pub index: ChunkIndex,
    pub chunk: ChunkId,
    /// The file's size in bytes.
    pub size: u64,
    /// The half-open range of the file.
    pub range: (u64, u64),
    /// Blocks that did not match their checksums were accepted as torn writes. Otherwise unsynced data may read as zeros.
    pub is_torn: bool,
    /// The range was recovered from a copy that may lack its last writes.
    #[serde(default)]
    pub is_older: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DamagedReplica {
    pub server: ServerNum,
    pub name: String,
    pub why: ReplicaFault,
}

/// Why a replica is unusable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicaFault {
    /// Its server is offline or unreachable. `silent_ms` is the time since its last message, if this master received
    /// one.
    Away { silent_ms: Option<u64> },
    /// Its server is up but has no file for it.
    Missing,
    /// Its disk failed an operation on it.
    Failed,
    /// These blocks do not match their checksums; the others are good.
    Corrupt { blocks: Vec<u32> },
}

/// Verifies a chunk's replica on one server by reading all its blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExamineChunk {
    pub chunk: ChunkId,
    pub server: ServerNum,
}
request!(ExamineChunk => Examined);

/// Accepts the data loss in a chunk without a good replica, so that the chunk becomes usable again. It is refused if
/// the chunk has a good replica, or if its version or configuration has changed. It deletes no replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RepairChunk {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub way: RepairWay,
}
request!(RepairChunk => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepairWay {
    /// Replaces the whole chunk with zeros, on other servers. A coded chunk keeps the blocks that can still be read.
    Zeros,
    /// Zeroes the corrupt blocks in place.
    BadBlocks,
    /// Continues from the outdated replica on this server.
    Stale(ServerNum),
    /// Keeps the data as it is, and drops the chunk's [`CrashLoss`]. The version and the configuration are ignored.
    Acknowledge,
}
