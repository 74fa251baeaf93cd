//! The record of one policy step: its inputs, settings and decisions. The load log stores it.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::{ChunkIndex, Micros, Timespec};

use super::{ChunkView, CostRate, Decision, Limits, Pace, ServerView, Thresholds};

/// A second of the policy.
#[derive(Clone, PartialEq, Debug)]
pub struct LoadSecond {
    pub at: Micros,
    pub wall: Timespec,
    /// Nothing is remembered of before: it is this leader's first.
    pub first: bool,
    pub thresholds: Thresholds,
    pub limits: Limits,
    pub pace: Pace,
    /// What copies might move before it decided.
    pub budget_bytes: u64,
    pub chunks: Vec<ChunkSeen>,
    pub rest: Rest,
    /// Chunks that are no more, of those with more replicas than their goal or changing ones.
    pub gone: Vec<ChunkId>,
    pub servers: Vec<ServerView>,
    pub decisions: Vec<Decision>,
}

/// A chunk as the policy saw it; its memory is left out, which follows from the seconds before.
#[derive(Clone, PartialEq, Debug)]
pub struct ChunkSeen {
    pub view: ChunkView,
    pub ino: Ino,
    pub index: ChunkIndex,
    /// [`Held::name`](super::Held::name), if it was looked at and left alone.
    pub held: Option<String>,
}

/// Chunks that are read or written, and too many to be told of.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rest {
    pub chunks: u64,
    pub read: CostRate,
    pub write: CostRate,
}
