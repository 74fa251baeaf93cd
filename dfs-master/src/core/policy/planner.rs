//! Tracks the remaining capacity during one policy step. Each decision is accounted for before the next, so that hot
//! chunks do not all go to the same idle server.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::ServerNum;
use dfs_proto::units::Micros;

use super::thresholds::permille_of;
use super::{
    COPIES_IN, ChunkView, CostRate, Decision, Direction, FREE_AFTER_COPY_PERMILLE, Held, Kind, Lack, Limits,
    Outcome, Reason, ServerView, UnderWay, View,
};

/// Servers whose utilisation differs by less are equally busy.
const NOISE_PERMILLE: u64 = 50;

/// Most servers that one step visits in search of targets, and most copies that it plans. Further chunks wait for the next
/// step, so that thousands of hot chunks do not pause the master.
const VISITS_MAX: usize = 100_000;
const COPIES_MAX: usize = 512;

/// Orders the targets within equally good failure domains: the hot class first, and then the least busy.
type TargetOrder = (bool, u64, usize, u64, u16, ServerNum);

/// A server's state, including the effects of this step's decisions.
pub(super) struct ServerPlan<'a> {
    pub(super) view: &'a ServerView,
    /// Its utilisation once the decided changes have taken effect.
    pub(super) permille: u64,
    pub(super) free_bytes: u64,
    pub(super) copies_in: usize,
    /// Copies out, by wave.
    copies_out: Vec<usize>,
}

impl<'a> ServerPlan<'a> {
    fn new(view: &'a ServerView) -> ServerPlan<'a> {
        ServerPlan {
            view,
            permille: u64::from(view.utilisation_permille),
            free_bytes: view.free_bytes,
            copies_in: view.copies_in,
            copies_out: vec![view.copies_out],
        }
    }

    /// Returns the utilisation in steps that hide noise.
    pub(super) fn busy(&self) -> u64 {
        self.permille / NOISE_PERMILLE
    }

    pub(super) fn used_permille(&self) -> u64 {
        let total = u128::from(self.view.total_bytes.max(1));
        let used = u128::from(self.view.total_bytes.saturating_sub(self.free_bytes));
        u64::try_from(used * 1000 / total).unwrap_or(1000)
    }

    /// Returns whether [`FREE_AFTER_COPY_PERMILLE`] of the server stays free after it receives `bytes`.
    pub(super) fn has_space(&self, bytes: u64) -> bool {
        let keep = permille_of(self.view.total_bytes, FREE_AFTER_COPY_PERMILLE);
        self.free_bytes.checked_sub(bytes).is_some_and(|left| left >= keep) && self.view.total_bytes > 0
    }

    /// Returns the server's position among the targets, if it is one.
    fn order(&self) -> Option<TargetOrder> {
        let ServerView { is_hot_class, queue, server, .. } = *self.view;
        let order = (!is_hot_class, self.busy(), self.copies_in, self.used_permille(), queue, server);
        (self.view.is_serving() && self.copies_in < COPIES_IN).then_some(order)
    }

    pub(super) fn copies_out(&self, wave: usize) -> usize {
        self.copies_out.get(wave).copied().unwrap_or(0)
    }

    fn gives(&mut self, wave: usize) {
        if self.copies_out.len() <= wave {
            self.copies_out.resize(wave + 1, 0);
        }
        self.copies_out[wave] += 1;
    }

    /// Returns a load as a share of the server's capacity.
    fn permille_of_load(&self, load: CostRate) -> u64 {
        dfs_proto::units::permille(load.0, CostRate::of_capacity(self.view.capacity_bytes_per_s).0)
    }
}

pub(super) struct Planner<'a> {
    pub(super) limits: Limits,
    pub(super) now: Micros,
    pub(super) servers: BTreeMap<ServerNum, ServerPlan<'a>>,
    targets: BTreeSet<TargetOrder>,
    /// The racks of the serving servers.
    pub(super) racks: BTreeSet<Option<&'a str>>,
    visits: Cell<usize>,
    copies: usize,
    budget_bytes: u64,
    surplus_used: u64,
    surplus_allowed: u64,
    pub(super) outcome: Outcome,
}

impl<'a> Planner<'a> {
    pub(super) fn new(view: &'a View, limits: Limits, now: Micros) -> Planner<'a> {
        let servers: BTreeMap<_, _> =
            view.servers.iter().map(|server| (server.server, ServerPlan::new(server))).collect();
        let surplus_used =
            view.chunks.iter().fold(0, |sum: u64, chunk| sum.saturating_add(surplus_of(chunk)));
        let serving = view.servers.iter().filter(|server| server.is_serving());
        // The space that would be free without surplus replicas.
        let free = serving.clone().fold(surplus_used, |sum, server| sum.saturating_add(server.free_bytes));
        let surplus_allowed = permille_of(free, limits.surplus_permille);
        let budget_bytes = view.budget_bytes;
        Planner {
            limits,
            now,
            targets: servers.values().filter_map(ServerPlan::order).collect(),
            racks: serving.map(|server| server.rack.as_deref()).collect(),
            visits: Cell::new(0),
            copies: 0,
            servers,
            budget_bytes,
            surplus_used,
            surplus_allowed,
            outcome: Outcome::default(),
        }
    }

    /// Returns the most replicas that the chunk may have. A directory can lower the cluster's limit, but no limit is
    /// below the goal.
    pub(super) fn bound(&self, chunk: &ChunkView) -> usize {
        chunk.max_replicas.unwrap_or(usize::MAX).min(self.limits.max_replicas).max(chunk.goal)
    }

    pub(super) fn is_hot(&self, chunk: &ChunkView) -> bool {
        let n = chunk.replicas.len();
        n <= self.bound(chunk) && chunk.load().exceeds(self.limits.for_chunk(chunk.profile).max, n)
    }

    /// Returns the reason, if any, why the chunk's replicas cannot be changed at all.
    pub(super) fn change_blocker(&self, chunk: &ChunkView) -> Option<Held> {
        let (replicas, goal) = (chunk.replicas.len(), chunk.goal);
        let serves = |server: &ServerNum| self.servers.get(server).is_some_and(|plan| plan.view.is_serving());
        if chunk.under_way.is_some() {
            return Some(Held::UnderWay);
        }
        if replicas < goal {
            return Some(Held::BelowGoal { replicas, goal });
        }
        let unfit = chunk.replicas.iter().find(|server| !serves(server));
        unfit.map(|server| Held::Unsettled { server: *server })
    }

    pub(super) fn cooldown(&self, chunk: &ChunkView, direction: Direction) -> Option<Held> {
        let left_ms = chunk.memory.cooldown_left_ms(direction, self.limits.cooldown_ms, self.now);
        (left_ms > 0).then_some(Held::Cooldown { direction, left_ms })
    }

    pub(super) fn busiest(&self, chunk: &ChunkView) -> Option<&ServerPlan<'a>> {
        self.holders(&chunk.replicas)
            .max_by_key(|plan| (plan.view.utilisation_permille, Reverse(plan.view.server)))
    }

    pub(super) fn holders(&self, replicas: &[ServerNum]) -> impl Iterator<Item = &ServerPlan<'a>> {
        replicas.iter().filter_map(|server| self.servers.get(server))
    }

    /// Returns how many copies of the chunk the budget and the surplus space allow, and which of the two is the limit.
    pub(super) fn affordable(&self, chunk: &ChunkView) -> (usize, Lack) {
        let bytes = chunk.bytes.max(1);
        let by_budget = self.budget_bytes / bytes;
        let by_space = self.surplus_allowed.saturating_sub(self.surplus_used) / bytes;
        let lack = if by_budget <= by_space {
            Lack::Budget { left_bytes: self.budget_bytes, bytes: chunk.bytes }
        } else {
            Lack::Surplus { used_bytes: self.surplus_used, allowed_bytes: self.surplus_allowed }
        };
        (usize::try_from(by_budget.min(by_space)).unwrap_or(usize::MAX), lack)
    }

    /// Returns the servers that can take another copy, best first.
    pub(super) fn targets(&self) -> impl Iterator<Item = &ServerPlan<'a>> {
        let targets = self.targets.iter().filter_map(|(.., server)| self.servers.get(server));
        targets.inspect(|_| self.count_visit())
    }

    pub(super) fn serving(&self) -> impl Iterator<Item = &ServerPlan<'a>> {
        self.servers.values().inspect(|_| self.count_visit()).filter(|plan| plan.view.is_serving())
    }

    fn count_visit(&self) {
        self.visits.set(self.visits.get() + 1);
    }

    /// Returns whether this step may plan no further raise.
    pub(super) fn is_exhausted(&self) -> bool {
        self.visits.get() >= VISITS_MAX || self.copies >= COPIES_MAX
    }

    /// Changes a server's state, and keeps the targets in order.
    fn update(&mut self, server: ServerNum, change: impl FnOnce(&mut ServerPlan<'a>)) {
        let Some(plan) = self.servers.get_mut(&server) else { return };
        if let Some(order) = plan.order() {
            self.targets.remove(&order);
        }
        change(plan);
        self.targets.extend(plan.order());
    }

    /// Accounts for one more copy of the chunk.
    pub(super) fn begin_copy(&mut self, chunk: &ChunkView, step: super::CopyStep) {
        self.budget_bytes = self.budget_bytes.saturating_sub(chunk.bytes);
        self.surplus_used = self.surplus_used.saturating_add(chunk.bytes);
        self.outcome.copied_bytes = self.outcome.copied_bytes.saturating_add(chunk.bytes);
        if let Some(source) = self.servers.get_mut(&step.source) {
            source.gives(step.wave);
        }
        self.copies += 1;
        self.update(step.target, |target| {
            target.copies_in += 1;
            target.free_bytes = target.free_bytes.saturating_sub(chunk.bytes);
        });
    }

    /// Moves the chunk's read load from the servers `before` to the servers `after`.
    pub(super) fn shift(&mut self, read: CostRate, before: &[ServerNum], after: &[ServerNum]) {
        let (old, new) = (read.spread_over(before.len()), read.spread_over(after.len()));
        let all: BTreeSet<ServerNum> = before.iter().chain(after).copied().collect();
        for server in all {
            self.update(server, |plan| {
                if before.contains(&server) {
                    plan.permille = plan.permille.saturating_sub(plan.permille_of_load(old));
                }
                if after.contains(&server) {
                    plan.permille = plan.permille.saturating_add(plan.permille_of_load(new));
                }
            });
        }
    }

    pub(super) fn finish(self) -> Outcome {
        Outcome { surplus_left_bytes: self.surplus_allowed.saturating_sub(self.surplus_used), ..self.outcome }
    }

    pub(super) fn hold(&mut self, chunk: &ChunkView, held: Held) {
        self.outcome.held.push((chunk.chunk, held));
    }

    pub(super) fn decide(&mut self, chunk: &ChunkView, kind: Kind, reason: Reason) {
        self.outcome.decisions.push(Decision { chunk: chunk.chunk, kind, reason });
    }
}

/// Returns the bytes of a chunk's replicas above its goal, including those still being added.
fn surplus_of(chunk: &ChunkView) -> u64 {
    let to_come = match chunk.under_way {
        Some(UnderWay::Raise { to_come }) => to_come,
        Some(UnderWay::Lower | UnderWay::Other) | None => 0,
    };
    let surplus = (chunk.replicas.len() + to_come).saturating_sub(chunk.goal);
    chunk.bytes.saturating_mul(surplus as u64)
}
