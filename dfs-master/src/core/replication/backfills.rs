//! Tracks backfills, and the chunks that need one. The primary backfills a learner while writes continue, and the
//! learner becomes a member once it is up to date.
//!
//! Keeps I16: learners are promoted one at a time, and never during a removal or a recovery.

mod learners;
mod limits;
mod rereplicate;
mod target;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::chunk::Lane;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::keys_of_chunk;
use super::ranked_queue::RankedQueue;
use crate::core::cluster::Cluster;
use crate::core::cluster::liveness::Incarnation;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;

/// Most concurrent backfills to and from a server that is not busy, for each of its disks.
pub(crate) const BACKFILLS_PER_DISK: usize = 4;
/// On a server that applications use, such a backfill is followed by a pause of this many times its duration. It takes
/// half of a saturated link for a third of the time, which costs applications a sixth of their throughput.
const DRAIN_PAUSE_FACTOR: u64 = 2;
/// A backfill is abandoned after this long, which is a full chunk at less than 120 kB/s.
const BACKFILL_MAX_MS: u64 = 600_000;
/// Interval at which the request to the primary is repeated. A primary that has lost it, for example by registering
/// again, resumes the backfill. Any other replies at once.
const RESEND_MS: u64 = 10_000;
/// Delay before repeating a request that the primary could not accept yet.
const RETRY_MS: u64 = 500;
/// Failed backfills of a chunk to one server before another is tried. A restart fails one, and the server may be the
/// only one in its rack.
pub(crate) const TRIES_IN_A_ROW: u32 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct Backfill {
    source: ServerNum,
    target: ServerNum,
    since: Micros,
    /// When the request to the primary is repeated.
    resend_at: Micros,
    /// A record that drops the learner is proposed.
    ending: bool,
    /// The target's incarnation that has received the whole chunk.
    completed: Option<Incarnation>,
    /// It belongs to a raise.
    is_for_load: bool,
    /// The part that the learner serves. It copies nothing else until the backfill is widened.
    lane: Option<Lane>,
    is_widened: bool,
}

impl Backfill {
    fn new(source: ServerNum, target: ServerNum, now: Micros) -> Backfill {
        Backfill { source, target, since: now, resend_at: now.plus_ms(RESEND_MS), ..Backfill::default() }
    }
}

/// Backfills in progress, and the queue of chunks that need one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backfills {
    /// Ordered by priority: first chunks that are unwritable or awaited, then those with the fewest members.
    wanted: RankedQueue,
    running: BTreeMap<(ChunkId, ServerNum), Backfill>,
    /// The backfills to and from each server, without those of raises.
    counts: BTreeMap<ServerNum, usize>,
    /// For chunks below their goal or leaving a full disk: the target of the last failed backfill, and its
    /// consecutive failures.
    failed: BTreeMap<ChunkId, (ServerNum, u32)>,
    /// When the pause ends for each recent source or target; see [`DRAIN_PAUSE_FACTOR`].
    pauses: BTreeMap<ServerNum, Micros>,
    /// The builds of coding jobs on each server, and the chunks that have such a job.
    builds: BTreeMap<ServerNum, usize>,
    building: BTreeSet<ChunkId>,
    /// When the pause after its last conversion ends for each server.
    build_pauses: BTreeMap<ServerNum, Micros>,
}

impl Backfills {
    pub(super) fn want(&mut self, chunk: ChunkId, members: usize, urgent: bool) {
        self.wanted.insert(chunk, if urgent { 0 } else { members }, usize::MAX);
    }

    /// Queues a chunk that has new members, if they are fewer than its goal.
    pub(super) fn want_if_below_goal(&mut self, state: &State, chunk: ChunkId, meta: &ChunkMeta) {
        if meta.layout.is_below(state.goal_of(meta)) {
            self.want(chunk, meta.layout.replicas().len(), meta.layout.is_below(state.min_write(meta)));
        }
    }

    #[must_use]
    pub(crate) fn is_running(&self, chunk: ChunkId) -> bool {
        self.targets(chunk).next().is_some()
    }

    /// Returns the servers that the chunk is being copied to.
    pub(crate) fn targets(&self, chunk: ChunkId) -> impl Iterator<Item = ServerNum> + '_ {
        self.running.range(keys_of_chunk(chunk)).map(|(_, backfill)| backfill.target)
    }

    /// Returns the chunk's learners that have a lane.
    pub(crate) fn lanes(&self, chunk: ChunkId) -> impl Iterator<Item = (ServerNum, Lane)> + '_ {
        let running = self.running.range(keys_of_chunk(chunk)).filter(|(_, backfill)| !backfill.ending);
        running.filter_map(|(_, backfill)| Some((backfill.target, backfill.lane?)))
    }

    pub(crate) fn is_running_to(&self, chunk: ChunkId, target: ServerNum) -> bool {
        self.running.contains_key(&(chunk, target))
    }

    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.wanted.remove(chunk);
        for target in self.targets(chunk).collect::<Vec<_>>() {
            self.untrack(chunk, target);
        }
        self.failed.remove(&chunk);
    }

    /// Repeats the requests for a chunk whose primary has registered again and may have lost them.
    pub(super) fn resend_soon(&mut self, chunk: ChunkId) {
        self.running.range_mut(keys_of_chunk(chunk)).for_each(|(_, backfill)| backfill.resend_at = Micros(0));
    }

    /// Tracks a backfill that is about to begin or that a previous leader began, so that it counts towards the limits.
    pub(super) fn begin(&mut self, chunk: ChunkId, source: ServerNum, target: ServerNum, now: Micros) {
        self.track(chunk, Backfill::new(source, target, now));
    }

    /// Like [`Self::begin`], for a raise.
    pub(crate) fn begin_for_load(
        &mut self,
        (chunk, lane): (ChunkId, Option<Lane>),
        source: ServerNum,
        target: ServerNum,
        now: Micros,
    ) {
        self.track(chunk, Backfill { is_for_load: true, lane, ..Backfill::new(source, target, now) });
    }

    fn track(&mut self, chunk: ChunkId, backfill: Backfill) {
        self.untrack(chunk, backfill.target);
        for server in [backfill.source, backfill.target] {
            *self.counts.entry(server).or_default() += usize::from(!backfill.is_for_load);
        }
        self.running.insert((chunk, backfill.target), backfill);
    }

    fn untrack(&mut self, chunk: ChunkId, target: ServerNum) -> Option<Backfill> {
        let backfill = self.running.remove(&(chunk, target))?;
        for server in [backfill.source, backfill.target] {
            self.counts.entry(server).and_modify(|count| *count -= usize::from(!backfill.is_for_load));
        }
        Some(backfill)
    }

    /// Records the incarnation that has received the whole chunk and is about to be promoted.
    pub(super) fn completed(&mut self, chunk: ChunkId, target: ServerNum, by: Incarnation) {
        if let Some(backfill) = self.running.get_mut(&(chunk, target)) {
            backfill.completed = Some(by);
        }
    }

    /// Returns whether the chunk's last [`TRIES_IN_A_ROW`] backfills to one target have failed.
    pub(super) fn keeps_failing(&self, chunk: ChunkId) -> bool {
        self.failed.get(&chunk).is_some_and(|(_, times)| *times >= TRIES_IN_A_ROW)
    }

    /// Counts an abandoned backfill of a chunk that still needs one.
    fn count_failure(&mut self, chunk: ChunkId, target: ServerNum) {
        let (server, times) = self.failed.get(&chunk).copied().unwrap_or((target, 0));
        self.failed.insert(chunk, (target, if server == target { times + 1 } else { 1 }));
    }

    /// Stops tracking a backfill, and starts the pause of both servers.
    fn end(&mut self, chunk: ChunkId, target: ServerNum, now: Micros) -> Option<Backfill> {
        let backfill = self.untrack(chunk, target)?;
        if backfill.lane.is_some() {
            // No pause follows a partial copy, which was idle for most of its time.
            return Some(backfill);
        }
        let until = now.plus_ms(DRAIN_PAUSE_FACTOR * now.ms_since(backfill.since));
        self.pauses.extend([backfill.source, backfill.target].map(|server| (server, until)));
        Some(backfill)
    }

    /// Counts a coding job's builds on these servers towards the limits of backfills.
    pub(crate) fn begin_builds(&mut self, chunk: ChunkId, servers: Vec<ServerNum>) {
        self.building.insert(chunk);
        servers.into_iter().for_each(|server| *self.builds.entry(server).or_default() += 1);
    }

    /// Starts a pause of conversions on these servers, which applies while applications use them.
    pub(crate) fn pause_conversions(&mut self, servers: &[ServerNum], until: Micros) {
        self.build_pauses.extend(servers.iter().map(|server| (*server, until)));
    }

    pub(crate) fn end_builds(&mut self, chunk: ChunkId, servers: &[ServerNum]) {
        self.building.remove(&chunk);
        servers.iter().for_each(|server| _ = self.builds.entry(*server).and_modify(|count| *count -= 1));
    }

    pub(crate) fn is_building(&self, chunk: ChunkId) -> bool {
        self.building.contains(&chunk)
    }

    pub(super) fn builds_on(&self, server: ServerNum) -> usize {
        self.builds.get(&server).copied().unwrap_or(0)
    }

    /// Returns the rank of the most urgent chunk that waits for a backfill.
    pub(crate) fn first_rank(&self) -> Option<usize> {
        self.wanted.first_rank()
    }

    /// Counts the chunks that wait for a backfill or have one, except those of raises.
    pub(super) fn pending(&self) -> usize {
        self.wanted.len() + self.counts.values().sum::<usize>() / 2
    }

    /// Returns whether backfills are running while further chunks wait for one.
    pub(crate) fn is_repairing(&self) -> bool {
        self.first_rank().is_some() && !self.running.is_empty()
    }

    /// Counts the server's builds and backfills. Those of raises have their own limit, and must not keep repairs waiting.
    fn count_on(&self, server: ServerNum) -> usize {
        self.builds_on(server) + self.counts.get(&server).unwrap_or(&0)
    }

    /// Counts the backfills in progress to each server.
    pub(crate) fn count_by_target(&self) -> BTreeMap<ServerNum, usize> {
        let mut counts = BTreeMap::new();
        self.running.values().for_each(|backfill| *counts.entry(backfill.target).or_insert(0) += 1);
        counts
    }

    /// Marks a backfill once the record that drops its learner is proposed.
    fn mark_ending(&mut self, chunk: ChunkId, target: ServerNum) {
        self.running.entry((chunk, target)).and_modify(|backfill| backfill.ending = true);
    }

    fn widen(&mut self, chunk: ChunkId) {
        self.running.range_mut(keys_of_chunk(chunk)).for_each(|(_, backfill)| backfill.is_widened = true);
    }

    /// Returns the lane to which the learner's copy is limited.
    fn copied_lane(&self, chunk: ChunkId, target: ServerNum) -> Option<Lane> {
        self.running.get(&(chunk, target)).filter(|backfill| !backfill.is_widened)?.lane
    }

    /// Handles the primary's refusal of a backfill. Returns whether the learner must be dropped.
    fn refused(&mut self, chunk: ChunkId, target: ServerNum, status: Status, now: Micros) -> bool {
        // The primary can lag behind a sibling's promotion.
        let is_transient =
            self.targets(chunk).count() > 1 && matches!(status, Status::Busy | Status::Recovering);
        let Some(backfill) = self.running.get_mut(&(chunk, target)) else { return false };
        if is_transient {
            backfill.resend_at = now.plus_ms(RETRY_MS);
        }
        !is_transient
    }

    /// Returns the chunks and targets of the backfills that pass `is_selected` and are not ending.
    fn select(&self, is_selected: impl Fn(&Backfill) -> bool) -> Vec<(ChunkId, ServerNum)> {
        let selected = self.running.iter().filter(|(_, backfill)| !backfill.ending && is_selected(backfill));
        selected.map(|(key, _)| *key).collect()
    }

    /// Returns the backfills that have lost a server or taken too long.
    fn dead(&self, cluster: &Cluster, now: Micros) -> Vec<(ChunkId, ServerNum)> {
        let gone = |server| cluster.servers().get(server).is_none_or(|live| live.lease.is_over(now));
        self.select(|it| gone(it.target) || gone(it.source) || now.ms_since(it.since) > BACKFILL_MAX_MS)
    }

    /// Returns the backfills whose requests must be repeated now.
    fn take_resends(&mut self, now: Micros) -> Vec<(ChunkId, ServerNum)> {
        let due = self.select(|backfill| now >= backfill.resend_at);
        for key in &due {
            self.running.entry(*key).and_modify(|backfill| backfill.resend_at = now.plus_ms(RESEND_MS));
        }
        due
    }
}
