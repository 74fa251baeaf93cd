//! Turns the policy's reasons into sentences. Loads and thresholds are per replica and share one unit.

use std::fmt;

use bytesize::ByteSize;
use dfs_proto::ids::ServerNum;

use super::raise::FULL_PERMILLE;
use super::{
    BUSY_PERMILLE, COPIES_IN, COPIES_OUT, CostRate, Direction, FREE_AFTER_COPY_PERMILLE, Held, Lack,
    RESERVE_PERMILLE, Reason, Scale,
};

/// The unit of loads, and a function that names servers.
#[derive(Clone, Copy, Debug)]
pub struct Wording<F> {
    pub scale: Scale,
    pub name: F,
}

impl<F: Fn(ServerNum) -> String> Wording<F> {
    /// Explains a decision.
    pub fn reason(&self, reason: &Reason) -> String {
        match *reason {
            Reason::Hot { load, replicas, max, hot_ms, wanted, to, lack, .. } => {
                let hot = format!("{} for {}", self.above(load, replicas, max), duration(hot_ms));
                let Some(lack) = lack else { return format!("{hot}; {}", self.with(load, to)) };
                format!("{hot}; raising to {to} instead of {wanted} because {}", shortage(lack))
            }
            Reason::Cold { peak, over_ms, replicas, min } => {
                format!("at the peak of the last {}, {}", duration(over_ms), self.below(peak, replicas, min))
            }
            Reason::Space { server, free_permille, .. } => format!(
                "{} has {} free space, and surplus replicas are removed below {}",
                (self.name)(server),
                percent(free_permille),
                percent(RESERVE_PERMILLE)
            ),
            Reason::Bound { replicas, bound } => format!("{replicas} replicas exceed the limit of {bound}"),
        }
    }

    /// Explains why a chunk that is hot or above its goal is left unchanged.
    pub fn held(&self, held: &Held) -> String {
        match *held {
            Held::UnderWay => "a change of its replicas is in progress".to_owned(),
            Held::BelowGoal { replicas, goal } => {
                format!("it has {replicas} of the {goal} replicas of its goal; repair comes first")
            }
            Held::Unsettled { server } => {
                format!("{} is unavailable or draining; its replica is replaced first", (self.name)(server))
            }
            Held::AtBound { read, replicas, max } => {
                format!("{}, but the replica limit is {replicas}", self.above(read, replicas, max))
            }
            Held::NotHotLongEnough { read, replicas, max, hot_ms, after_ms } => format!(
                "{}; it must stay there for another {}",
                self.above(read, replicas, max),
                duration(after_ms.saturating_sub(hot_ms))
            ),
            Held::HoldersIdle { read, replicas, max } => format!(
                "{}, but the threshold is auto and no holder is known to be over {} busy",
                self.above(read, replicas, max),
                percent(BUSY_PERMILLE.into())
            ),
            Held::Written => {
                "it is hot but was written recently; more replicas would slow down writes".to_owned()
            }
            Held::ReadOnce { remaining_bytes } => format!(
                "it is hot, but its readers are near the end of their first pass ({} left); a copy would delay them",
                ByteSize(remaining_bytes)
            ),
            Held::Cooldown { direction, left_ms } => {
                let change = match direction {
                    Direction::Up => "replicas can be added",
                    Direction::Down => "a surplus replica will be removed",
                };
                format!("{change} in {}, when the cooldown ends", duration(left_ms))
            }
            Held::Lack(lack) => format!("it is hot, but {}", shortage(lack)),
            Held::Used { read, replicas, min, after_ms } => format!(
                "{}; a surplus replica is removed after {} below the min threshold of {}",
                self.with(read, replicas.saturating_sub(1)),
                duration(after_ms),
                self.scale.format(min)
            ),
            Held::NotColdLongEnough { read, replicas, min, left_ms } => {
                let below = self.below(read, replicas, min);
                format!("{below}; a surplus replica will be removed in {}", duration(left_ms))
            }
            Held::Spread { goal, .. } => {
                format!("removing a replica would leave fewer than {goal} racks or hosts")
            }
        }
    }

    /// Explains a chunk that is at its goal and not hot.
    pub fn at_goal(&self, read: CostRate, replicas: usize, max: CostRate) -> String {
        let (each, max) = (self.scale.format(read.spread_over(replicas)), self.scale.format(max));
        format!("it is at its goal, and {each} per replica does not exceed the max threshold of {max}")
    }

    fn above(&self, read: CostRate, replicas: usize, max: CostRate) -> String {
        let (each, max) = (self.scale.format(read.spread_over(replicas)), self.scale.format(max));
        format!("{each} per replica is above the max threshold of {max}")
    }

    fn below(&self, read: CostRate, replicas: usize, min: CostRate) -> String {
        let fewer = self.with(read, replicas.saturating_sub(1));
        format!("{fewer}, below the min threshold of {}", self.scale.format(min))
    }

    fn with(&self, read: CostRate, replicas: usize) -> String {
        let each = self.scale.format(read.spread_over(replicas));
        if replicas == 1 {
            format!("1 replica would serve {each}")
        } else {
            format!("{replicas} replicas would serve {each} each")
        }
    }
}

fn shortage(lack: Lack) -> String {
    match lack {
        Lack::Servers { .. } => "no other server is available".to_owned(),
        Lack::IdleServers { busiest_permille } => {
            let least = percent(u64::from(busiest_permille).min(FULL_PERMILLE));
            format!("all other servers are at least {least} busy")
        }
        Lack::Space { .. } => {
            format!("no other server would keep {} free space", percent(FREE_AFTER_COPY_PERMILLE))
        }
        Lack::Copies => {
            format!("the servers are at their limit of {COPIES_IN} incoming or {COPIES_OUT} outgoing copies")
        }
        Lack::Budget { left_bytes, bytes } => {
            let (left, needed) = (ByteSize(left_bytes), ByteSize(bytes));
            format!("the replication budget has {left} left and a copy takes {needed}")
        }
        Lack::Surplus { used_bytes, allowed_bytes } => {
            let (used, allowed) = (ByteSize(used_bytes), ByteSize(allowed_bytes));
            format!("surplus replicas use {used} and their limit is {allowed}")
        }
    }
}

/// Rounds to whole seconds, but not to zero.
fn duration(ms: u64) -> String {
    let seconds = (ms.saturating_add(500) / 1000).max(ms.min(1));
    format!("{:#}", jiff::SignedDuration::from_secs(seconds.cast_signed()))
}

fn percent(permille: u64) -> String {
    format!("{} %", permille as f64 / 10.0)
}

/// Uses cost units and server numbers, as the load log does.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let wording = Wording { scale: Scale::default(), name: |server: ServerNum| server.to_string() };
        f.write_str(&wording.reason(self))
    }
}
