//! The three passes that compare all chunks, including those of snapshots and the trash:
//!
//! - The *first* pass repeats until no chunk of an earlier release is uncompared.
//! - The *periodic* pass is spread over the shortest scrub period of the chunk servers.
//! - A *forced* pass belongs to `dfs scrub start`.
//!
//! Each takes a slice of chunks at a time. Their progress is logged, so a new leader repeats only those slices.

use std::ops::Range;

use dfs_proto::admin::Severity;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::jobs::{Comparisons, Reason};
use crate::core::Core;
use crate::core::engine::labels::chunks;
use crate::core::replication::{Context, ReplicaView, Replication, context};
use crate::core::state::State;
use crate::core::state::command::Command;
use crate::core::state::comparison::{ComparisonCommand, Cursors, wall_ms};

/// The most chunks in a slice, and in a record.
const SLICE: usize = 2048;
/// The first pass rests this long before it returns to the chunks that it could not compare.
const REST_MS: u64 = 2_000;
/// The interval between slices of the periodic pass, unless it is behind, and between attempts to repair a conflict.
const REVIEW_MS: u64 = 30_000;
/// The percentage of the scrub period within which the periodic pass is planned to end.
const PLANNED_PERCENT: u64 = 90;

#[derive(Debug, Default)]
pub(crate) struct Passes {
    first: Slice<()>,
    first_cursor: ChunkId,
    first_due: Micros,
    /// Each slice has the cursor with which its pass continues.
    periodic: Slice<(ChunkId, u64)>,
    forced: Slice<Option<ChunkId>>,
    periodic_due: Micros,
    repairs_due: Micros,
    /// The cursors, once this leader has moved one.
    cursors: Option<Cursors>,
    /// The results of the first pass that are not proposed yet.
    compared: Vec<Range<ChunkId>>,
    /// A record with the passes' progress is in flight.
    is_logging: bool,
}

#[derive(Debug, Default)]
struct Slice<T> {
    chunks: Vec<ChunkId>,
    then: Option<T>,
}

impl<T> Slice<T> {
    fn begin(chunks: Vec<ChunkId>, then: T, reason: Reason, jobs: &mut Comparisons) -> Slice<T> {
        chunks.iter().for_each(|chunk| jobs.add(*chunk, reason));
        Slice { chunks, then: Some(then) }
    }

    fn is_running(&mut self, jobs: &Comparisons) -> bool {
        while self.chunks.pop_if(|chunk| !jobs.is_running(*chunk)).is_some() {}
        !self.chunks.is_empty()
    }
}

fn ids_from(state: &State, first: ChunkId) -> impl Iterator<Item = ChunkId> {
    state.chunks.iter_from(first).map(|(chunk, _)| chunk)
}

impl Passes {
    pub(crate) fn logged(&mut self) {
        self.is_logging = false;
    }

    fn cursors(&self, state: &State) -> Cursors {
        self.cursors.unwrap_or(state.comparison.cursors)
    }

    /// Queues the IDs from an uncompared chunk up to the next chunk for the log, so that the remaining ranges stay few.
    pub(super) fn note_compared(&mut self, state: &State, chunk: ChunkId) {
        let mut uncompared = state.comparison.uncompared_from(chunk);
        let Some(range) = uncompared.next().filter(|range| range.start == chunk) else { return };
        let end = ids_from(state, chunk).nth(1).map_or(range.end, |next| next.min(range.end));
        self.compared.push(chunk..end);
    }

    fn advance_first(&mut self, state: &State, jobs: &mut Comparisons, now: Micros) {
        if self.first.is_running(jobs) || now < self.first_due || self.is_logging || !self.compared.is_empty()
        {
            return;
        }
        let (from, mut slice) = (std::mem::take(&mut self.first_cursor), Vec::new());
        for range in state.comparison.uncompared_from(from).take(SLICE) {
            let mut ids = ids_from(state, range.start).take_while(|chunk| *chunk < range.end).peekable();
            let deleted = range.start..ids.peek().copied().unwrap_or(range.end);
            self.compared.extend((!deleted.is_empty()).then_some(deleted));
            slice.extend(ids.by_ref().take(SLICE - slice.len()));
            self.first_cursor = ids.next().unwrap_or(range.end);
            if slice.len() == SLICE {
                break;
            }
        }
        if self.first_cursor == ChunkId(0) {
            self.first_due = now.plus_ms(REST_MS);
        }
        slice.retain(|chunk| !jobs.is_deferred(*chunk, now));
        self.first = Slice::begin(slice, (), Reason::First, jobs);
    }

    fn advance_forced(&mut self, state: &State, jobs: &mut Comparisons) {
        let cursors = self.cursors(state);
        let Some((from, server)) = cursors.forced.filter(|_| !self.forced.is_running(jobs)) else { return };
        if let Some(next) = self.forced.then.take() {
            self.cursors = Some(Cursors { forced: next.map(|next| (next, server)), ..cursors });
        } else {
            let is_sought = |member| server.is_none_or(|server| server == member);
            let (slice, next) = state.chunks.find_member(is_sought, from, 64 * SLICE, SLICE);
            self.forced = Slice::begin(slice, next, Reason::Forced, jobs);
        }
    }

    /// Returns whether the periodic pass can begin another slice.
    fn end_periodic(&mut self, state: &State, jobs: &Comparisons) -> bool {
        let is_idle = !self.periodic.is_running(jobs);
        if let Some((periodic, periodic_ms)) = self.periodic.then.take_if(|_| is_idle) {
            self.cursors = Some(Cursors { periodic, periodic_ms, ..self.cursors(state) });
        }
        is_idle
    }

    /// Begins a slice of the chunks that have become due by `now_ms`. Returns whether more are due.
    fn begin_periodic(&mut self, state: &State, jobs: &mut Comparisons, now_ms: u64, period_ms: u64) -> bool {
        let cursors = self.cursors(state);
        // A jump of the clock makes at most one pass due, and delays none.
        let since_ms = cursors.periodic_ms.clamp(now_ms.saturating_sub(period_ms), now_ms);
        let each_ms = (period_ms / state.chunks.len().max(1)).max(1);
        let due = usize::try_from((now_ms - since_ms) / each_ms).unwrap_or(usize::MAX);
        if (due > 0 && !state.chunks.is_empty()) || cursors.periodic_ms > now_ms {
            let mut ids = ids_from(state, cursors.periodic);
            let slice: Vec<ChunkId> = ids.by_ref().take(due.min(SLICE)).collect();
            let then = (ids.next().unwrap_or_default(), since_ms + each_ms * slice.len() as u64);
            self.periodic = Slice::begin(slice, then, Reason::Periodic, jobs);
        }
        due > SLICE
    }

    /// Returns the next record, unless one is in flight.
    fn next_record(&self, state: &State) -> Option<ComparisonCommand> {
        match self.cursors(state) {
            _ if self.is_logging => None,
            cursors if cursors != state.comparison.cursors => Some(ComparisonCommand::Advance(cursors)),
            _ if self.compared.is_empty() => None,
            _ => Some(ComparisonCommand::Compared(self.compared.iter().take(SLICE).cloned().collect())),
        }
    }

    fn force(&mut self, state: &State, server: Option<ServerNum>) {
        let cursors = self.cursors(state);
        // The new pass replaces a running one, so it must cover that one's chunks too.
        let server = server.filter(|_| cursors.forced.is_none_or(|(_, running)| running == server));
        self.cursors = Some(Cursors { forced: Some((ChunkId(0), server)), ..cursors });
        self.forced = Slice::default();
    }
}

impl ReplicaView<'_> {
    pub(crate) fn is_comparison_forced(&self) -> bool {
        self.replication.passes.cursors(self.state).forced.is_some()
    }
}

impl Replication {
    /// Begins the slices that are due. Returns how many chunks a forced pass, or a slice of the periodic one, has ended without
    /// comparing.
    fn begin_slices(&mut self, cx: &Context<'_>) -> u64 {
        let (now, state, was_forced) = (cx.now.mono, cx.state, self.view(cx).is_comparison_forced());
        let (passes, jobs) = (&mut self.passes, &mut self.comparisons);
        passes.advance_first(state, jobs, now);
        passes.advance_forced(state, jobs);
        // The next slice waits for the report about the last one.
        if passes.end_periodic(state, jobs) && jobs.skipped == 0 && now >= passes.periodic_due {
            let disks = cx.cluster.servers().iter().flat_map(|(_, live)| &live.scrub.disks);
            let period_ms =
                disks.map(|disk| disk.period_s.saturating_mul(1000) / 100 * PLANNED_PERCENT).min();
            let now_ms = wall_ms(cx.now.wall);
            if !period_ms.is_some_and(|period_ms| passes.begin_periodic(state, jobs, now_ms, period_ms)) {
                passes.periodic_due = now.plus_ms(REVIEW_MS);
            }
        }
        if now >= passes.repairs_due {
            passes.repairs_due = now.plus_ms(REVIEW_MS);
            jobs.resume_suspects(now);
            self.resume_repairs(cx);
        }
        let has_forced_ended = was_forced && !self.view(cx).is_comparison_forced();
        let jobs = &mut self.comparisons;
        let mut failures = if has_forced_ended { jobs.failures } else { 0 };
        if self.passes.periodic.chunks.is_empty() {
            failures += std::mem::take(&mut jobs.skipped);
        }
        failures
    }

    /// Retries the repairs that have failed, or that an earlier leader has left.
    fn resume_repairs(&mut self, cx: &Context<'_>) {
        let decided =
            cx.state.unresolved_conflicts().map(|(id, _)| id.chunk).filter(|chunk| cx.awaits_repair(*chunk));
        let differing = cx.state.differing().filter(|chunk| !self.comparisons.is_known_to_differ(*chunk));
        let due = decided.chain(differing).filter(|chunk| !self.comparisons.is_deferred(*chunk, cx.now.mono));
        for chunk in due.take(SLICE).collect::<Vec<_>>() {
            self.comparisons.repair(chunk);
        }
    }
}

impl Core {
    /// Starts a forced pass over the chunks of one server, or over all.
    pub(crate) fn force_comparison(&mut self, server: Option<ServerNum>) {
        if !self.engine.hold().is_active() {
            self.replication.passes.force(&self.state, server);
            self.replication.comparisons.failures = 0;
            self.log_comparison();
        }
    }

    pub(super) fn advance_passes(&mut self) {
        self.log_comparison();
        let failures = self.replication.begin_slices(context!(self));
        if failures > 0 {
            let message = format!(
                "the scrub could not compare the replicas of {}; run `dfs scrub start` when all servers are up and no repair is running",
                chunks(failures)
            );
            self.event(Severity::Warning, "replicas-compared", &message);
        }
    }

    /// Proposes the progress of the passes.
    fn log_comparison(&mut self) {
        let Some(command) = self.replication.passes.next_record(&self.state) else { return };
        let ranges = if let ComparisonCommand::Compared(ranges) = &command { ranges.len() } else { 0 };
        if self.propose_own(Command::Comparison(command)) {
            self.replication.passes.is_logging = true;
            self.replication.passes.compared.drain(..ranges);
        }
    }

    /// Handles an applied record with results of the first pass.
    pub(in crate::core::replication) fn compared_logged(&mut self) {
        self.replication.passes.logged();
        let comparison = &self.state.comparison;
        if comparison.is_complete() {
            self.replication.passes.compared.clear();
            let message = format!(
                "the replicas of all chunks have been compared by content; conflicts: {}; erasure-coded before, and so unverifiable: {}",
                comparison.conflicts.len(),
                chunks(comparison.unverifiable)
            );
            self.event(Severity::Info, "replicas-compared", &message);
            self.cluster.request_scan();
        }
    }
}
