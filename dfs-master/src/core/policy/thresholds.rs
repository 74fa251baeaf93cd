//! The policy's settings, and their effective values for a cluster and for a chunk.

use serde::{Deserialize, Serialize};

use super::budget::Pace;
use super::units::{CopyBudget, RequestSize, Scale, Threshold, Unit};
use super::{Condition, CostRate, Profile, ServerView};
use crate::core::placement::{MEMBERS_MAX, median};

/// `auto` is the median server's capacity divided by this, so four hot chunks saturate a server. Only known capacities
/// count, if there are any. In a new cluster, the first saturated server is better evidence than the values assumed for
/// the others.
const AUTO_PARTS: u64 = 4;
/// The min threshold is at most the max threshold divided by this, so that removing a replica does not make the others
/// hot.
pub(super) const MIN_PARTS: u64 = 3;
/// The `auto` budget, as a share of the capacity of all servers.
const AUTO_BUDGET_PERMILLE: u64 = 200;
/// The share of one server's capacity that copies may use, however far the pace has dropped.
const FLOOR_PERMILLE: u64 = 200;
/// Time for which an explicit budget accumulates.
const BURST_MS: u64 = 10_000;
/// Time for which an `auto` budget accumulates: enough to copy a whole chunk to every server at once, even on 100 Mbit/s links.
const AUTO_BURST_MS: u64 = 30_000;

/// The policy's options. Times are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Thresholds {
    /// A chunk is hot if its read load per replica is above this.
    pub max: Threshold,
    /// A replica is unneeded if the read load per replica would be below this without it.
    pub min: Threshold,
    /// The limit for every chunk, unless its goal is higher.
    pub max_replicas: usize,
    pub raise_after_ms: u64,
    pub lower_after_ms: u64,
    /// A chunk whose direction was reversed is not reversed again for this long.
    pub cooldown_ms: u64,
    pub budget: CopyBudget,
    /// The share of the free space that surplus replicas may use.
    pub surplus_permille: u64,
}

impl Default for Thresholds {
    fn default() -> Thresholds {
        Thresholds {
            max: Threshold::Auto,
            min: Threshold::Auto,
            max_replicas: MEMBERS_MAX,
            raise_after_ms: 3_000,
            lower_after_ms: 600_000,
            // Long compared with copying a chunk, and short compared with the load that a copy serves.
            cooldown_ms: 60_000,
            budget: CopyBudget::Auto,
            surplus_permille: 200,
        }
    }
}

/// Why thresholds are invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadThresholds {
    #[error("the max threshold is 0: every chunk that is read would be hot")]
    NoMax,
    #[error(
        "the min threshold {min} is above a third of the max threshold {max}, so replicas would be added and removed in turn; lower --min-threshold or set it to auto"
    )]
    MinTooHigh { min: Threshold, max: Threshold },
    #[error(
        "the min threshold {min} and the max threshold {max} have different units; set both in one unit, or one to auto"
    )]
    MixedUnits { min: Threshold, max: Threshold },
    #[error("max replicas must be from 1 to {MEMBERS_MAX}, not {0}")]
    MaxReplicas(usize),
    #[error("--raise-after ({raise_after_ms} ms) must be shorter than --lower-after ({lower_after_ms} ms)")]
    LowerTooSoon { raise_after_ms: u64, lower_after_ms: u64 },
    #[error(
        "the replication budget cannot be 0; to disable load-adaptive replication, set max replicas to 1"
    )]
    NoBudget,
    #[error("surplus replicas can use at most 100% of the free space, not {}.{}%", .0 / 10, .0 % 10)]
    Surplus(u64),
}

impl Thresholds {
    /// # Errors
    /// If the values contradict each other, or would make the policy oscillate.
    pub fn check(&self) -> Result<(), BadThresholds> {
        let Thresholds { max, min, .. } = *self;
        match (max.parts(), min.parts()) {
            (Some((_, 0)), _) => return Err(BadThresholds::NoMax),
            (Some((unit, _)), Some((other, 1..))) if unit != other => {
                return Err(BadThresholds::MixedUnits { min, max });
            }
            (Some((_, high)), Some((_, low))) if low > high / MIN_PARTS => {
                return Err(BadThresholds::MinTooHigh { min, max });
            }
            _ => {}
        }
        if !(1..=MEMBERS_MAX).contains(&self.max_replicas) {
            return Err(BadThresholds::MaxReplicas(self.max_replicas));
        }
        let Thresholds { raise_after_ms, lower_after_ms, .. } = *self;
        if lower_after_ms <= raise_after_ms {
            return Err(BadThresholds::LowerTooSoon { raise_after_ms, lower_after_ms });
        }
        if self.budget == CopyBudget::PerSecond(0) {
            return Err(BadThresholds::NoBudget);
        }
        if self.surplus_permille > 1000 {
            return Err(BadThresholds::Surplus(self.surplus_permille));
        }
        Ok(())
    }

    /// Returns the effective values for these servers.
    #[must_use]
    pub fn limits(&self, servers: &[ServerView]) -> Limits {
        let up = servers.iter().filter(|server| server.condition != Condition::Down);
        let (assumed, known): (Vec<&ServerView>, Vec<&ServerView>) =
            up.partition(|server| server.capacity_assumed);
        let median_of =
            |servers: &[&ServerView]| median(servers.iter().map(|server| server.capacity_bytes_per_s));
        let median = median_of(&known).or_else(|| median_of(&assumed)).unwrap_or(0);
        let is_link_assumed = known.is_empty();
        let rule = Rule { max: self.max, min: self.min, link_bytes_per_s: median, is_link_assumed };
        let (max, min) = rule.resolve(Profile::default());
        let one =
            |server: &ServerView| if server.capacity_assumed { median } else { server.capacity_bytes_per_s };
        let all = assumed.iter().chain(&known).fold(0, |sum: u64, server| sum.saturating_add(one(server)));
        let budget_bytes_per_s = match self.budget {
            CopyBudget::PerSecond(bytes) => bytes,
            CopyBudget::Auto => permille_of(all, AUTO_BUDGET_PERMILLE),
        };
        Limits {
            rule,
            max,
            min,
            max_replicas: self.max_replicas,
            raise_after_ms: self.raise_after_ms,
            lower_after_ms: self.lower_after_ms,
            cooldown_ms: self.cooldown_ms,
            budget_bytes_per_s,
            burst_ms: if self.budget == CopyBudget::Auto { AUTO_BURST_MS } else { BURST_MS },
            floor_bytes_per_s: permille_of(median, FLOOR_PERMILLE).min(budget_bytes_per_s),
            surplus_permille: self.surplus_permille,
        }
    }
}

pub(super) fn permille_of(whole: u64, permille: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(permille) / 1000).unwrap_or(u64::MAX)
}

/// The inputs from which each chunk's thresholds are derived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    max: Threshold,
    min: Threshold,
    /// Capacity of the median server's link; 0 without any server.
    link_bytes_per_s: u64,
    is_link_assumed: bool,
}

impl Rule {
    /// Returns the capacity of which an `auto` max threshold is a part.
    fn capacity(self, profile: Profile) -> Option<CostRate> {
        let link = Threshold::BytesPerSecond(self.link_bytes_per_s).cost(profile.request_size);
        link.filter(|link| link.0 > 0).into_iter().chain(profile.holder_capacity).min()
    }

    /// Returns the max and min thresholds. An `auto` threshold adapts to an explicit one.
    fn resolve(self, profile: Profile) -> (CostRate, CostRate) {
        let min = self.min.cost(profile.request_size);
        let max = self.max.cost(profile.request_size).unwrap_or_else(|| {
            let auto = self.capacity(profile).map_or(u64::MAX, |capacity| (capacity.0 / AUTO_PARTS).max(1));
            CostRate(auto.max(min.unwrap_or_default().0.saturating_mul(MIN_PARTS)))
        });
        (max, min.unwrap_or(CostRate(max.0 / MIN_PARTS)))
    }
}

/// The effective values of [`Thresholds`]. `max` and `min` apply to large reads; see [`Limits::for_chunk`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    pub(super) rule: Rule,
    pub max: CostRate,
    pub min: CostRate,
    pub max_replicas: usize,
    pub raise_after_ms: u64,
    pub lower_after_ms: u64,
    pub cooldown_ms: u64,
    pub budget_bytes_per_s: u64,
    /// Unused budget accumulates for this long.
    pub burst_ms: u64,
    /// The lowest budget that the pace can leave.
    pub floor_bytes_per_s: u64,
    pub surplus_permille: u64,
}

impl Limits {
    /// Returns the limits with the thresholds that apply to one chunk.
    #[must_use]
    pub fn for_chunk(&self, profile: Profile) -> Limits {
        let (max, min) = self.rule.resolve(profile);
        Limits { max, min, ..*self }
    }

    /// Explains what the max threshold of a chunk is derived from.
    #[must_use]
    pub fn basis(&self, profile: Profile) -> String {
        if !self.is_auto() {
            return "set by the operator".to_owned();
        }
        let Some(capacity) = self.rule.capacity(profile) else { return "no server is up".to_owned() };
        let rate = self.scale(profile.request_size).format(capacity);
        if self.for_chunk(profile).max.0 > (capacity.0 / AUTO_PARTS).max(1) {
            "three times the min threshold".to_owned()
        } else if profile.holder_capacity == Some(capacity) {
            format!("a quarter of the {rate} at which such reads saturate the chunk's slowest server")
        } else if self.rule.is_link_assumed {
            format!("a quarter of a server's capacity, assumed to be {rate} until one is measured")
        } else {
            format!("a quarter of the median server's capacity of {rate}")
        }
    }

    /// Returns whether the policy judges the benefit of a raise. An explicit max threshold is obeyed regardless.
    #[must_use]
    pub fn is_auto(&self) -> bool {
        self.rule.max == Threshold::Auto
    }

    /// Returns the scale for the operator's unit, or for MB/s if both thresholds are `auto`.
    #[must_use]
    pub fn scale(&self, size: RequestSize) -> Scale {
        let parts = self.rule.max.parts().or(self.rule.min.parts());
        Scale { unit: parts.map_or(Unit::Bytes, |(unit, _)| unit), size }
    }

    /// Returns the bytes per second that copies may transfer at this pace.
    #[must_use]
    pub fn budget_at(&self, pace: Pace) -> u64 {
        permille_of(self.budget_bytes_per_s, u64::from(pace.permille())).max(self.floor_bytes_per_s)
    }
}
