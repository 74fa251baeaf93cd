//! Runs the load policy once a second: collects the servers' load reports, calls [`crate::core::policy`], and
//! carries out its decisions.
//!
//! A raise uses the same backfill as re-replication, and a lower uses the same graceful removal as a drain.
//! This module never decides which replicas may serve.
//!
//! Invariants: a chunk keeps as many replicas as its goal. Replicas that exist only for load leave at the
//! first write, so that writers do not pay for them.

mod act;
mod crowds;
mod heat;
mod history;
mod record;
mod raises;
mod usage;
mod report;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{ChunkHeat, Heartbeat};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use self::crowds::Crowds;
use self::heat::{Heat, Reported};
use self::history::History;
use self::raises::Raise;
use self::usage::{Pass, Writes};
use crate::core::Core;
use crate::core::policy::{
    CostRate, Decision, Held, Kind, Limits, Memory, Pace, Profile, RequestSize, Seconds, ServerView,
    TokenBucket, decide, observe_load,
};
use crate::core::state::chunks::ChunkMeta;

/// A server's peak utilisation decays by one part in this many per second: to about five sixths in 5 s.
const PEAK_DECAY_PART: u16 = 32;
/// A replica with less than this part of the max threshold cannot make its chunk hot, whatever the size of its reads.
const NOTABLE_PARTS: u64 = 64;
/// The interval between policy steps.
const STEP_MS: u64 = 1_000;
/// If a replica is not removed within this time, the policy decides again.
const LOWER_MS: u64 = 30_000;
/// Below this request rate, the reported rates are too coarse to derive a request size.
const SIZED_REQUESTS_MILLI: u64 = 250;

/// Load measurements, and the raises in progress.
#[derive(Debug, Default)]
pub(crate) struct LoadPolicy {
    heat: Heat,
    chunks: BTreeMap<ChunkId, TrackedChunk>,
    /// Chunks that are or were above their goal, because of load or while being shed. The policy examines each every
    /// second, so after a large goal change only the chunks currently being shed are here.
    above: BTreeSet<ChunkId>,

    /// Each server's recent peak utilisation.
    recent_peak: BTreeMap<ServerNum, u16>,
    bucket: Option<TokenBucket>,
    pace: Pace,
    raises: BTreeMap<ChunkId, Raise>,

    history: History,
    crowds: Crowds,
    /// The limits that the last policy step used.
    limits: Option<Limits>,
    /// The space that further surplus replicas may use, as of the last policy step.
    surplus_left_bytes: u64,
    /// Chunks that the last load log record showed above their goal or changing. The next record shows their outcome.
    logged: BTreeSet<ChunkId>,
    next: Micros,
    seconds: Seconds,
}

/// A chunk's latest reported load, and the policy's history of it.
#[derive(Debug, Default)]
struct TrackedChunk {
    read: CostRate,
    write: CostRate,
    memory: Memory,
    held: Option<Held>,
    profile: Profile,
    writes: Writes,
    pass: Pass,
}

/// The number of a chunk's holders and their lowest known read capacity.
#[derive(Clone, Copy, Debug)]
struct Holders {
    count: usize,
    capacity: Option<CostRate>,
}

/// Returns the number of servers that share the reads of any one block. A stripe counts as one replica.
fn readers(meta: &ChunkMeta) -> usize {
    meta.layout.replicas().len() + usize::from(meta.is_coded())
}

impl TrackedChunk {
    fn note(&mut self, report: Option<&Reported>, holders: Holders, limits: &Limits, now: Micros) {
        self.read = CostRate(report.map_or(0, |heat| heat.read_milli));
        self.write = CostRate(report.map_or(0, |heat| heat.write_milli));
        let detail = report.map(|heat| heat.detail).unwrap_or_default();
        let (size, known) = (RequestSize::of(self.read, detail.requests_milli), self.profile.request_size);
        // Changes below 1 % are rounding noise, which would bloat the load log.
        if detail.requests_milli >= SIZED_REQUESTS_MILLI && size.0.abs_diff(known.0) > known.0 / 100 {
            self.profile.request_size = size;
        }
        self.profile.holder_capacity = holders.capacity;
        if detail.written {
            self.writes.note_write(now);
        }
        self.pass.observe(self.profile.request_size.bytes_per_s(self.read), detail.readers, now);
        self.memory =
            observe_load(self.memory, self.read, holders.count, &limits.for_chunk(self.profile), now);
        self.held = None;
    }

    /// Returns the read load of the last three seconds.
    fn load(&self) -> CostRate {
        self.memory.now(self.read)
    }
}

impl LoadPolicy {
    /// Stores the chunk loads of a server's heartbeat.
    pub(crate) fn store_report(&mut self, server: ServerNum, heartbeat: &Heartbeat, now: Micros) {
        self.crowds.note_report(server, heartbeat, now);
        let floor = self.limits.map_or(0, |limits| limits.max.0 / NOTABLE_PARTS);
        let matters = |it: &ChunkHeat| {
            it.read_milli >= floor || self.above.contains(&it.chunk) || self.raises.contains_key(&it.chunk)
        };
        self.heat.store_report(server, (&heartbeat.hot, &heartbeat.hot_detail), matters, now);
    }

    /// Records that the chunk is above its goal because of its load.
    pub(crate) fn note_raised(&mut self, chunk: ChunkId) {
        self.above.insert(chunk);
    }

    /// Returns whether a raise of the chunk is planned or in progress.
    pub(crate) fn is_raising(&self, chunk: ChunkId) -> bool {
        self.raises.contains_key(&chunk)
    }

    /// Returns whether the chunk's learners copy only their lanes.
    fn has_lanes(&self, chunk: ChunkId) -> bool {
        self.raises.get(&chunk).is_some_and(|raise| raise.crowd.is_some())
    }

    /// Returns the chunk's reported read cost per second, in thousandths.
    pub(super) fn read_milli(&self, chunk: ChunkId) -> u64 {
        self.chunks.get(&chunk).map_or(0, |tracked| tracked.read.0)
    }

    /// Takes `bytes` from the token bucket. Returns false if it has too few. Raises come first, once a second.
    pub(super) fn try_spend(&mut self, bytes: u64) -> bool {
        let Some(bucket) = self.bucket.filter(|bucket| bucket.bytes() >= bytes) else { return false };
        self.bucket = Some(bucket.spend(bytes));
        true
    }

    /// Updates and returns the server's decaying peak utilisation.
    fn peak_utilisation(&mut self, server: &ServerView, second: bool) -> u16 {
        let recent_peak = self.recent_peak.entry(server.server).or_default();
        let faded = if second { *recent_peak / PEAK_DECAY_PART } else { 0 };
        *recent_peak = (*recent_peak - faded).max(server.utilisation_permille);
        *recent_peak
    }

    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.chunks.remove(&chunk);
        self.above.remove(&chunk);
        self.raises.remove(&chunk);
    }

    /// Returns the chunks that have a raise in progress.
    pub(crate) fn raising(&self) -> BTreeSet<ChunkId> {
        self.raises.keys().copied().collect()
    }
}

impl Core {
    pub(crate) fn load_tick(&mut self) {
        let now = self.now.mono;
        if now >= self.balancing.load.next {
            self.balancing.load.next = now.plus_ms(STEP_MS);
            self.decide_on_load();
        }
        self.crowds_tick();
        self.advance_raises();
    }

    /// Runs one policy step: once a second, and in between when a completed change allows the next.
    fn decide_on_load(&mut self) {
        let now = self.now.mono;
        let second = self.balancing.load.seconds.is_new(now);
        self.drop_expired();
        self.sample_service_times();
        let thresholds = self.state.policy;
        let mut servers = self.server_views();
        for server in &mut servers {
            server.lately_permille = self.balancing.load.peak_utilisation(server, second);
        }
        let limits = thresholds.limits(&servers);
        self.note_loads(&limits);
        self.shed_written();
        let mut view = self.load_view(servers, &limits);
        let load = &mut self.balancing.load;
        if second {
            load.pace = load.pace.observe(&view.chunks, &view.servers);
        }
        let first = load.bucket.is_none();
        let bucket = load.bucket.unwrap_or_else(|| TokenBucket::new(&limits, load.pace, now));
        let bucket = bucket.fill(&limits, load.pace, now);
        view.budget_bytes = bucket.bytes();
        let outcome = decide(&view, &thresholds, now);
        load.bucket = Some(bucket.spend(outcome.copied_bytes));
        let in_lanes = view.chunks.iter().filter(|it| load.has_lanes(it.chunk)).map(|it| it.bytes).sum();
        load.surplus_left_bytes = outcome.surplus_left_bytes.saturating_sub(in_lanes);
        load.limits = Some(limits);
        if self.config.load_log {
            self.log_load(view, first, limits, &outcome);
        }
        for (chunk, held) in outcome.held {
            self.balancing.load.chunks.entry(chunk).or_default().held = Some(held);
        }
        outcome.blocked.into_iter().for_each(|chunk| self.exclude_dead_holders(chunk));
        outcome.decisions.into_iter().for_each(|decision| self.carry_out(decision, &limits));
    }

    fn carry_out(&mut self, decision: Decision, limits: &Limits) {
        let (chunk, now) = (decision.chunk, self.now.mono);
        let tracked = self.balancing.load.chunks.entry(chunk).or_default();
        tracked.memory = tracked.memory.changed(decision.direction(), now);
        let why = self.wording(chunk, limits).reason(&decision.reason);
        let what = match decision.kind {
            Kind::Raise { copies } => {
                let targets: Vec<String> = copies.iter().map(|copy| self.server_name(copy.target)).collect();
                self.balancing.load.raises.insert(chunk, Raise::new(copies, now));
                format!("raise, to {}: {why}", targets.join(" "))
            }
            Kind::Lower { server } => {
                let server = self.state.chunks.get(chunk).map_or(server, |meta| {
                    self.replicas().spare_versions(chunk, &meta, meta.layout.replicas().as_slice(), server)
                });
                self.replication.begin_lower(chunk, server, now);
                format!("lower, on {}: {why}", self.server_name(server))
            }
        };
        log::info!("chunk {chunk}: {what}");
        self.note_history(chunk, what);
    }

    /// Updates every chunk's load. Drops the chunks that have no report and no state worth keeping.
    fn note_loads(&mut self, limits: &Limits) {
        let now = self.now.mono;
        let measured = self.cluster.servers().iter().filter(|(_, live)| live.load.read_capacity_milli > 0);
        let capacities: BTreeMap<ServerNum, CostRate> =
            measured.map(|(server, live)| (server, CostRate(live.load.read_capacity_milli))).collect();
        let holders = |meta: &ChunkMeta| Holders {
            count: readers(meta),
            capacity: meta.layout.holders().filter_map(|server| capacities.get(&server).copied()).min(),
        };
        let load = &mut self.balancing.load;
        for chunk in &load.above {
            load.chunks.entry(*chunk).or_default();
        }
        let mut sums = load.heat.sums(now).into_iter().peekable();
        let (mut new, chunks) = (Vec::new(), &self.state.chunks);
        let (above, raises) = (&load.above, &load.raises);
        load.chunks.retain(|chunk, tracked| {
            while let Some(sum) = sums.next_if(|sum| sum.chunk < *chunk) {
                new.push(sum);
            }
            let report = sums.next_if(|sum| sum.chunk == *chunk);
            let Some(meta) = chunks.get(*chunk) else { return false };
            tracked.note(report.as_ref(), holders(&meta), limits, now);
            let idle = report.is_none() && tracked.memory.is_evictable(limits.cooldown_ms, now);
            !idle || above.contains(chunk) || raises.contains_key(chunk)
        });
        for sum in new.into_iter().chain(sums) {
            if let Some(meta) = chunks.get(sum.chunk) {
                let mut tracked = TrackedChunk::default();
                tracked.note(Some(&sum), holders(&meta), limits, now);
                load.chunks.insert(sum.chunk, tracked);
            }
        }
    }

    /// Drops finished and expired removals, and chunks that are no longer above their goal.
    fn drop_expired(&mut self) {
        let (state, load) = (&self.state, &mut self.balancing.load);
        let is_above = |meta: ChunkMeta| meta.layout.is_above(state.goal_of(&meta));
        load.above.retain(|chunk| state.chunks.get(*chunk).is_some_and(is_above));
        self.replication.expire_lowers(self.now.mono, LOWER_MS);
        self.replication.limit_shed_to(&load.above);
    }

    /// Returns the member to remove for a lower or a shed.
    fn removal_for_load(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        let (intents, members) = (self.replication.intents(), meta.layout.replicas());
        let is_secondary =
            |server: &ServerNum| members.contains(*server) && members.primary() != Some(*server);
        let least_useful = || self.replicas().least_useful(chunk, meta, members.as_slice());
        intents.lowering(chunk).filter(is_secondary).or_else(|| intents.is_shed(chunk).then(least_useful)?)
    }
}
