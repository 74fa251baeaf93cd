//! Settings, load reports and explanations of load-adaptive replication.

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, Ino};
use crate::meta::request;
use crate::units::{ChunkIndex, Timespec};
use crate::words::path_in_words;

/// Changes the policy settings that are present, and returns all settings. The thresholds and the budget are in the
/// operator's notation: `auto`, or a number.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Policy {
    /// Load per replica: `50MB/s`, `2000req/s`, or a number of cost units per second.
    pub max_threshold: Option<String>,
    pub min_threshold: Option<String>,
    pub max_replicas: Option<u64>,
    /// In bytes per second.
    pub replication_budget: Option<String>,
    pub raise_after_ms: Option<u64>,
    pub lower_after_ms: Option<u64>,
    pub cooldown_ms: Option<u64>,
    pub surplus_permille: Option<u64>,
    /// The class of the servers that load-driven replicas prefer; empty for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hot_class: Option<String>,
}
request!(Policy => PolicyReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyReport {
    /// Why the change was refused. The other fields then show the unchanged settings.
    pub refused: Option<String>,
    /// The current settings, with every field present.
    pub set: Policy,
    /// The effective thresholds for the servers that are up, in thousandths of a cost unit per second.
    pub max_milli: u64,
    pub min_milli: u64,
    pub budget_bytes_per_s: u64,
    /// Share of the budget that is available: less than 1000 while copies slow down other requests.
    pub pace_permille: u16,
    /// Replicas that are yet to be added. `lowering` counts those to be removed.
    pub raising: u64,
    pub lowering: u64,
    /// The effective max and min thresholds, formatted in one unit.
    pub effective: Option<(String, String)>,
    /// What the effective max threshold is derived from.
    pub basis: Option<String>,
}

/// The thresholds per replica that apply to one chunk, formatted in one unit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkThresholds {
    pub max: String,
    pub min: String,
    /// What `max` is derived from.
    pub basis: String,
}

/// Lists the busiest chunks, or the chunks of one file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Heat {
    pub ino: Option<Ino>,
    pub most: u32,
}
request!(Heat => HeatReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeatReport {
    /// Busiest first, or in index order for one file.
    pub chunks: Vec<ChunkHeatReport>,
    /// The load above which a replica is hot, in thousandths of a cost unit per second.
    pub max_milli: u64,
}

/// A chunk's load.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkHeatReport {
    pub chunk: ChunkId,
    pub ino: Ino,
    pub index: ChunkIndex,
    pub path: serde_bytes::ByteBuf,
    /// The decayed read cost per second over all replicas, in thousandths. `recent_milli` covers only the last few
    /// seconds.
    pub read_milli: u64,
    pub recent_milli: u64,
    pub write_milli: u64,
    pub goal: u8,
    /// Additional replicas that are planned or being backfilled.
    pub to_come: u8,
    /// Server names, with the primary first.
    pub replicas: Vec<String>,
    /// Reads of the last three seconds, over all replicas.
    pub read_bytes_per_s: u64,
    pub read_requests_per_s: u64,
    /// The load per replica is above the max threshold.
    pub hot: bool,
    /// The code of a coded chunk, such as `4+2`. `replicas` then lists only those for read load, and `goal` is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    pub thresholds: Option<ChunkThresholds>,
}

/// A [`HeatReport`] in the form that users and scripts read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct HeatShown {
    pub max_milli: u64,
    pub chunks: Vec<ChunkHeatShown>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ChunkHeatShown {
    pub chunk: ChunkId,
    pub path: String,
    pub inode: Ino,
    pub index: ChunkIndex,
    pub read_milli: u64,
    pub recent_milli: u64,
    pub write_milli: u64,
    pub goal: u8,
    pub to_come: u8,
    pub replicas: Vec<String>,
    pub read_bytes_per_s: u64,
    pub read_requests_per_s: u64,
    pub code: Option<String>,
    pub thresholds: Option<ChunkThresholds>,
}

impl HeatReport {
    #[must_use]
    pub fn shown(&self) -> HeatShown {
        let chunk = |chunk: &ChunkHeatReport| ChunkHeatShown {
            chunk: chunk.chunk,
            path: path_in_words(&chunk.path),
            inode: chunk.ino,
            index: chunk.index,
            read_milli: chunk.read_milli,
            recent_milli: chunk.recent_milli,
            write_milli: chunk.write_milli,
            goal: chunk.goal,
            to_come: chunk.to_come,
            replicas: chunk.replicas.clone(),
            read_bytes_per_s: chunk.read_bytes_per_s,
            read_requests_per_s: chunk.read_requests_per_s,
            code: chunk.code.clone(),
            thresholds: chunk.thresholds.clone(),
        };
        HeatShown { max_milli: self.max_milli, chunks: self.chunks.iter().map(chunk).collect() }
    }
}

/// Lists the load-driven decisions and changes for chunks, newest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkChanges {
    pub most: u32,
}
request!(ChunkChanges => ChangeReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeReport {
    pub changes: Vec<ChunkChange>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkChange {
    pub chunk: ChunkId,
    /// The path from the root; empty if the chunk no longer exists.
    pub path: String,
    /// The master's wall-clock time of the change.
    pub unix_s: i64,
    /// A description of the change and its reason.
    pub what: String,
}

/// Requests the reasons for a chunk's current replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ExplainChunk {
    Chunk(ChunkId),
    At(Ino, ChunkIndex),
}
request!(ExplainChunk => ChunkExplained);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkExplained {
    pub heat: ChunkHeatReport,
    /// The utilisation of each replica's server, in permille.
    pub utilisation: Vec<u16>,
    pub max_milli: u64,
    pub min_milli: u64,
    /// Why the chunk has its current number of replicas.
    pub now: String,
    /// The master's wall-clock time.
    pub wall: Timespec,
    /// The decisions and changes that this leader still remembers, oldest first.
    pub past: Vec<(Timespec, String)>,
    /// The most replicas that load can raise the chunk to.
    pub max_replicas: u8,
    /// The load and thresholds in the policy's unit.
    pub rates: Option<ExplainedRates>,
    /// For each replica, whether its entry of `utilisation` is only a lower bound.
    pub utilisation_unknown: Vec<bool>,
    /// Time until the next surplus replica is removed, if the load stays below the min threshold.
    pub lower_in_ms: Option<u64>,
    /// Why the chunk is coded or replicated, and which class it prefers.
    pub layout: Option<String>,
    pub stripe: Option<super::StripeReport>,
}

/// A chunk's current read load and its thresholds, formatted in one unit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExplainedRates {
    pub total: String,
    pub per_replica: String,
    pub max: String,
    pub min: String,
}
