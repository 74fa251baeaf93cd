//! The record of one policy step: its inputs, settings and decisions. The load log stores it.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::{ChunkIndex, Micros, Timespec};
use serde::{Deserialize, Serialize};

use super::{ChunkView, CostRate, Decision, Limits, Pace, ServerView, Thresholds};

/// One step of the policy.
#[derive(Clone, PartialEq, Debug)]
pub struct LoadSecond {
    pub at: Micros,
    pub wall: Timespec,
    /// This is the leader's first step, so there is no history.
    pub first: bool,
    pub thresholds: Thresholds,
    pub limits: Limits,
    pub pace: Pace,
    /// The bytes available for copies before the decisions.
    pub budget_bytes: u64,
    pub chunks: Vec<ChunkSeen>,
    pub rest: Rest,
    /// Deleted chunks that were above their goal or changing in the previous step.
    pub gone: Vec<ChunkId>,
    pub servers: Vec<ServerView>,
    pub decisions: Vec<Decision>,
}

impl LoadSecond {
    pub(crate) fn unix_ms(&self) -> i64 {
        self.wall.sec.saturating_mul(1000).saturating_add(i64::from(self.wall.nsec / 1_000_000))
    }
}

/// A chunk as the policy saw it. Its history is omitted, because it follows from the earlier steps.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ChunkSeen {
    #[serde(flatten)]
    pub view: ChunkView,
    #[serde(rename = "inode")]
    pub ino: Ino,
    pub index: ChunkIndex,
    /// [`Held::name`](super::Held::name), if the chunk was examined and left unchanged.
    pub held: Option<String>,
}

/// The totals of the chunks with traffic that are too many to list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rest {
    pub chunks: u64,
    #[serde(rename = "read_milli")]
    pub read: CostRate,
    #[serde(rename = "write_milli")]
    pub write: CostRate,
}
