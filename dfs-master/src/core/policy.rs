//! The load policy: decides which chunks gain or lose replicas. [`decide`] is a pure function of the latest view of the
//! cluster. `docs/design/load-policy.md` has its decision table, and a test covers every row.
//!
//! Owns the rules and their state: per-chunk history ([`Memory`]), the token bucket for copies ([`TokenBucket`]), and the
//! throttle on their interference ([`Pace`]). It does not inspect the cluster, or copy or remove replicas. The caller
//! fills in the [`View`], carries out the decisions and stores the state.
//!
//! Invariants:
//! - No decision leaves a chunk with fewer members than its goal, or gives it more than its upper bound.
//! - No chunk reverses direction twice within a cooldown.
//!
//! Usage, once a second: call [`observe_load`] for every chunk in the view, then [`decide`], then [`Memory::changed`] for
//! every chunk that is acted on. Deduct the bytes of the copies from the token bucket.

mod budget;
mod lower;
mod memory;
mod planner;
mod raise;
mod reason;
mod settings;
mod thresholds;
mod units;
mod wording;
mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;
use serde::{Deserialize, Serialize};

use self::planner::Planner;
use crate::core::placement::Site;

pub use budget::{Baseline, Pace, TokenBucket, is_disturbed};
pub(super) use memory::left_permille;
pub use memory::{Memory, Seconds, observe_load};
pub(super) use raise::target;
pub use reason::{Held, Lack, Reason};
pub use record::{ChunkSeen, LoadSecond, Rest};
pub use thresholds::{BadThresholds, Limits, Thresholds};
pub use units::{BadThreshold, CopyBudget, RequestSize, Scale, Threshold, Unit};
pub use wording::Wording;

/// Most concurrent copies for load into one server. Repairs are counted separately.
pub const COPIES_IN: usize = 2;
/// Most concurrent copies for load out of one server.
pub const COPIES_OUT: usize = 2;
/// With an `auto` threshold, a chunk is raised only if a holder is busier than this.
pub const BUSY_PERMILLE: u16 = 600;
/// Surplus replicas are removed from a disk with less than this share free. Free space excludes the reserve for
/// repairs, in which writes are refused.
pub const RESERVE_PERMILLE: u64 = 50;
/// The share that must stay free after a copy, so that the copy does not itself cause removals.
pub const FREE_AFTER_COPY_PERMILLE: u64 = 100;

/// Bytes that cost as much as a request.
const BYTES_PER_UNIT: u64 = 65_536;

/// A cost per second, in thousandths of a unit. Each request costs one unit, and so does each 64 KiB transferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CostRate(pub u64);

impl CostRate {
    #[must_use]
    pub fn per_second(units: u64) -> CostRate {
        CostRate(units.saturating_mul(1000))
    }

    /// Returns the lowest cost of `bytes_per_s`, where requests are so large that their number is negligible.
    #[must_use]
    pub fn of_capacity(bytes_per_s: u64) -> CostRate {
        let milli = u128::from(bytes_per_s) * 1000 / u128::from(BYTES_PER_UNIT);
        CostRate(u64::try_from(milli).unwrap_or(u64::MAX))
    }

    /// Returns the rate per replica if `n` share it equally. For `n` = 0, returns the whole rate.
    #[must_use]
    pub fn spread_over(self, n: usize) -> CostRate {
        CostRate(self.0 / (n.max(1) as u64))
    }

    /// Returns whether the rate, shared by `n` replicas, is above `limit`.
    #[must_use]
    pub fn exceeds(self, limit: CostRate, n: usize) -> bool {
        u128::from(self.0) > u128::from(limit.0) * (n as u128)
    }

    /// Returns whether the rate, shared by `n` replicas, is below `limit`.
    #[must_use]
    pub fn is_under(self, limit: CostRate, n: usize) -> bool {
        u128::from(self.0) < u128::from(limit.0) * (n as u128)
    }
}

/// The latest view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// All chunks that are hot, above their goal, or changing their replicas. Other chunks may be included, and have no
    /// effect.
    pub chunks: Vec<ChunkView>,
    /// All servers.
    pub servers: Vec<ServerView>,
    /// The bytes available in the [`TokenBucket`].
    pub budget_bytes: u64,
}

/// A chunk and its load. The load log stores it under these field names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkView {
    pub chunk: ChunkId,
    /// The bytes that one copy transfers.
    pub bytes: u64,
    /// Summed over its replicas, as is `write`.
    #[serde(default, rename = "read_milli")]
    pub read: CostRate,
    #[serde(default, rename = "write_milli")]
    pub write: CostRate,
    /// Its members; the first is the primary.
    #[serde(rename = "on")]
    pub replicas: Vec<ServerNum>,
    pub goal: usize,
    /// The limit from its directory, if there is one. The cluster's limit also applies.
    pub max_replicas: Option<usize>,
    /// It was written in the last few seconds.
    pub written: bool,
    /// It is finalized. Only the load log uses this.
    pub closed: bool,
    pub under_way: Option<UnderWay>,
    #[serde(skip)]
    pub memory: Memory,
    #[serde(flatten)]
    pub profile: Profile,
    /// If its readers appear to be reading it once: the bytes that they have left, in total.
    pub remaining_bytes: Option<u64>,
}

impl ChunkView {
    /// Returns the read load of the last three seconds.
    #[must_use]
    pub fn load(&self) -> CostRate {
        self.memory.now(self.read)
    }
}

/// The properties of a chunk that its thresholds depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Profile {
    #[serde(default, rename = "request_bytes")]
    pub request_size: RequestSize,
    /// The lowest read capacity among its holders, if reads have saturated one below its link's capacity.
    #[serde(rename = "holder_capacity_milli")]
    pub holder_capacity: Option<CostRate>,
}

/// A change of a chunk's members that is in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnderWay {
    /// A raise that has `to_come` replicas left to add.
    Raise { to_come: usize },
    /// A replica is being removed.
    Lower,
    /// A repair, a recovery or a move.
    Other,
}

/// A server's availability for new replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// It is up and accepts replicas.
    Serving,
    /// An operator is draining it.
    Draining,
    /// None of its disks accepts writes.
    ReadOnly,
    /// It is unreachable or has no lease.
    Down,
}

/// A server, as its last heartbeat described it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerView {
    pub server: ServerNum,
    /// The label `rack`, if it has one.
    pub rack: Option<String>,
    pub host: String,
    /// It is in the storage class that load-driven replicas prefer.
    #[serde(default)]
    pub is_hot_class: bool,
    pub condition: Condition,
    /// The worst of network, disk, CPU and queue.
    pub utilisation_permille: u16,
    /// Requests in flight there.
    pub queue: u16,
    /// Its throughput limit, configured or measured.
    pub capacity_bytes_per_s: u64,
    /// The capacity is neither configured nor measured yet, so that of the other servers is a better estimate.
    pub capacity_assumed: bool,
    pub total_bytes: u64,
    /// Excludes its reserve for repairs, and the space for incoming copies.
    pub free_bytes: u64,
    /// Bytes of replicas that are being removed or await deletion. They become free without another decision.
    pub freeing_bytes: u64,
    pub copies_in: usize,
    pub copies_out: usize,
    /// The p99 service time of foreground requests: now, and as the median of the last five minutes ([`Baseline`]).
    pub p99_us: u32,
    pub usual_p99_us: u32,
    /// Its peak utilisation in the last few seconds, which is used to judge it as a target.
    #[serde(default)]
    pub lately_permille: u16,
}

impl ServerView {
    pub(super) fn site(&self) -> Site<'_> {
        Site { rack: self.rack.as_deref(), host: &self.host }
    }

    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.condition == Condition::Serving
    }

    /// Returns the bytes that must be freed by removing surplus replicas.
    #[must_use]
    pub fn short_bytes(&self) -> u64 {
        let reserve = self.total_bytes / 1000 * RESERVE_PERMILLE;
        reserve.saturating_sub(self.free_bytes.saturating_add(self.freeing_bytes))
    }
}

/// The direction in which a chunk's number of replicas changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Direction {
    Up,
    Down,
}

/// One copy of a raise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyStep {
    /// The server that the copy is charged to: a member or, from wave 1 on, the target of an earlier wave.
    pub source: ServerNum,
    pub target: ServerNum,
    /// Each server is charged for at most [`COPIES_OUT`] copies per wave.
    pub wave: usize,
}

/// The action decided for a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Kind {
    Raise { copies: Vec<CopyStep> },
    Lower { server: ServerNum },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decision {
    pub chunk: ChunkId,
    pub kind: Kind,
    pub reason: Reason,
}

impl Decision {
    #[must_use]
    pub fn direction(&self) -> Direction {
        match self.kind {
            Kind::Raise { .. } => Direction::Up,
            Kind::Lower { .. } => Direction::Down,
        }
    }
}

/// The result of [`decide`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outcome {
    pub decisions: Vec<Decision>,
    /// Chunks that are hot or above their goal, and were left unchanged.
    pub held: Vec<(ChunkId, Held)>,
    /// Hot chunks whose raise waits only for an unavailable holder to be excluded.
    pub blocked: Vec<ChunkId>,
    /// The bytes that the decided copies will transfer.
    pub copied_bytes: u64,
    /// The space that further surplus replicas may use.
    pub surplus_left_bytes: u64,
}

/// Decides which chunks gain or lose replicas, in order of urgency: surplus replicas on full disks, hot chunks from the
/// hottest, then chunks that are cold or above their bound.
#[must_use]
pub fn decide(view: &View, thresholds: &Thresholds, now: Micros) -> Outcome {
    let limits = thresholds.limits(&view.servers);
    let mut planner = Planner::new(view, limits, now);
    let mut seen = BTreeSet::new();
    // A duplicate entry would get two decisions.
    let mut chunks: Vec<&ChunkView> =
        view.chunks.iter().filter(|chunk| !chunk.replicas.is_empty() && seen.insert(chunk.chunk)).collect();
    let each = |chunk: &ChunkView| chunk.read.spread_over(chunk.replicas.len());
    chunks.sort_by(|a, b| each(b).cmp(&each(a)).then(a.chunk.cmp(&b.chunk)));

    let freed = lower::for_space(&mut planner, &chunks);
    chunks.retain(|chunk| !freed.contains(&chunk.chunk));
    let (hot, rest): (Vec<&ChunkView>, Vec<&ChunkView>) =
        chunks.into_iter().partition(|chunk| planner.is_hot(chunk));
    hot.into_iter().for_each(|chunk| raise::hot(&mut planner, chunk));
    // The coldest chunk has the most replicas to spare.
    rest.into_iter().rev().for_each(|chunk| lower::cold(&mut planner, chunk));
    planner.finish()
}
