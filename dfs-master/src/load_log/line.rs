//! The fields of a load log line. An omitted field keeps its value from earlier lines, except that omitted reads and
//! writes are zero.

use dfs_proto::admin::Policy;
use dfs_proto::ids::{ChunkId, ServerNum};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::core::policy::{CopyStep, Reason, Rest};

/// The format version. A reader rejects other versions.
pub const VERSION: u32 = 1;
/// The fields of a chunk's entry that are zero when omitted.
pub(super) const LOAD_FIELDS: [&str; 2] = ["read_milli", "write_milli"];

/// The reason why a line is self-contained, so that a reader needs no earlier line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Begins {
    /// A master became the leader, and has no earlier policy state.
    Leader,
    /// The previous file reached its size limit.
    Rotated,
    /// Some seconds could not be written.
    Gap,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Line {
    pub(super) version: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) begins: Option<Begins>,
    pub(super) unix_ms: i64,
    pub(super) at_us: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) lost_seconds: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) policy: Option<Policy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) limits: Option<LimitsLine>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pace_permille: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) budget_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) servers: Vec<Map<String, Value>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) chunks: Vec<Map<String, Value>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) gone: Vec<ChunkId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rest: Option<Rest>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) decisions: Vec<DecisionLine>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The limits that result from the policy's settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct LimitsLine {
    pub(super) max_milli: u64,
    pub(super) min_milli: u64,
    pub(super) budget_bytes_per_s: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DecisionLine {
    pub(super) chunk: ChunkId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) raise: Option<Vec<CopyStep>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lower: Option<ServerNum>,
    pub(super) reason: String,
    pub(super) inputs: Reason,
    pub(super) why: String,
}
