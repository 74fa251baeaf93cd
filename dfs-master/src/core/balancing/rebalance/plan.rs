//! Plans replica moves that even out disk usage. [`plan`] is a pure function of the servers' usage ratios and the
//! movable chunks.
//!
//! Rebalancing starts when the fullest and the emptiest server differ by more than [`BEGIN_PERMILLE`], and stops at
//! [`END_PERMILLE`]. This hysteresis keeps ordinary file churn from causing moves.
//!
//! Invariants:
//! - Usage is compared only within a storage class, and a move stays in it.
//! - A move narrows the usage gap between its two servers and never reverses it, so moves cannot form a cycle.
//! - A move preserves the spread of a chunk's replicas across failure domains.

use std::collections::BTreeSet;
use std::fmt;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::permille;

use crate::core::placement::Site;

/// Rebalancing starts when the usage ratios differ by more than this.
pub(super) const BEGIN_PERMILLE: u64 = 50;
/// Rebalancing stops when they differ by at most this.
pub(super) const END_PERMILLE: u64 = 30;
/// A server above this utilisation is not used as a target.
const BUSY_PERMILLE: u16 = 600;
/// The share of a target that must stay free after a move.
const FREE_AFTER_COPY_PERMILLE: u64 = 20;
/// How many of the fullest and of the emptiest servers are considered for one move.
const SERVERS: usize = 8;

/// The disk usage of a server that accepts replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ServerUsage {
    pub(super) server: ServerNum,
    pub(super) rack: Option<String>,
    pub(super) host: String,
    pub(super) class: Option<String>,
    /// Bytes of the replicas that stay there, and of incoming ones.
    pub(super) used: u64,
    /// Its capacity in bytes.
    pub(super) total: u64,
    /// Free bytes on its disks.
    pub(super) free: u64,
    pub(super) utilisation_permille: u16,
    pub(super) reflinks: bool,
}

/// A replica that can move: its chunk is intact, and has no writer and no change in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Movable {
    pub(super) chunk: ChunkId,
    pub(super) bytes: u64,
    pub(super) members: Vec<ServerNum>,
    /// Its read cost per second, in thousandths.
    pub(super) read_milli: u64,
    pub(super) from: ServerNum,
    /// Its versions share blocks, or a schedule will make some, so it needs a target with reflinks.
    pub(super) is_shared: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    pub(crate) chunk: ChunkId,
    pub(crate) from: ServerNum,
    pub(crate) to: ServerNum,
    pub(crate) bytes: u64,
    pub(crate) why: MoveReason,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MoveReason {
    /// The usage ratios of the source and the target when the move was planned.
    Usage { from_permille: u64, to_permille: u64 },
    /// The source is outside the chunk's storage class.
    Class,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MoveReason::Usage { from_permille, to_permille } = *self else {
            return f.write_str("the source is outside the chunk's storage class");
        };
        let points = |permille: u64| format!("{}.{}", permille / 10, permille % 10);
        let (from, to) = (points(from_permille), points(to_permille));
        write!(f, "the source is {from} % full and the target {to} %")
    }
}

/// The result of [`plan`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Plan {
    /// Rebalancing is in progress.
    pub(super) active: bool,
    pub(super) moves: Vec<Move>,
}

impl ServerUsage {
    pub(super) fn permille(&self) -> u64 {
        permille(self.used, self.total)
    }

    fn has_space(&self, bytes: u64) -> bool {
        self.free.saturating_sub(bytes) > self.total / 1000 * FREE_AFTER_COPY_PERMILLE
    }

    fn site(&self) -> Site<'_> {
        Site { rack: self.rack.as_deref(), host: &self.host }
    }

    fn shares(&self, others: &[&ServerUsage]) -> u8 {
        self.site().shares(others.iter().map(|other| other.site()))
    }
}

/// Returns the servers of each class, emptiest first. Those without a class count as one.
pub(super) fn by_class(usages: &[ServerUsage]) -> Vec<Vec<&ServerUsage>> {
    let mut all: Vec<&ServerUsage> = usages.iter().filter(|usage| usage.total > 0).collect();
    all.sort_by_key(|usage| (&usage.class, usage.permille(), usage.server));
    all.chunk_by(|left, right| left.class == right.class).map(<[_]>::to_vec).collect()
}

/// Returns the widest usage gap between two servers of one class, in permille.
pub(super) fn spread(usages: &[ServerUsage]) -> u64 {
    let gap = |class: Vec<&ServerUsage>| Some(class.last()?.permille() - class.first()?.permille());
    by_class(usages).into_iter().filter_map(gap).max().unwrap_or(0)
}

/// Plans up to `most` moves. `active` comes from the previous plan.
pub(super) fn plan(mut usages: Vec<ServerUsage>, movable: &[Movable], active: bool, most: usize) -> Plan {
    usages.retain(|usage| usage.total > 0);
    usages.sort_by_key(|usage| usage.server);
    let limit = if active { END_PERMILLE } else { BEGIN_PERMILLE };
    if spread(&usages) <= limit {
        return Plan::default();
    }
    // The moves of one plan can bring only this many further servers of a class to either end.
    let reach = SERVERS + most;
    let ends = |class: Vec<&ServerUsage>| {
        let (emptiest, others) = class.split_at(reach.min(class.len()));
        let fullest = others.iter().rev().take(reach);
        emptiest.iter().chain(fullest).map(|usage| (*usage).clone()).collect::<Vec<_>>()
    };
    let mut ends: Vec<ServerUsage> = by_class(&usages).into_iter().flat_map(ends).collect();
    let sources: BTreeSet<ServerNum> = ends.iter().map(|usage| usage.server).collect();
    // Move the coldest chunks first, so that readers keep their cached locations.
    let mut movable: Vec<&Movable> =
        movable.iter().filter(|it| it.bytes > 0 && sources.contains(&it.from)).collect();
    movable.sort_by_key(|chunk| (chunk.from, chunk.read_milli, chunk.chunk));
    let (mut moves, mut moved) = (Vec::new(), BTreeSet::new());
    while moves.len() < most
        && let Some(next) =
            by_class(&ends).iter().find_map(|class| next_move(&usages, class, &movable, &moved))
    {
        moved.insert(next.chunk);
        for usage in &mut ends {
            if usage.server == next.from {
                usage.used = usage.used.saturating_sub(next.bytes);
            } else if usage.server == next.to {
                usage.used += next.bytes;
                usage.free = usage.free.saturating_sub(next.bytes);
            }
        }
        moves.push(next);
    }
    Plan { active: true, moves }
}

/// Finds a move from the fullest to the emptiest server of a class, or else between the next pair that differs enough.
fn next_move(
    usages: &[ServerUsage],
    by_share: &[&ServerUsage],
    movable: &[&Movable],
    moved: &BTreeSet<ChunkId>,
) -> Option<Move> {
    for from in by_share.iter().rev().take(SERVERS) {
        for to in by_share.iter().take(SERVERS) {
            if from.permille().saturating_sub(to.permille()) <= END_PERMILLE {
                break;
            }
            if to.utilisation_permille > BUSY_PERMILLE {
                continue;
            }
            let first = movable.partition_point(|chunk| chunk.from < from.server);
            let mut of = movable[first..].iter().take_while(|chunk| chunk.from == from.server);
            if let Some(chunk) = of.find(|it| !moved.contains(&it.chunk) && is_better(usages, it, from, to)) {
                let why = MoveReason::Usage { from_permille: from.permille(), to_permille: to.permille() };
                let (from, to) = (from.server, to.server);
                return Some(Move { chunk: chunk.chunk, from, to, bytes: chunk.bytes, why });
            }
        }
    }
    None
}

/// Returns whether the move keeps the chunk's spread over failure domains, and narrows the gap between the two servers.
fn is_better(usages: &[ServerUsage], chunk: &Movable, from: &ServerUsage, to: &ServerUsage) -> bool {
    if chunk.members.contains(&to.server) || !to.has_space(chunk.bytes) || (chunk.is_shared && !to.reflinks) {
        return false;
    }
    let find = |server| usages.binary_search_by_key(server, |usage| usage.server).ok().map(|at| &usages[at]);
    let others: Vec<&ServerUsage> =
        chunk.members.iter().filter(|it| **it != from.server).filter_map(find).collect();
    // An unknown member may share any failure domain with the target.
    let known = others.len() + 1 == chunk.members.len();
    let after = (
        permille(from.used.saturating_sub(chunk.bytes), from.total),
        permille(to.used + chunk.bytes, to.total),
    );
    known && to.shares(&others) <= from.shares(&others) && after.0 >= after.1
}

#[cfg(test)]
mod tests;
