//! Chooses surplus replicas to remove: those on full disks, those above an upper bound, and those no longer needed.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ServerNum};

use super::planner::{Planner, ServerPlan};
use super::{ChunkView, Direction, Held, Kind, Reason, ServerView};

/// Removes surplus replicas from servers that are short of space, coldest first and regardless of load. `chunks` must
/// be sorted hottest first. Returns the chunks that lose a replica.
pub(super) fn for_space(planner: &mut Planner<'_>, chunks: &[&ChunkView]) -> BTreeSet<ChunkId> {
    let mut freed = BTreeSet::new();
    let short: Vec<&ServerView> =
        planner.servers.values().map(|plan| plan.view).filter(|view| view.short_bytes() > 0).collect();
    let mut held: BTreeMap<ServerNum, Vec<&ChunkView>> =
        short.iter().map(|view| (view.server, Vec::new())).collect();
    for chunk in chunks.iter().rev().filter(|chunk| chunk.replicas.len() > chunk.goal) {
        chunk.replicas.iter().for_each(|server| _ = held.entry(*server).and_modify(|held| held.push(chunk)));
    }
    for view in short {
        let mut wanted = view.short_bytes();
        for chunk in &held[&view.server] {
            if wanted == 0 {
                break;
            }
            let (replicas, goal) = (chunk.replicas.len(), chunk.goal);
            let free_to_change = planner.change_blocker(chunk).is_none()
                && planner.cooldown(chunk, Direction::Down).is_none()
                && !freed.contains(&chunk.chunk);
            if !free_to_change || !may_remove(planner, chunk, view.server) {
                continue;
            }
            wanted = wanted.saturating_sub(chunk.bytes);
            freed.insert(chunk.chunk);
            let free_permille = view.free_bytes / (view.total_bytes / 1000).max(1);
            let reason = Reason::Space { server: view.server, free_permille, replicas, goal };
            remove_replica(planner, chunk, view.server, reason);
        }
    }
    freed
}

/// Removes a surplus replica from a chunk that is not hot, or records why not.
pub(super) fn cold(planner: &mut Planner<'_>, chunk: &ChunkView) {
    let replicas = chunk.replicas.len();
    if replicas <= chunk.goal {
        return;
    }
    match why(planner, chunk).and_then(|reason| Ok((choose_removal(planner, chunk)?, reason))) {
        Ok((server, reason)) => remove_replica(planner, chunk, server, reason),
        Err(held) => planner.hold(chunk, held),
    }
}

fn why(planner: &Planner<'_>, chunk: &ChunkView) -> Result<Reason, Held> {
    let read = chunk.memory.recent();
    let (replicas, peak) = (chunk.replicas.len(), chunk.memory.peak().max(read));
    let limits = planner.limits.for_chunk(chunk.profile);
    let (min, after_ms) = (limits.min, limits.lower_after_ms);
    let cold_in_ms = chunk.memory.cold_in_ms(&limits, replicas - 1, planner.now);
    if let Some(held) = planner.change_blocker(chunk) {
        return Err(held);
    }
    let bound = planner.bound(chunk);
    let reason = if replicas > bound {
        Reason::Bound { replicas, bound }
    } else if !read.is_under(min, replicas - 1) {
        return Err(Held::Used { read, replicas, min, after_ms });
    } else if cold_in_ms > 0 {
        let left_ms =
            cold_in_ms.max(chunk.memory.cooldown_left_ms(Direction::Down, limits.cooldown_ms, planner.now));
        return Err(Held::NotColdLongEnough { read, replicas, min, left_ms });
    } else {
        Reason::Cold { peak, over_ms: after_ms, replicas, min }
    };
    planner.cooldown(chunk, Direction::Down).map_or(Ok(reason), Err)
}

/// Chooses the server that loses its replica: one of the hot class, then the busiest eligible one, and the fullest among equals.
fn choose_removal(planner: &Planner<'_>, chunk: &ChunkView) -> Result<ServerNum, Held> {
    let may = planner.holders(&chunk.replicas).filter(|plan| may_remove(planner, chunk, plan.view.server));
    let busiest =
        may.max_by_key(|plan| (plan.view.is_hot_class, plan.busy(), plan.used_permille(), plan.view.server));
    let (replicas, goal) = (chunk.replicas.len(), chunk.goal);
    busiest.map(|plan| plan.view.server).ok_or(Held::Spread { replicas, goal })
}

/// Returns whether a replica can be removed. The others must span as many racks and hosts as before, up to the goal.
/// The primary stays, because only it knows the writes that it has numbered.
fn may_remove(planner: &Planner<'_>, chunk: &ChunkView, server: ServerNum) -> bool {
    let all: Vec<&ServerPlan<'_>> = planner.holders(&chunk.replicas).collect();
    let others: Vec<&ServerPlan<'_>> =
        all.iter().filter(|plan| plan.view.server != server).copied().collect();
    let racks = |servers: &[&ServerPlan<'_>]| {
        servers.iter().filter_map(|plan| plan.view.rack.as_deref()).collect::<BTreeSet<_>>().len()
    };
    let hosts = |servers: &[&ServerPlan<'_>]| {
        servers.iter().map(|plan| plan.view.host.as_str()).collect::<BTreeSet<_>>().len()
    };
    let required = |had: usize| had.min(chunk.goal);
    chunk.replicas.contains(&server)
        && chunk.replicas.first() != Some(&server)
        && racks(&others) >= required(racks(&all))
        && hosts(&others) >= required(hosts(&all))
}

fn remove_replica(planner: &mut Planner<'_>, chunk: &ChunkView, server: ServerNum, reason: Reason) {
    let left: Vec<ServerNum> = chunk.replicas.iter().copied().filter(|other| *other != server).collect();
    planner.shift(chunk.read, &chunk.replicas, &left);
    planner.decide(chunk, Kind::Lower { server }, reason);
}
