//! The master's commands that compare replicas by content, and repair those that differ.

use serde::{Deserialize, Serialize};

use crate::contents::{BlockData, BlockHash, BlockSet, ContentHash};
use crate::ids::{ChunkId, ChunkVersion, Term};
use crate::meta::request;

/// The part of a fenced replica's state that can prove it equal to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ContentProof {
    /// It has all writes up to its applied sequence number, and no later one.
    pub is_exact: bool,
    /// Its checksums are not those with which it was finalized, so its disk has lost or misplaced a write.
    pub is_altered: bool,
    /// Set if the fence has read all blocks.
    pub content: Option<ContentHash>,
    /// The last write epoch that can have been finalized on it. Set if its process has only found it on the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finalized_upto: Option<crate::ids::OpenNum>,
}

/// Master to chunk server: hash these serving replicas, as they are on the device. Writes continue meanwhile.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HashReplicas {
    pub term: Term,
    /// At most [`super::COMMAND_BATCH`].
    pub chunks: Vec<(ChunkId, ChunkVersion)>,
    /// Pause between reads, to leave the disks to applications.
    pub paced: bool,
}
request!(HashReplicas => ReplicaHashes);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaHashes {
    /// In request order.
    pub results: Vec<ReplicaHash>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicaHash {
    /// With `is_corrupt`, the hash includes blocks that are [`BlockHash::UNKNOWN`].
    Hashed { content: ContentHash, is_corrupt: bool },
    /// The request's time was used up before this replica's turn.
    Postponed,
    /// The replica does not serve that version, or cannot be read.
    Unavailable,
}

/// Master to chunk server: one step in the comparison or the repair of a replica's blocks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaBlocks {
    pub term: Term,
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub action: BlocksAction,
}
request!(ReplicaBlocks => BlocksReply);

/// `Hash`, `Save` and `Replace` need the replica to be fenced at the request's version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlocksAction {
    /// Makes the primary refuse new writes for a few seconds, so that a fence finds the same writes on all members. Fails with `Busy`
    /// while writes are in flight.
    Pause,
    /// Hashes every block.
    Hash,
    /// Durably copies these blocks to a file that is named after the chunk and the version.
    Save(BlockSet),
    /// Reads blocks from that file, or else from the replica.
    Read { blocks: Vec<u32>, is_saved: bool },
    /// Durably overwrites these blocks.
    Replace(Vec<BlockData>),
    /// Deletes the file of saved blocks.
    Release,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlocksReply {
    Done,
    /// Up to the last block that has data.
    Hashes(Vec<BlockHash>),
    Blocks(Vec<BlockData>),
    Replaced {
        digest: u128,
    },
}
