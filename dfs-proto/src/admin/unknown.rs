//! Lists and deletes unknown replicas: replicas of chunks that have neither a file nor a tombstone.

use serde::{Deserialize, Serialize};

use crate::admin::OrderReport;
use crate::ids::{ChunkId, Ino, ServerNum};
use crate::meta::request;
use crate::units::ChunkIndex;

/// Most chunks in one reply or one deletion request.
pub const UNKNOWN_BATCH: usize = 2048;

/// Lists unknown chunks with ids from `from` on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListUnknown {
    pub from: ChunkId,
}
request!(ListUnknown => UnknownChunks);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnknownChunks {
    pub chunks: Vec<UnknownChunk>,
    /// The start of the next batch, if there is one.
    pub next: Option<ChunkId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnknownChunk {
    pub chunk: ChunkId,
    /// The file and position recorded in a replica's header.
    pub ino: Ino,
    pub index: ChunkIndex,
    pub servers: Vec<ServerNum>,
}

/// Logs tombstones for those of the chunks that are still unknown. It is idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteUnknown {
    pub chunks: Vec<ChunkId>,
    /// Proceed even if servers are down or chunks are unavailable.
    pub force: bool,
}
request!(DeleteUnknown => OrderReport);
