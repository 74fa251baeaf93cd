//! The results of a replay, compared with the recording.

use std::collections::BTreeMap;

use dfs_proto::admin::Policy;
use dfs_proto::ids::{ChunkId, ServerNum};
use serde::Serialize;

use super::Tracked;
use crate::core::LoadSecond;
use crate::core::policy::{Decision, Direction, Kind, Limits, Thresholds};
use crate::load_log::{Begins, Decoded};

/// The most points in a report's timeline of surplus replicas.
const POINTS: usize = 24;
/// A report lists only this many decisions, from the start.
const DECISIONS_MAX: usize = 10_000;

/// The results of a whole replay.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Report {
    pub seconds: u64,
    pub lost_seconds: u64,
    pub from_unix_ms: i64,
    pub to_unix_ms: i64,
    /// The recorded and the replayed settings in the last second.
    pub recorded_policy: Policy,
    pub replayed_policy: Policy,
    pub recorded: Counts,
    pub replayed: Counts,
    /// Decisions that the recording and the replay made in the same second.
    pub same: u64,
    pub first_difference_unix_ms: Option<i64>,
    /// The log starts during a leader's term, so the policy's earlier state is unknown.
    pub begins_in_the_middle: bool,
    /// The peak number of active chunks that the log omits.
    pub not_recorded_chunks: u64,
    /// The chunks that were raised or lowered, most often changed first.
    pub chunks: Vec<Chunk>,
    pub course: Vec<Point>,
    /// The first decisions of the replay, in order.
    pub decisions: Vec<ReplayedDecision>,
}

/// Totals of the decisions and their effects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Counts {
    pub raises: u64,
    /// The backfills that the raises started, and their size.
    pub copies: u64,
    pub copied_bytes: u64,
    pub lowers: u64,
    /// The peak number of surplus replicas, and their sum over all seconds.
    pub most_above_goals: u64,
    pub above_goal_seconds: u64,
    /// Chunks that were hot by the replayed thresholds, summed over all seconds.
    pub hot_seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Chunk {
    pub chunk: ChunkId,
    pub recorded_raises: u64,
    pub recorded_lowers: u64,
    pub replayed_raises: u64,
    pub replayed_lowers: u64,
    pub recorded_most: usize,
    pub replayed_most: usize,
}

/// The peak number of surplus replicas in one interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Point {
    pub unix_ms: i64,
    pub recorded: u64,
    pub replayed: u64,
}

/// A decision of the replay.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ReplayedDecision {
    pub unix_ms: i64,
    pub chunk: ChunkId,
    pub raise_to: Vec<ServerNum>,
    pub lower_on: Option<ServerNum>,
    pub why: String,
}

/// Accumulates a report during the replay.
#[derive(Debug, Default)]
pub(super) struct ReportBuilder {
    report: Report,
    chunks: BTreeMap<ChunkId, Chunk>,
    course: Vec<Point>,
}

impl ReportBuilder {
    pub(super) fn begin(&mut self, decoded: &Decoded, thresholds: Thresholds) {
        let (report, at) = (&mut self.report, decoded.second.unix_ms());
        if report.seconds == 0 {
            report.from_unix_ms = at;
            report.begins_in_the_middle = decoded.begins != Some(Begins::Leader);
        }
        report.seconds += 1;
        report.lost_seconds += decoded.lost_seconds;
        report.to_unix_ms = at;
        report.recorded_policy = decoded.second.thresholds.as_written();
        report.replayed_policy = thresholds.as_written();
        report.not_recorded_chunks = report.not_recorded_chunks.max(decoded.second.rest.chunks);
    }

    /// Records the current replica counts of the recording and the replay.
    pub(super) fn observe<'a>(
        &mut self,
        second: &LoadSecond,
        limits: &Limits,
        chunks: impl Iterator<Item = &'a Tracked>,
    ) {
        let mut point = Point { unix_ms: second.unix_ms(), recorded: 0, replayed: 0 };
        for tracked in chunks {
            let (recorded, simulated) = (tracked.view.replicas.len(), tracked.replicas().len());
            point.recorded += recorded.saturating_sub(tracked.view.goal) as u64;
            point.replayed += simulated.saturating_sub(tracked.view.goal) as u64;
            let max = limits.for_chunk(tracked.view.profile).max;
            let hot = |replicas: usize| u64::from(tracked.view.read.exceeds(max, replicas));
            self.report.recorded.hot_seconds += hot(recorded);
            self.report.replayed.hot_seconds += hot(simulated);
            if let Some(chunk) = self.chunks.get_mut(&tracked.view.chunk) {
                chunk.recorded_most = chunk.recorded_most.max(recorded);
                chunk.replayed_most = chunk.replayed_most.max(simulated);
            }
        }
        for (counts, above) in
            [(&mut self.report.recorded, point.recorded), (&mut self.report.replayed, point.replayed)]
        {
            counts.most_above_goals = counts.most_above_goals.max(above);
            counts.above_goal_seconds += above;
        }
        self.course.push(point);
    }

    pub(super) fn decided(&mut self, second: &LoadSecond, decision: &Decision, tracked: Option<&Tracked>) {
        count(&mut self.report.replayed, decision, tracked);
        let chunk = self.chunk(decision.chunk, tracked);
        match decision.direction() {
            Direction::Up => chunk.replayed_raises += 1,
            Direction::Down => chunk.replayed_lowers += 1,
        }
        if self.report.decisions.len() < DECISIONS_MAX {
            let (raise_to, lower_on) = match &decision.kind {
                Kind::Raise { copies } => (copies.iter().map(|step| step.target).collect(), None),
                Kind::Lower { server } => (Vec::new(), Some(*server)),
            };
            let why = decision.reason.to_string();
            let (unix_ms, chunk) = (second.unix_ms(), decision.chunk);
            self.report.decisions.push(ReplayedDecision { unix_ms, chunk, raise_to, lower_on, why });
        }
    }

    pub(super) fn recorded(&mut self, decision: &Decision, tracked: Option<&Tracked>) {
        count(&mut self.report.recorded, decision, tracked);
        let chunk = self.chunk(decision.chunk, tracked);
        match decision.direction() {
            Direction::Up => chunk.recorded_raises += 1,
            Direction::Down => chunk.recorded_lowers += 1,
        }
    }

    /// Records whether the recording and the replay made the same decision for a chunk.
    pub(super) fn compared(&mut self, second: &LoadSecond, same: bool) {
        if same {
            self.report.same += 1;
        } else {
            self.report.first_difference_unix_ms.get_or_insert(second.unix_ms());
        }
    }

    fn chunk(&mut self, chunk: ChunkId, tracked: Option<&Tracked>) -> &mut Chunk {
        let recorded_most = tracked.map_or(0, |tracked| tracked.view.replicas.len());
        let replayed_most = tracked.map_or(0, |tracked| tracked.replicas().len());
        self.chunks.entry(chunk).or_insert(Chunk { chunk, recorded_most, replayed_most, ..Chunk::default() })
    }

    pub(super) fn report(self) -> Report {
        let mut report = self.report;
        let changes = |chunk: &Chunk| {
            chunk.recorded_raises + chunk.recorded_lowers + chunk.replayed_raises + chunk.replayed_lowers
        };
        report.chunks = self.chunks.into_values().collect();
        report.chunks.sort_by_key(|chunk| (std::cmp::Reverse(changes(chunk)), chunk.chunk));
        let each = self.course.len().div_ceil(POINTS).max(1);
        report.course = self.course.chunks(each).filter_map(most_of).collect();
        report
    }
}

fn most_of(part: &[Point]) -> Option<Point> {
    let first = part.first()?;
    let most = |of: fn(&Point) -> u64| part.iter().map(of).max().unwrap_or(0);
    Some(Point { recorded: most(|point| point.recorded), replayed: most(|point| point.replayed), ..*first })
}

fn count(counts: &mut Counts, decision: &Decision, tracked: Option<&Tracked>) {
    match &decision.kind {
        Kind::Raise { copies } => {
            let bytes = tracked.map_or(0, |tracked| tracked.view.bytes);
            counts.raises += 1;
            counts.copies += copies.len() as u64;
            counts.copied_bytes =
                counts.copied_bytes.saturating_add(bytes.saturating_mul(copies.len() as u64));
        }
        Kind::Lower { .. } => counts.lowers += 1,
    }
}
