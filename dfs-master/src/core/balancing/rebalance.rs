//! Evens out disk usage by moving replicas from relatively full servers to emptier ones. [`plan`] chooses the
//! moves.
//!
//! A move adds a learner on the new server, which the primary backfills. The old member then leaves as in a
//! drain: the replica is copied, verified and committed before it is removed.
//!
//! Usage is computed from the chunk map, not from the disks. It excludes replicas that await deletion, the
//! trash, and replicas whose move is already decided.
//!
//! Rebalancing has the lowest priority: no move begins during a backfill for a repair, a drain or a hot
//! chunk. Chunks that are being written or are not intact are never moved.
//!
//! A new leader does not know of earlier moves. It completes their backfills, and then at once removes the
//! least useful surplus replica that was not added for load.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use self::plan::{END_PERMILLE, Movable, ServerUsage, by_class, plan, spread};
pub(crate) use self::plan::{Move, MoveReason};
use crate::core::Core;
use crate::core::policy::{COPIES_IN, COPIES_OUT};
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
}

/// The usage and the movable chunks that one pass of the scan collects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Offers {
    /// Bytes on each server, indexed by server number.
    used: Vec<u64>,
    movable: BTreeMap<ServerNum, (u64, Vec<Movable>)>,
}

impl Offers {
    fn use_more(&mut self, server: ServerNum, bytes: u64) {
        let at = usize::from(server.0);
        if self.used.len() <= at {
            self.used.resize(at + 1, 0);
        }
        self.used[at] += bytes;
    }

    fn used(&self, server: ServerNum) -> u64 {
        self.used.get(usize::from(server.0)).copied().unwrap_or(0)
    }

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

    fn copying(&self) -> impl Iterator<Item = (&Moving, ServerNum)> {
        self.moves.values().filter_map(|moving| match moving.stage {
            Stage::Copying(source) => Some((moving, source)),
            Stage::Planned(_) | Stage::Leaving(_) => None,
        })
    }
}

impl Core {
    /// Adds a scanned chunk to its servers' usage, as it will be after its move.
    pub(crate) fn note_space(&self, chunk: ChunkId, meta: &ChunkMeta, bytes: u64, offers: &mut Offers) {
        let moving = self.balancing.rebalance.moves.get(&chunk).map(|moving| &moving.step);
        let stays = |server: &ServerNum| moving.is_none_or(|step| step.from != *server);
        meta.layout
            .pieces(bytes)
            .filter(|(server, _)| stays(server))
            .for_each(|(server, bytes)| offers.use_more(server, bytes));
        let bytes = moving.map_or(bytes, |step| step.bytes);
        let coming = moving.map(|step| step.to).filter(|to| !meta.layout.is_held_by(*to));
        let learners = meta.learners.iter().copied().filter(|learner| Some(*learner) != coming);
        learners.chain(coming).for_each(|server| offers.use_more(server, bytes));
    }

    /// Offers a scanned chunk for a move. The chunk must be intact and need no other action.
    pub(crate) fn offer_to_move(&self, chunk: ChunkId, meta: &ChunkMeta, bytes: u64, offers: &mut Offers) {
        let rebalancer = &self.balancing.rebalance;
        if rebalancer.sources.is_empty()
            || rebalancer.moves.contains_key(&chunk)
            || !self.may_move(chunk, meta)
        {
            return;
        }
        for (from, bytes) in
            meta.layout.pieces(bytes).filter(|(server, _)| rebalancer.sources.contains(server))
        {
            let read_milli = self.balancing.load.read_milli(chunk);
            offers.offer(Movable {
                chunk,
                bytes,
                members: meta.layout.holders().collect(),
                read_milli,
                from,
            });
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
            && !self.replication.recovery().is_running(chunk)
            && !self.replication.backfills().is_running(chunk)
            && self.replicas().all_serve(chunk, meta, None)
    }

    /// Plans moves from the results of a finished pass.
    pub(crate) fn plan_moves(&mut self, offers: &Offers) {
        let usages = self.usages(offers);
        let capacity = MOVES_MAX.saturating_sub(self.balancing.rebalance.moves.len());
        let movable: Vec<Movable> = offers.movable.values().flat_map(|(_, of)| of.iter().cloned()).collect();
        let full = |class: Vec<&ServerUsage>| {
            let emptiest = class.first().map_or(0, |usage| usage.permille());
            class
                .iter()
                .filter(|usage| usage.permille() > emptiest + END_PERMILLE)
                .map(|usage| usage.server)
                .collect::<Vec<_>>()
        };
        let sources = by_class(&usages).into_iter().flat_map(full).collect();
        let before = spread(&usages);
        let next = plan(usages, &movable, self.balancing.rebalance.active, capacity);
        if next.active != self.balancing.rebalance.active {
            let change = if next.active { "started" } else { "finished" };
            log::info!("rebalancing {change}: disk usage differs by {before} permille between servers");
        }
        let now = self.now.mono;
        let rebalancer = &mut self.balancing.rebalance;
        rebalancer.sources = if next.active { sources } else { BTreeSet::new() };
        rebalancer.active = next.active;
        for step in next.moves {
            rebalancer.moves.insert(step.chunk, Moving { step, stage: Stage::Planned(now) });
        }
    }

    fn usages(&self, offers: &Offers) -> Vec<ServerUsage> {
        let coming = |server: ServerNum| -> u64 {
            let planned = |moving: &&Moving| matches!(moving.stage, Stage::Planned(_) | Stage::Copying(_));
            let to = self.balancing.rebalance.moves.values().filter(planned).filter(|m| m.step.to == server);
            to.map(|moving| moving.step.bytes).sum()
        };
        let usage = |candidate: &crate::core::placement::Candidate| ServerUsage {
            server: candidate.server,
            rack: candidate.rack.clone(),
            host: candidate.host.clone(),
            class: candidate.class.clone(),
            used: offers.used(candidate.server),
            total: candidate.total_bytes,
            free: candidate.free_bytes.saturating_sub(coming(candidate.server)),
            utilisation_permille: candidate.utilisation_permille,
        };
        self.cluster.candidates().iter().map(usage).collect()
    }

    pub(crate) fn balance_tick(&mut self) {
        if self.balancing.rebalance.moves.is_empty() {
            return;
        }
        self.follow_moves();
        self.begin_moves();
    }

    /// Advances the stage of each move.
    fn follow_moves(&mut self) {
        let now = self.now.mono;
        let all: Vec<(ChunkId, Moving)> =
            self.balancing.rebalance.moves.iter().map(|(chunk, moving)| (*chunk, moving.clone())).collect();
        for (chunk, Moving { step, stage }) in all {
            let Some(meta) = self.state.chunks.get(chunk) else {
                self.remove_move(chunk);
                continue;
            };
            let (has_old, has_new) = (meta.layout.is_held_by(step.from), meta.layout.is_held_by(step.to));
            match stage {
                Stage::Planned(since) if now.ms_since(since) > BEGIN_MS => self.remove_move(chunk),
                Stage::Planned(_) => {}
                Stage::Copying(_) if has_new => self.enter_stage(chunk, Stage::Leaving(now)),
                Stage::Copying(_)
                    if self.replication.backfills().is_running(chunk) || self.coding.is_running(chunk) => {}
                Stage::Copying(_) => self.finish_move(chunk, "move abandoned: the copy failed"),
                Stage::Leaving(_) if !has_old => {
                    let piece = if meta.is_coded() { "fragment" } else { "replica" };
                    let names = (self.server_name(step.to), self.server_name(step.from));
                    self.finish_move(
                        chunk,
                        &format!("moved: added a {piece} on {} and removed the one on {}", names.0, names.1),
                    );
                }
                Stage::Leaving(since) if now.ms_since(since) > LEAVE_MS || !has_new => {
                    self.finish_move(chunk, "move abandoned: the old replica was not removed");
                }
                Stage::Leaving(_) => {}
            }
        }
    }

    fn enter_stage(&mut self, chunk: ChunkId, stage: Stage) {
        if let Some(moving) = self.balancing.rebalance.moves.get_mut(&chunk) {
            moving.stage = stage;
            self.cluster.request_scan();
        }
    }

    fn finish_move(&mut self, chunk: ChunkId, text: &str) {
        log::info!("chunk {chunk}: {text}");
        self.balancing.load.note(chunk, self.now.wall, text.to_owned());
        self.remove_move(chunk);
    }

    /// Begins the planned moves that the copy limits and the budget allow.
    fn begin_moves(&mut self) {
        let copies: usize = self.replication.backfills().count_by_target().values().sum();
        let own = self
            .balancing
            .rebalance
            .copying()
            .filter(|(moving, _)| self.replication.backfills().is_running(moving.step.chunk));
        if copies > own.count() {
            // Other backfills are running, and have priority.
            return;
        }
        let planned = |moving: &&Moving| matches!(moving.stage, Stage::Planned(_));
        let planned: Vec<Move> = self
            .balancing
            .rebalance
            .moves
            .values()
            .filter(planned)
            .map(|moving| moving.step.clone())
            .collect();
        let mut learners = Vec::new();
        for step in planned {
            let Some(meta) = self.state.chunks.get(step.chunk) else { continue };
            if !self.may_move(step.chunk, &meta) || !self.is_move_valid(&step, &meta) {
                self.remove_move(step.chunk);
                continue;
            }
            let source = meta.layout.replicas().primary().unwrap_or(step.from);
            if !self.have_capacity(source, step.to) {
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
            self.balancing.load.note(step.chunk, self.now.wall, text);
        }
        if !self.add_learners(&learners) {
            learners.iter().for_each(|learner| self.remove_move(learner.chunk));
        }
    }

    /// Returns whether the target can still take the replica, and the source still has it.
    fn is_move_valid(&self, step: &Move, meta: &ChunkMeta) -> bool {
        self.replicas().can_accept_replica(step.to, step.chunk, meta)
            && meta.layout.is_held_by(step.from)
            && meta.layout.stripe().is_none_or(|stripe| self.may_move_fragment(stripe, step.from, step.to))
    }

    /// Returns whether both servers have capacity for another backfill.
    fn have_capacity(&self, source: ServerNum, target: ServerNum) -> bool {
        let idle = |server: ServerNum| {
            let load =
                self.cluster.servers().get(server).map_or(u16::MAX, |live| live.load.utilisation_permille);
            load <= BUSY_PERMILLE
        };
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
