//! Evaluates other thresholds by running the real policy on a load log, second by second.
//!
//! A chunk's recorded read load is divided among its simulated replicas. A chunk follows the recording while the
//! simulated decisions match the recorded ones. From the first difference it has its own replica set (`diverged`), until
//! its replica count matches the recording again. A replay with the recorded thresholds therefore shows no difference.
//!
//! It reads no files. `docs/reference/load-log.md` lists the limits of the recording, and therefore of a replay.

mod diverged;
mod report;
mod servers;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::Policy;
use dfs_proto::ids::ChunkId;

use crate::core::LoadSecond;
use crate::core::policy::{
    ChunkView, CopyStep, CostRate, Decision, Kind, Limits, Memory, Pace, Seconds, TokenBucket, UnderWay,
    View, decide, observe_load,
};
use crate::load_log::{Begins, Decoded};

pub use report::{Chunk, Counts, Point, ReplayedDecision, Report};

use diverged::{CopyTimes, Diverged};
use report::ReportBuilder;

/// The state of a replay.
#[derive(Debug, Default)]
pub struct Replay {
    /// The settings that override the recorded ones.
    change: Policy,
    chunks: BTreeMap<ChunkId, Tracked>,
    budget: Option<TokenBucket>,
    pace: Pace,
    seconds: Seconds,
    copy_times: CopyTimes,
    builder: ReportBuilder,
}

/// A chunk's recorded and simulated state.
#[derive(Debug)]
struct Tracked {
    /// The recorded view, with the policy memory of the replay.
    view: ChunkView,
    /// Recorded backfills that are in progress.
    copies: Vec<CopyStep>,
    diverged: Option<Diverged>,
}

impl Replay {
    /// Creates a replay in which the settings in `change` override the recorded ones.
    #[must_use]
    pub fn new(change: Policy) -> Replay {
        Replay { change, ..Replay::default() }
    }

    /// Replays the next second of the log.
    ///
    /// # Errors
    /// A message, if the overrides conflict with the settings recorded for this second.
    pub fn second(&mut self, decoded: &Decoded) -> Result<(), String> {
        let second = &decoded.second;
        let (now, thresholds) = (second.at, second.thresholds.changed_by(&self.change)?);
        self.builder.begin(decoded, thresholds);
        if decoded.begins == Some(Begins::Leader) {
            self.reset();
        }
        self.ingest(second);
        self.chunks.values_mut().for_each(|tracked| tracked.advance(second));
        let servers = servers::simulate(second, &self.chunks);
        let limits = thresholds.limits(&servers);
        self.chunks.retain(|_, tracked| {
            let (read, replicas) = (tracked.view.read, tracked.replicas().len());
            let own = limits.for_chunk(tracked.view.profile);
            tracked.view.memory = observe_load(tracked.view.memory, read, replicas, &own, now);
            // Evict idle chunks by the same rule as the master.
            let idle = read.0 == 0 && tracked.view.write.0 == 0 && tracked.is_stable();
            !(idle && tracked.view.memory.is_evictable(limits.cooldown_ms, now))
        });
        let mut view =
            View { chunks: self.chunks.values().map(Tracked::simulated).collect(), servers, budget_bytes: 0 };
        let budget = self.budget_for(&view, &limits, second);
        view.budget_bytes = budget.bytes();
        let outcome = decide(&view, &thresholds, now);
        self.budget = Some(budget.spend(outcome.copied_bytes));
        self.builder.observe(second, &limits, self.chunks.values());
        self.apply_decisions(second, outcome.decisions, &limits);
        Ok(())
    }

    /// Finishes the replay and returns its report.
    #[must_use]
    pub fn report(self) -> Report {
        self.builder.report()
    }

    /// Clears the policy's state, which a new leader does not inherit.
    fn reset(&mut self) {
        (self.budget, self.pace, self.seconds) = (None, Pace::default(), Seconds::default());
        for tracked in self.chunks.values_mut() {
            tracked.view.memory = Memory::default();
            tracked.copies.clear();
            if let Some(diverged) = &mut tracked.diverged {
                diverged.end();
            }
        }
    }

    fn ingest(&mut self, second: &LoadSecond) {
        for chunk in &second.gone {
            self.chunks.remove(chunk);
        }
        for tracked in self.chunks.values_mut() {
            (tracked.view.read, tracked.view.write) = (CostRate(0), CostRate(0));
        }
        for seen in &second.chunks {
            let new = || Tracked { view: seen.view.clone(), copies: Vec::new(), diverged: None };
            let tracked = self.chunks.entry(seen.view.chunk).or_insert_with(new);
            tracked.view = ChunkView { memory: tracked.view.memory, ..seen.view.clone() };
            let completed = tracked.finish_recorded_copies();
            if completed > 0 {
                self.copy_times.add(&tracked.view, completed, second.at);
            }
        }
    }

    fn budget_for(&mut self, view: &View, limits: &Limits, second: &LoadSecond) -> TokenBucket {
        let new = self.seconds.is_new(second.at);
        match self.budget {
            // The log starts mid-run, so adopt the master's recorded pace and budget.
            None if !second.first => {
                self.pace = second.pace;
                TokenBucket::with_bytes(second.budget_bytes, second.at)
            }
            budget => {
                if new {
                    self.pace = self.pace.observe(&view.chunks, &view.servers);
                }
                let budget = budget.unwrap_or_else(|| TokenBucket::new(limits, self.pace, second.at));
                budget.fill(limits, self.pace, second.at)
            }
        }
    }

    fn apply_decisions(&mut self, second: &LoadSecond, decisions: Vec<Decision>, limits: &Limits) {
        let rate = self.copy_times.rate().unwrap_or(limits.floor_bytes_per_s).max(1);
        let recorded: BTreeMap<ChunkId, &Decision> =
            second.decisions.iter().map(|decision| (decision.chunk, decision)).collect();
        let mut simulated: BTreeMap<ChunkId, &Decision> = BTreeMap::new();
        for decision in &decisions {
            simulated.insert(decision.chunk, decision);
            self.builder.decided(second, decision, self.chunks.get(&decision.chunk));
        }
        for decision in &second.decisions {
            self.builder.recorded(decision, self.chunks.get(&decision.chunk));
        }
        let named: BTreeSet<ChunkId> = simulated.keys().chain(recorded.keys()).copied().collect();
        for chunk in named {
            let (simulated_decision, recorded_decision) =
                (simulated.get(&chunk).copied(), recorded.get(&chunk).copied());
            let Some(tracked) = self.chunks.get_mut(&chunk) else { continue };
            let same = simulated_decision.map(|decision| &decision.kind)
                == recorded_decision.map(|decision| &decision.kind);
            self.builder.compared(second, same && tracked.diverged.is_none());
            if let Some(decision) = simulated_decision {
                tracked.view.memory = tracked.view.memory.changed(decision.direction(), second.at);
            }
            if let Some(Kind::Raise { copies }) = recorded_decision.map(|decision| &decision.kind) {
                tracked.copies.clone_from(copies);
                self.copy_times.begun(chunk, second.at);
            }
            if tracked.diverged.is_none() && !same {
                tracked.diverged = Some(Diverged::new(tracked.view.replicas.clone()));
            }
            if let (Some(diverged), Some(decision)) = (&mut tracked.diverged, simulated_decision) {
                diverged.decided(&decision.kind, tracked.view.bytes, rate, second.at);
            }
        }
    }
}

impl Tracked {
    fn replicas(&self) -> &[dfs_proto::ids::ServerNum] {
        self.diverged.as_ref().map_or(&self.view.replicas, |diverged| &diverged.replicas)
    }

    /// Returns the backfills that are in progress in the simulation.
    fn simulated_copies(&self) -> Vec<CopyStep> {
        self.diverged.as_ref().map_or_else(|| self.copies.clone(), Diverged::copies)
    }

    /// Returns the chunk as the simulated policy sees it.
    fn simulated(&self) -> ChunkView {
        let Some(diverged) = &self.diverged else { return self.view.clone() };
        ChunkView {
            replicas: diverged.replicas.clone(),
            under_way: diverged.under_way(),
            ..self.view.clone()
        }
    }

    /// Returns whether the chunk follows the recording, has no surplus replica, and has no change in progress.
    fn is_stable(&self) -> bool {
        let goal = self.view.goal;
        self.diverged.is_none() && self.view.under_way.is_none() && self.view.replicas.len() <= goal
    }

    /// Removes the recorded backfills that have become replicas, and returns their number.
    fn finish_recorded_copies(&mut self) -> usize {
        let completed = self.copies.extract_if(.., |step| self.view.replicas.contains(&step.target)).count();
        if !matches!(self.view.under_way, Some(UnderWay::Raise { .. })) {
            self.copies.clear();
        }
        completed
    }

    /// Advances the simulated replica set by one second.
    fn advance(&mut self, second: &LoadSecond) {
        let Some(diverged) = &mut self.diverged else { return };
        diverged.advance(&self.view, second, second.at);
        let recorded_stable = self.view.under_way.is_none() && self.copies.is_empty();
        let is_simulated_stable = diverged.under_way().is_none();
        if recorded_stable && is_simulated_stable && diverged.replicas.len() == self.view.replicas.len() {
            self.diverged = None;
        }
    }
}
