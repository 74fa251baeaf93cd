//! The reasons for decisions, with the inputs behind them. [`super::Wording`] turns them into sentences.

use dfs_proto::ids::ServerNum;
use serde::{Deserialize, Serialize};

use super::{CostRate, Direction};

/// Why a chunk's replicas change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reason {
    /// The read load per replica is above the max threshold.
    Hot {
        read: CostRate,
        /// The load of the last three seconds.
        load: CostRate,
        replicas: usize,
        max: CostRate,
        hot_ms: u64,
        busiest: ServerNum,
        busiest_permille: u16,
        /// The number of replicas that brings each to 0.7 of `max`, within the bound.
        wanted: usize,
        /// The number of replicas after the raise.
        to: usize,
        /// Why `to` is less than `wanted`.
        lack: Option<Lack>,
    },
    /// One replica fewer would do.
    Cold { peak: CostRate, over_ms: u64, replicas: usize, min: CostRate },
    /// The server is short of space, and the replica is above the goal.
    Space { server: ServerNum, free_permille: u64, replicas: usize, goal: usize },
    /// The bound was lowered.
    Bound { replicas: usize, bound: usize },
}

/// Why a chunk that is hot or above its goal is left unchanged. The load log records only [`Held::name`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Held {
    /// Another change is in progress.
    UnderWay,
    /// It has fewer members than its goal: repair comes first.
    BelowGoal { replicas: usize, goal: usize },
    /// A member is down, drained or read-only: repair comes first.
    Unsettled { server: ServerNum },
    /// It has the most replicas allowed.
    AtBound { read: CostRate, replicas: usize, max: CostRate },
    /// It is hot, but has not been for `raise_after` yet.
    NotHotLongEnough { read: CostRate, replicas: usize, max: CostRate, hot_ms: u64, after_ms: u64 },
    /// No holder is busy.
    HoldersIdle { read: CostRate, replicas: usize, max: CostRate },
    /// It was written in the last few seconds.
    Written,
    /// Its readers would finish before a copy paid off.
    ReadOnce { remaining_bytes: u64 },
    /// A change in `direction` would be the second reversal within the cooldown.
    Cooldown { direction: Direction, left_ms: u64 },
    /// A raise is needed but impossible now.
    Lack(Lack),
    /// It has more replicas than its goal, and they are used.
    Used { read: CostRate, replicas: usize, min: CostRate, after_ms: u64 },
    /// Its load is low, but has not been for `lower_after` yet.
    NotColdLongEnough { read: CostRate, replicas: usize, min: CostRate, left_ms: u64 },
    /// Every replica but the primary is the only one in a rack or on a host that the goal requires.
    Spread { replicas: usize, goal: usize },
}

/// The resource that a copy lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Lack {
    /// All servers that accept replicas already have one.
    Servers { serving: usize },
    /// The others are as busy as the holders.
    IdleServers { busiest_permille: u16 },
    /// No other server has the free space for a copy of `bytes`.
    Space { bytes: u64 },
    /// Incoming or outgoing copies are at their limit.
    Copies,
    /// The token bucket has too little left for a copy of `bytes`.
    Budget { left_bytes: u64, bytes: u64 },
    /// Surplus replicas use all the space that they may.
    Surplus { used_bytes: u64, allowed_bytes: u64 },
}

impl Reason {
    /// Returns the name used in logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Reason::Hot { .. } => "hot",
            Reason::Cold { .. } => "cold",
            Reason::Space { .. } => "space",
            Reason::Bound { .. } => "bound",
        }
    }
}

impl Held {
    /// Returns the time until a surplus replica is removed, if only time stands in the way.
    #[must_use]
    pub fn lower_in_ms(&self) -> Option<u64> {
        match *self {
            Held::NotColdLongEnough { left_ms, .. }
            | Held::Cooldown { direction: Direction::Down, left_ms } => Some(left_ms),
            _ => None,
        }
    }

    /// Returns the name used in logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Held::UnderWay => "under-way",
            Held::BelowGoal { .. } => "below-goal",
            Held::Unsettled { .. } => "unsettled",
            Held::AtBound { .. } => "at-bound",
            Held::NotHotLongEnough { .. } => "not-hot-long-enough",
            Held::HoldersIdle { .. } => "holders-idle",
            Held::Written => "written",
            Held::ReadOnce { .. } => "read-once",
            Held::Cooldown { .. } => "cooldown",
            Held::Lack(Lack::Servers { .. }) => "no-server",
            Held::Lack(Lack::IdleServers { .. }) => "no-idle-server",
            Held::Lack(Lack::Space { .. }) => "no-space",
            Held::Lack(Lack::Copies) => "copies",
            Held::Lack(Lack::Budget { .. }) => "budget",
            Held::Lack(Lack::Surplus { .. }) => "surplus-space",
            Held::Used { .. } => "used",
            Held::NotColdLongEnough { .. } => "not-cold-long-enough",
            Held::Spread { .. } => "spread",
        }
    }
}
