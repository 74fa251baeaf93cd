//! Decides whether a hot chunk gains replicas, how many, and on which servers.

use std::collections::BTreeMap;

use dfs_proto::ids::ServerNum;

use super::planner::{Planner, ServerPlan};
use super::{BUSY_PERMILLE, COPIES_OUT, ChunkView, CopyStep, CostRate, Direction, Held, Kind, Lack, Reason};

/// A raise aims at this many tenths of the max threshold per replica. That leaves headroom, and is far above the min
/// threshold.
const AIM_TENTHS: u128 = 7;

/// A server at this utilisation gains no replica. It has little capacity for new readers, and its current clients would
/// suffer.
pub(super) const FULL_PERMILLE: u64 = 750;

/// Raises the chunk, or records why not.
pub(super) fn hot(planner: &mut Planner<'_>, chunk: &ChunkView) {
    if let Some(held) = hold_reason(planner, chunk) {
        if matches!(held, Held::Unsettled { .. }) {
            planner.outcome.blocked.push(chunk.chunk);
        }
        return planner.hold(chunk, held);
    }
    if planner.is_exhausted() {
        return planner.hold(chunk, Held::Lack(Lack::Copies));
    }
    let replicas = chunk.replicas.len();
    let (load, max) = (chunk.load(), planner.limits.for_chunk(chunk.profile).max);

    let wanted = target(load, max).min(planner.bound(chunk)).max(replicas + 1);
    let (affordable, limit) = planner.affordable(chunk);
    let most = (wanted - replicas).min(affordable);
    let before = planner.busiest(chunk).map(|plan| (plan.view.server, plan.view.utilisation_permille));
    let mut copies = Vec::new();
    let mut missing = (most < wanted - replicas).then_some(limit);
    while copies.len() < most {
        match next_copy(planner, chunk, &copies) {
            Ok(step) => {
                planner.begin_copy(chunk, step);
                copies.push(step);
            }
            Err(lack) => {
                missing = Some(lack);
                break;
            }
        }
    }
    let (Some((busiest, busiest_permille)), false) = (before, copies.is_empty()) else {
        return planner.hold(chunk, Held::Lack(missing.unwrap_or(limit)));
    };
    let after: Vec<ServerNum> =
        chunk.replicas.iter().copied().chain(copies.iter().map(|step| step.target)).collect();
    planner.shift(load, &chunk.replicas, &after);
    let reason = Reason::Hot {
        read: chunk.read,
        load,
        replicas,
        max,
        hot_ms: chunk.memory.hot_ms(planner.now),
        busiest,
        busiest_permille,
        wanted,
        to: after.len(),
        lack: missing,
    };
    planner.decide(chunk, Kind::Raise { copies }, reason);
}

/// Returns why the chunk gains no replicas, regardless of where they could go.
fn hold_reason(planner: &Planner<'_>, chunk: &ChunkView) -> Option<Held> {
    let (read, replicas, max) =
        (chunk.load(), chunk.replicas.len(), planner.limits.for_chunk(chunk.profile).max);
    let (hot_ms, after_ms) = (chunk.memory.hot_ms(planner.now), planner.limits.raise_after_ms);
    let blocker = planner.change_blocker(chunk);
    if matches!(blocker, Some(Held::UnderWay | Held::BelowGoal { .. })) {
        return blocker;
    }
    if replicas >= planner.bound(chunk) {
        return Some(Held::AtBound { read, replicas, max });
    }
    if chunk.written {
        return Some(Held::Written);
    }
    if hot_ms < after_ms {
        // Do not announce a raise that has no server to go to.
        let waiting = Held::NotHotLongEnough { read, replicas, max, hot_ms, after_ms };
        return Some(check_servers(planner, &chunk.replicas).map_or_else(Held::Lack, |()| waiting));
    }
    if let Some(busiest) = planner.busiest(chunk).map(|plan| plan.view)
        && planner.limits.is_auto()
        && busiest.utilisation_permille <= BUSY_PERMILLE
    {
        return Some(Held::HoldersIdle { read, replicas, max });
    }
    if let Some(remaining_bytes) = chunk.remaining_bytes
        && planner.limits.is_auto()
        && !pays_off(chunk, remaining_bytes)
    {
        return Some(Held::ReadOnce { remaining_bytes });
    }
    planner.cooldown(chunk, Direction::Up).or(blocker)
}

/// Returns whether a raise pays off before the chunk's readers finish.
///
/// A raise takes one copy's worth from the holders, at half of their bandwidth. With `n` replicas and a single new one,
/// it breaks even when `n + 2` times the chunk is left to read. One more allows for the time to sync and promote.
fn pays_off(chunk: &ChunkView, remaining_bytes: u64) -> bool {
    remaining_bytes >= chunk.bytes.saturating_mul(chunk.replicas.len() as u64 + 3)
}

/// Returns the number of replicas that brings the load per replica down to [`AIM_TENTHS`] of `max`.
pub(crate) fn target(read: CostRate, max: CostRate) -> usize {
    let wanted = (u128::from(read.0) * 10).div_ceil((u128::from(max.0) * AIM_TENTHS).max(1));
    usize::try_from(wanted).unwrap_or(usize::MAX)
}

/// Plans the next copy of a raise that already has `copies`.
fn next_copy(planner: &Planner<'_>, chunk: &ChunkView, copies: &[CopyStep]) -> Result<CopyStep, Lack> {
    let holders: Vec<ServerNum> =
        chunk.replicas.iter().copied().chain(copies.iter().map(|step| step.target)).collect();
    check_servers(planner, &holders)?;
    let (source, wave) = source(planner, chunk, copies).ok_or(Lack::Copies)?;
    let target = choose_target(planner, chunk, &holders)?;
    Ok(CopyStep { source, target, wave })
}

/// Chooses the server that gains a replica. Prefers an unused rack and host, then the hot class, and then the least busy server.
fn choose_target(planner: &Planner<'_>, chunk: &ChunkView, holders: &[ServerNum]) -> Result<ServerNum, Lack> {
    let taken: Vec<&ServerPlan<'_>> = planner.holders(holders).collect();
    // The measured utilisation of the holder that needs relief.
    let busiest = planner.busiest(chunk).map_or(0, |plan| plan.view.utilisation_permille);
    let has_space =
        |plan: &&ServerPlan<'_>| !holders.contains(&plan.view.server) && plan.has_space(chunk.bytes);
    let is_idle = |plan: &&ServerPlan<'_>| {
        // One second in which its writers waited for a disk does not make a server idle.
        let permille = plan.permille.max(u64::from(plan.view.lately_permille));
        !planner.limits.is_auto() || permille < u64::from(busiest).min(FULL_PERMILLE)
    };
    let is_taken =
        |rack: &Option<&str>| rack.is_some() && taken.iter().any(|plan| plan.view.site().rack == *rack);
    let least_shared = u8::from(planner.racks.iter().all(is_taken));
    let mut best: Option<(u8, ServerNum)> = None;
    for plan in planner.targets().filter(has_space).filter(is_idle) {
        let shared = plan.view.site().shares(taken.iter().map(|other| other.view.site()));
        if shared == least_shared {
            return Ok(plan.view.server);
        }
        best = best.filter(|(best, _)| *best <= shared).or(Some((shared, plan.view.server)));
    }
    let with_space = || planner.serving().filter(has_space);
    match best {
        Some((_, server)) => Ok(server),
        None if with_space().next().is_none() => Err(Lack::Space { bytes: chunk.bytes }),
        None if !with_space().any(|plan| is_idle(&plan)) => {
            Err(Lack::IdleServers { busiest_permille: busiest })
        }
        None => Err(Lack::Copies),
    }
}

/// Checks that some server has no replica yet.
fn check_servers(planner: &Planner<'_>, holders: &[ServerNum]) -> Result<(), Lack> {
    if planner.serving().any(|plan| !holders.contains(&plan.view.server)) {
        Ok(())
    } else {
        Err(Lack::Servers { serving: planner.serving().count() })
    }
}

/// Returns the server that a copy is charged to, and its wave. The charge only bounds the raises that a server feeds at
/// once: the data itself flows through a pipeline.
fn source(planner: &Planner<'_>, chunk: &ChunkView, copies: &[CopyStep]) -> Option<(ServerNum, usize)> {
    let mut ready: BTreeMap<ServerNum, usize> = chunk.replicas.iter().map(|server| (*server, 0)).collect();
    ready.extend(copies.iter().map(|step| (step.target, step.wave + 1)));
    // At least one copy must start now, or there is no raise.
    let last = copies.iter().map(|step| step.wave + 1).max().unwrap_or(0);
    let could = ready.iter().filter_map(|(server, from)| {
        let plan = planner.servers.get(server)?;
        let wave = (*from..=last).find(|wave| plan.copies_out(*wave) < COPIES_OUT)?;
        Some((wave, plan.busy(), plan.copies_out(wave), *server))
    });
    could.min().map(|(wave, _, _, server)| (server, wave))
}
