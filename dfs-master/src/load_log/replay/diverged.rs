//! Simulates a chunk's replica set after it has diverged from the recording.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use crate::core::LoadSecond;
use crate::core::policy::{ChunkView, Condition, CopyStep, Kind, UnderWay};

/// The simulated replica set of a chunk that has diverged from the recording.
#[derive(Debug)]
pub(super) struct Diverged {
    pub(super) replicas: Vec<ServerNum>,
    /// Backfills in progress, with their completion times.
    backfills: Vec<(CopyStep, Micros)>,
    /// The replica that is removed in the next second.
    removal: Option<ServerNum>,
}

impl Diverged {
    pub(super) fn new(replicas: Vec<ServerNum>) -> Diverged {
        Diverged { replicas, backfills: Vec::new(), removal: None }
    }

    pub(super) fn copies(&self) -> Vec<CopyStep> {
        self.backfills.iter().map(|(step, _)| *step).collect()
    }

    pub(super) fn under_way(&self) -> Option<UnderWay> {
        let raise = (!self.backfills.is_empty()).then_some(UnderWay::Raise { to_come: self.backfills.len() });
        raise.or(self.removal.map(|_| UnderWay::Lower))
    }

    /// Cancels the changes in progress.
    pub(super) fn end(&mut self) {
        (self.backfills, self.removal) = (Vec::new(), None);
    }

    /// Starts the change that was decided. A chunk's backfills run one after the other, at `bytes_per_s`.
    pub(super) fn decided(&mut self, kind: &Kind, bytes: u64, bytes_per_s: u64, now: Micros) {
        match kind {
            Kind::Raise { copies } => {
                let each_ms =
                    u64::try_from(u128::from(bytes) * 1000 / u128::from(bytes_per_s)).unwrap_or(u64::MAX);
                let steps = (1..).zip(copies);
                let step = |(at, step): (u64, &CopyStep)| (*step, now.plus_ms(each_ms.saturating_mul(at)));
                self.backfills = steps.map(step).collect();
            }
            Kind::Lower { server } => self.removal = Some(*server),
        }
    }

    pub(super) fn advance(&mut self, recorded: &ChunkView, second: &LoadSecond, now: Micros) {
        if let Some(server) = self.removal.take() {
            self.replicas.retain(|other| *other != server);
        }
        let done = self.backfills.extract_if(.., |(_, at)| *at <= now);
        self.replicas.extend(done.map(|(step, _)| step.target));
        self.repair(recorded, second);
        if recorded.written && self.replicas.len() > recorded.goal {
            // Surplus replicas would slow the writer down.
            self.backfills.clear();
            self.replicas.truncate(recorded.goal.max(1));
        }
    }

    /// Applies the recorded repairs and recoveries: removes replicas on lost servers, adds their replacements, and
    /// adopts the recorded primary.
    fn repair(&mut self, recorded: &ChunkView, second: &LoadSecond) {
        let lost = |server: &ServerNum| {
            let view = second.servers.iter().find(|view| view.server == *server);
            view.is_none_or(|view| view.condition == Condition::Down) && !recorded.replicas.contains(server)
        };
        self.replicas.retain(|server| !lost(server));
        for server in &recorded.replicas {
            if self.replicas.len() < recorded.goal && !self.replicas.contains(server) {
                self.replicas.push(*server);
            }
        }
        if let Some(primary) = recorded.replicas.first() {
            self.replicas.retain(|server| server != primary);
            self.replicas.insert(0, *primary);
        }
    }
}

/// Measures the speed of recorded backfills, which simulated ones use too.
#[derive(Debug, Default)]
pub(super) struct CopyTimes {
    since: BTreeMap<ChunkId, Micros>,
    bytes: u64,
    us: u64,
}

impl CopyTimes {
    pub(super) fn begun(&mut self, chunk: ChunkId, now: Micros) {
        self.since.insert(chunk, now);
    }

    /// Counts the recorded backfills of a chunk that have completed in one second.
    pub(super) fn add(&mut self, chunk: &ChunkView, completed: usize, now: Micros) {
        let Some(since) = self.since.insert(chunk.chunk, now) else { return };
        self.bytes = self.bytes.saturating_add(chunk.bytes.saturating_mul(completed as u64));
        self.us = self.us.saturating_add(now.0.saturating_sub(since.0));
    }

    /// Returns the mean rate of all recorded backfills so far, in bytes per second.
    pub(super) fn rate(&self) -> Option<u64> {
        let rate = u128::from(self.bytes) * 1_000_000 / u128::from(self.us.max(1));
        (self.bytes > 0).then(|| u64::try_from(rate).unwrap_or(u64::MAX))
    }
}
