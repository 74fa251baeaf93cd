//! Evens out disk usage by moving replicas from relatively full servers to emptier ones. [`plan`] chooses the
//! moves.
//!
//! A move adds a learner on the new server, which the primary backfills. The old member then leaves as in a
//! drain: the replica is copied, verified and committed before it is removed.
//!
//! Usage is what the servers' filesystems report, so sparse files and other programs' data count as what they occupy.
//! It is corrected for pending deletions and for the moves that are decided. Each server evens out its own disks, with
//! bytes from the same budget.
//!
//! Rebalancing has the lowest priority: no move begins during a backfill for a repair, a drain or a hot
//! chunk. Chunks that are being written or are not intact are never moved.
//!
//! A new leader does not know of earlier moves. It completes their backfills, and then at once removes the
//! least useful surplus replica that was not added for load.

mod plan;
mod versions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::{Micros, RESERVE_PARTS};

use self::plan::{END_PERMILLE, Movable, ServerUsage, by_class, plan, spread};
pub(crate) use self::plan::{Move, MoveReason};
use crate::core::Core;
use crate::core::cluster::REPORT_LAG_MS;
use crate::core::placement::Candidate;
use crate::core::policy::{COPIES_IN, COPIES_OUT};
use crate::core::replication::comparison::Compared;
use crate::core::replication::context;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::LearnerChange;

/// Most unfinished moves: a few seconds of work for a fast cluster, a few minutes for a slow one.
const MOVES_MAX: usize = 64;
/// Most unfinished moves with which the scan adds one into a class.
const CLASS_MOVES_MAX: usize = 256;
/// Most movable chunks per server that one pass of the scan collects.
const OFFERS_MAX: usize = 64;
/// A move that has not begun within this time is dropped, because its inputs are outdated.
const BEGIN_MS: u64 = 60_000;
/// If the old replica is not removed within this time, it is left to the policy like any surplus replica.
const LEAVE_MS: u64 = 60_000;
/// No move begins on a server above this utilisation, because applications come first.
const BUSY_PERMILLE: u16 = 600;
/// A heartbeat grants up to this many portions of the budget for each disk that waits for it.
const PORTIONS_PER_DISK: usize = 4;
const PORTION_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug)]
enum Stage {
    /// The move waits to begin.
    Planned(Micros),
    /// The new server is being backfilled from this source.
    Copying(ServerNum),
    /// The new replica serves, and the old one awaits removal.
    Leaving(Micros),
}

#[derive(Clone, Debug)]
struct Moving {
    step: Move,
    stage: Stage,
}

/// The state of the rebalancer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rebalancer {
    active: bool,
    moves: BTreeMap<ChunkId, Moving>,
    /// Servers that are too much fuller than the emptiest. The scan collects movable chunks from them.
    sources: BTreeSet<ServerNum>,
    /// The moves whose copies ended within [`REPORT_LAG_MS`], oldest first.
    arrived: VecDeque<(Micros, Move)>,
}

/// The movable chunks that one pass of the scan collects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Offers {
    movable: BTreeMap<ServerNum, (u64, Vec<Movable>)>,
}

impl Offers {
    /// Keeps a uniform sample of each server's chunks, because the first ones found may have no valid target.
    fn offer(&mut self, movable: Movable) {
        let (seen, kept) = self.movable.entry(movable.from).or_default();
        *seen += 1;
        if kept.len() < OFFERS_MAX {
            kept.push(movable);
            return;
        }
        let draw = crate::core::placement::Rng(movable.chunk.0 ^ *seen).draw() % *seen;
        if let Some(place) = usize::try_from(draw).ok().and_then(|at| kept.get_mut(at)) {
            *place = movable;
        }
    }
}

impl Rebalancer {
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.moves.remove(&chunk);
    }

    /// Returns the number of unfinished moves.
    pub(crate) fn moving(&self) -> u64 {
        self.moves.len() as u64
    }

    /// Returns whether rebalancing is in progress.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// Returns the bytes that are moving to a server, and that its report may not show yet.
    fn incoming(&self, server: ServerNum) -> u64 {
        let unfinished = self.moves.values().filter(|moving| !matches!(moving.stage, Stage::Leaving(_)));
        let steps = unfinished.map(|moving| &moving.step).chain(self.arrived.iter().map(|(_, step)| step));
        steps.filter(|step| step.to == server).map(|step| step.bytes).sum()
    }

    fn copying(&self) -> impl Iterator<Item = (&Moving, ServerNum)> {
        self.moves.values().filter_map(|moving| match moving.stage {
            Stage::Copying(source) => Some((moving, source)),
            Stage::Planned(_) | Stage::Leaving(_) => None,
        })
    }
}

impl Core {
    /// Takes bytes from the budget for the moves among a server's own disks, unless a repair needs the disks.
    pub(crate) fn grant_disk_budget(&mut self, server: ServerNum) -> u64 {
        let disks = self.cluster.servers().get(server).into_iter().flat_map(|live| &live.disks);
        let portions = PORTIONS_PER_DISK * disks.filter(|disk| disk.wants_budget).count();
        if self.replication.backfills().is_repairing() {
            return 0;
        }
        (0..portions).take_while(|_| self.balancing.load.try_spend(PORTION_BYTES)).count() as u64
            * PORTION_BYTES
    }

    /// Offers a scanned chunk for a move. The chunk must be intact and need no other action.
    pub(crate) fn offer_to_move(&self, chunk: ChunkId, meta: &ChunkMeta, offers: &mut Offers) {
        let rebalancer = &self.balancing.rebalance;
        if rebalancer.sources.is_empty()
            || rebalancer.moves.contains_key(&chunk)
            || !self.may_move(chunk, meta)
        {
            return;
        }
        let pieces = meta.layout.pieces(self.state.replica_bytes(meta));
        for (from, bytes) in pieces.filter(|(server, _)| rebalancer.sources.contains(server)) {
            let is_shared = self.cluster.has_reflinks(from)
                && !meta.is_coded()
                && (self.state.ns.is_scheduled(meta.ino)
                    || self.state.ns.neighbours(chunk, meta).by_distance().next().is_some());
            if is_shared && self.follows_version(chunk, meta, true) {
                continue;
            }
            let read_milli = self.balancing.load.read_milli(chunk);
            let members = meta.layout.holders().collect();
            offers.offer(Movable { chunk, bytes, members, read_milli, from, is_shared });
        }
    }

    /// Plans a move into a chunk's class. If too many are unfinished, a later pass offers it again.
    pub(crate) fn plan_class_move(&mut self, step: Move) {
        let moves = &mut self.balancing.rebalance.moves;
        if moves.len() < CLASS_MOVES_MAX {
            moves.entry(step.chunk).or_insert(Moving { step, stage: Stage::Planned(self.now.mono) });
        }
    }

    pub(super) fn may_move(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        !meta.open
            && !self.coding.is_running(chunk)
            && !self.state.is_uncompared(chunk, meta)
            && self.replicas().health_of(chunk, meta).is_none_or(|health| health.is_whole())
            && meta.is_active()
            && meta.learners.is_empty()
            && meta.leaving.is_none()
            && meta.layout.replicas().len() == self.state.goal_of(meta)
            && !self.replication.is_reconfiguring(chunk)
            && self.replicas().all_serve(chunk, meta, None)
    }

    /// Plans moves from the results of a finished pass.
    pub(crate) fn plan_moves(&mut self, offers: &Offers) {
        let now = self.now.mono;
        self.balancing.rebalance.arrived.retain(|(at, _)| now.ms_since(*at) < REPORT_LAG_MS);
        let usages = self.usages();
        let capacity = MOVES_MAX.saturating_sub(self.balancing.rebalance.moves.len());
        // Move nothing off a server with incoming moves: its usage is overestimated until its reports include them.
        let rebalancer = &self.balancing.rebalance;
        let settled = offers.movable.iter().filter(|(server, _)| rebalancer.incoming(**server) == 0);
        let movable: Vec<Movable> = settled.flat_map(|(_, (_, of))| of.iter().cloned()).collect();
        let is_unsettled =
            rebalancer.active && !(rebalancer.moves.is_empty() && rebalancer.arrived.is_empty());
        let full = |class: Vec<&ServerUsage>| {
            let emptiest = class.first().map_or(0, |usage| usage.permille());
            let fuller = class.iter().filter(|usage| usage.permille() > emptiest + END_PERMILLE);
            fuller.map(|usage| usage.server).collect::<Vec<_>>()
        };
        let sources = by_class(&usages).into_iter().flat_map(full).collect();
        let before = spread(&usages);
        let mut next = plan(usages, &movable, self.balancing.rebalance.active, capacity);
        next.active |= is_unsettled;
        if next.active != self.balancing.rebalance.active {
            let change = if next.active { "started" } else { "finished" };
            log::info!("rebalancing {change}: disk usage differs by {before} permille between servers");
        }
        let rebalancer = &mut self.balancing.rebalance;
        rebalancer.sources = if next.active { sources } else { BTreeSet::new() };
        rebalancer.active = next.active;
        for step in next.moves {
            rebalancer.moves.insert(step.chunk, Moving { step, stage: Stage::Planned(now) });
        }
    }

    fn usages(&self) -> Vec<ServerUsage> {
        let (rebalancer, now) = (&self.balancing.rebalance, self.now.mono);
        let usage = |candidate: &Candidate| {
            let Candidate { server, total_bytes: total, free_bytes, .. } = *candidate;
            let disks = self.cluster.servers().get(server).into_iter().flat_map(|live| live.usable_disks());
            let free = self.replication.gc().free_after_deletions(server, free_bytes, now)
                + disks.map(|disk| disk.garbage_bytes).sum::<u64>();
            let steps =
                rebalancer.moves.values().map(|moving| &moving.step).filter(|step| step.from == server);
            let is_there = |step: &&Move| {
                self.state.chunks.get(step.chunk).is_some_and(|it| it.layout.is_held_by(server))
            };
            let (incoming, outgoing) =
                (rebalancer.incoming(server), steps.filter(is_there).map(|step| step.bytes).sum::<u64>());
            ServerUsage {
                server,
                rack: candidate.rack.clone(),
                host: candidate.host.clone(),
                class: candidate.class.clone(),
                used: (total - total / RESERVE_PARTS + incoming).saturating_sub(free + outgoing),
                total,
                free: if candidate.slow { 0 } else { free_bytes.saturating_sub(incoming) },
                utilisation_permille: candidate.utilisation_permille,
                reflinks: candidate.reflinks,
            }
        };
        self.cluster.candidates().iter().map(usage).collect()
    }

    pub(crate) fn balance_tick(&mut self) {
        if self.balancing.rebalance.moves.is_empty() {
            return;
        }
        let now = self.now.mono;
        self.balancing.rebalance.arrived.retain(|(at, _)| now.ms_since(*at) < REPORT_LAG_MS);
        self.follow_moves();
        self.begin_moves();
    }

    /// Advances the stage of each move.
    fn follow_moves(&mut self) {
        let now = self.now.mono;
        for (chunk, Moving { step, stage }) in self.balancing.rebalance.moves.clone() {
            let Some(meta) = self.state.chunks.get(chunk) else {
                self.remove_move(chunk);
                continue;
            };
            let (has_old, has_new) = (meta.layout.is_held_by(step.from), meta.layout.is_held_by(step.to));
            match stage {
                Stage::Planned(since) if now.ms_since(since) > BEGIN_MS => self.remove_move(chunk),
                Stage::Planned(_) => {}
                Stage::Copying(_) if has_new => {
                    self.plan_next_version(&step, &meta);
                    let rebalancer = &mut self.balancing.rebalance;
                    rebalancer.arrived.push_back((now, step));
                    rebalancer.moves.entry(chunk).and_modify(|it| it.stage = Stage::Leaving(now));
                    self.cluster.request_scan();
                }
                Stage::Copying(_)
                    if self.replication.backfills().is_running(chunk) || self.coding.is_running(chunk) => {}
                Stage::Copying(_) => self.finish_move(chunk, "move abandoned: the copy failed"),
                Stage::Leaving(_) if !has_old => {
                    let piece = if meta.is_coded() { "fragment" } else { "replica" };
                    let (to, from) = (self.server_name(step.to), self.server_name(step.from));
                    let text = format!("moved: added a {piece} on {to} and removed the one on {from}");
                    self.finish_move(chunk, &text);
                }
                Stage::Leaving(since) if now.ms_since(since) > LEAVE_MS || !has_new => {
                    self.finish_move(chunk, "move abandoned: the old replica was not removed");
                }
                Stage::Leaving(_) => {}
            }
        }
    }

    fn finish_move(&mut self, chunk: ChunkId, text: &str) {
        log::info!("chunk {chunk}: {text}");
        self.note_history(chunk, text.to_owned());
        self.remove_move(chunk);
    }

    /// Begins the planned moves that the copy limits and the budget allow.
    fn begin_moves(&mut self) {
        let (rebalancer, backfills) = (&self.balancing.rebalance, self.replication.backfills());
        let own = rebalancer.copying().filter(|(moving, _)| backfills.is_running(moving.step.chunk));
        if backfills.count_by_target().values().sum::<usize>() > own.count() {
            // Other backfills are running, and have priority.
            return;
        }
        let planned = rebalancer.moves.values().filter(|moving| matches!(moving.stage, Stage::Planned(_)));
        let planned: Vec<Move> = planned.map(|moving| moving.step.clone()).collect();
        let mut learners = Vec::new();
        for step in planned {
            let Some(meta) = self.state.chunks.get(step.chunk) else { continue };
            if !self.may_move(step.chunk, &meta) || !self.is_move_valid(&step, &meta) {
                self.remove_move(step.chunk);
                continue;
            }
            let source = meta.layout.replicas().primary().unwrap_or(step.from);
            if self.replication.compare_before_copy(context!(self), step.chunk, &meta) != Compared::Equal
                || !self.have_capacity(source, step.to)
            {
                continue;
            }
            if !self.balancing.load.try_spend(step.bytes) {
                break;
            }
            if !meta.is_coded() {
                self.replication.track_backfill(step.chunk, source, step.to, self.now.mono);
                self.replication.begin_move(step.chunk, step.from, step.to);
                learners.push(LearnerChange { chunk: step.chunk, server: step.to });
            } else if !self.move_fragment(step.chunk, &meta, step.from, step.to) {
                continue;
            }
            if let Some(moving) = self.balancing.rebalance.moves.get_mut(&step.chunk) {
                moving.stage = Stage::Copying(source);
            }
            let names = (self.server_name(step.from), self.server_name(step.to));
            let text = format!("move, from {} to {}: {}", names.0, names.1, step.why);
            log::info!("chunk {}: {text}", step.chunk);
            self.note_history(step.chunk, text);
        }
        if !self.add_learners(&learners) {
            learners.iter().for_each(|learner| self.remove_move(learner.chunk));
        }
    }

    /// Returns whether the target can still take the replica, and the source still has it.
    fn is_move_valid(&self, step: &Move, meta: &ChunkMeta) -> bool {
        // Other writers may have filled the target since the move was planned.
        self.cluster.candidate(step.to).is_some_and(|target| target.usable_bytes() > step.bytes)
            && self.replicas().can_accept_replica(step.to, step.chunk, meta)
            && meta.layout.is_held_by(step.from)
            && meta.layout.stripe().is_none_or(|stripe| self.may_move_fragment(stripe, step.from, step.to))
    }

    /// Returns whether both servers have capacity for another backfill.
    fn have_capacity(&self, source: ServerNum, target: ServerNum) -> bool {
        let idle = |server| self.cluster.utilisation(server).is_some_and(|load| load <= BUSY_PERMILLE);
        let copying = || self.balancing.rebalance.copying();
        let incoming = copying().filter(|(moving, _)| moving.step.to == target).count();
        let outgoing = copying().filter(|(_, from)| *from == source).count();
        idle(source) && idle(target) && incoming < COPIES_IN && outgoing < COPIES_OUT
    }

    fn remove_move(&mut self, chunk: ChunkId) {
        self.balancing.rebalance.remove_chunk(chunk);
        self.replication.end_move(chunk);
    }
}
