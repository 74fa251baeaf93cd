//! Runs the load policy once a second: collects the servers' load reports, calls [`crate::core::policy`], and
//! carries out its decisions.
//!
//! A raise uses the same backfill as re-replication, and a lower uses the same graceful removal as a drain.
//! This module never decides which replicas may serve.
//!
//! Invariants: a chunk keeps as many replicas as its goal. Replicas that exist only for load leave at the
//! first write, so that writers do not pay for them.

mod act;
mod heat;
mod history;
mod record;
mod raises;
mod usage;
mod report;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{ChunkHeat, HeatDetail};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::{Micros, Timespec};

use self::heat::{Heat, Reported};
use self::history::History;
use self::raises::Raise;
use self::record::Seen;
use self::usage::{Pass, Writes};
use crate::core::policy::{
    CostRate, Decision, Held, Kind, Limits, Memory, Pace, Profile, Purse, RequestSize, Seconds, ServerView,
    decide, look,
};
use crate::core::state::chunks::ChunkMeta;
use crate::core::{Core, placement};

/// What a server was busy at most is forgotten by this part in a second: from full to five sixths in five.
const LATELY_PART: u16 = 32;
/// The policy's second.
const STEP_MS: u64 = 1_000;
/// A replica that was to leave and did not: the policy looks again.
const LOWER_MS: u64 = 30_000;
/// Below this request rate, the reported rates are too coarse to derive a request size.
const SIZED_REQUESTS_MILLI: u64 = 250;

/// What is known of load, and what is being done about it.
#[derive(Debug, Default)]
pub(crate) struct LoadPolicy {
    heat: Heat,
    chunks: BTreeMap<ChunkId, Watched>,
    /// Chunks that have more members than their goal, or had, for their load or on their way out. The policy looks at
    /// each every second: of very many whose goal was lowered only those are here whose turn it is.
    above: BTreeSet<ChunkId>,

    /// How busy servers were in the last seconds, at most.
    lately: BTreeMap<ServerNum, u16>,
    purse: Option<Purse>,
    pace: Pace,
    raises: BTreeMap<ChunkId, Raise>,

    past: History,
    /// Of which the last second's record says that they had more members than their goal, or that they changed: the next one
    /// says what has become of them.
    told: BTreeSet<ChunkId>,
    next: Micros,
    seconds: Seconds,
}

/// What servers said of a chunk by the last second, and what the policy remembers of it.
#[derive(Debug, Default)]
struct Watched {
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

impl Watched {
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
        self.memory = look(self.memory, self.read, holders.count, &limits.for_chunk(self.profile), now);
        self.held = None;
    }

    /// Returns the read load of the last three seconds.
    fn load(&self) -> CostRate {
        self.memory.now(self.read)
    }
}

impl LoadPolicy {
    /// A server's heartbeat.
    pub(super) fn heard(
        &mut self,
        server: ServerNum,
        hot: &[ChunkHeat],
        details: &[HeatDetail],
        now: Micros,
    ) {
        self.heat.heard(server, hot, details, now);
    }

    /// The chunk has more members than its goal, for its load.
    pub(super) fn is_above(&mut self, chunk: ChunkId) {
        self.above.insert(chunk);
    }

    /// Whether a copy of the chunk is made, or to be made, for its load.
    pub(crate) fn is_raising(&self, chunk: ChunkId) -> bool {
        self.raises.contains_key(&chunk)
    }

    /// What reading the chunk costs a second, as its servers say.
    pub(super) fn read_milli(&self, chunk: ChunkId) -> u64 {
        self.chunks.get(&chunk).map_or(0, |watched| watched.read.0)
    }

    /// Takes what a copy moves out of the budget. Whether it was there: decisions for the load come first, once a second.
    pub(super) fn pay(&mut self, bytes: u64) -> bool {
        let enough = self.purse.is_some_and(|purse| purse.bytes() >= bytes);
        if enough {
            self.purse = self.purse.map(|purse| purse.spend(bytes));
        }
        enough
    }

    /// How busy the server was in the last seconds, at most: a second ago counts a little less.
    fn busy_lately(&mut self, server: &ServerView, second: bool) -> u16 {
        let lately = self.lately.entry(server.server).or_default();
        let faded = if second { *lately / LATELY_PART } else { 0 };
        *lately = (*lately - faded).max(server.utilisation_permille);
        *lately
    }

    /// Something was decided or done about a chunk.
    pub(crate) fn note(&mut self, chunk: ChunkId, wall: Timespec, what: String) {
        self.past.add(chunk, wall, what);
    }

    pub(crate) fn forget(&mut self, chunk: ChunkId) {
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
        self.raise_on();
    }

    /// At each second, and between two where a change that was carried out makes way for the next.
    fn decide_on_load(&mut self) {
        let now = self.now.mono;
        let second = self.balancing.load.seconds.is_new(now);
        self.forget_the_past();
        self.note_usual_times();
        let thresholds = self.state.policy;
        let mut servers = self.server_views();
        for server in &mut servers {
            server.lately_permille = self.balancing.load.busy_lately(server, second);
        }
        let limits = thresholds.limits(&servers);
        self.note_loads(&limits);
        self.shed_written();
        let mut view = self.load_view(servers, &limits);
        let load = &mut self.balancing.load;
        if second {
            load.pace = load.pace.observe(&view.chunks, &view.servers);
        }
        let first = load.purse.is_none();
        let purse = load.purse.unwrap_or_else(|| Purse::new(&limits, load.pace, now));
        let purse = purse.fill(&limits, load.pace, now);
        view.budget_bytes = purse.bytes();
        let outcome = decide(&view, &thresholds, now);
        load.purse = Some(purse.spend(outcome.copied_bytes));
        if self.config.load_log {
            let (decisions, held) = (outcome.decisions.clone(), outcome.held.clone());
            self.log_load(view, Seen { first, limits, decisions, held });
        }
        for (chunk, held) in outcome.held {
            self.balancing.load.chunks.entry(chunk).or_default().held = Some(held);
        }
        outcome.blocked.into_iter().for_each(|chunk| self.exclude_dead_holders(chunk));
        outcome.decisions.into_iter().for_each(|decision| self.carry_out(decision, &limits));
    }

    fn carry_out(&mut self, decision: Decision, limits: &Limits) {
        let (chunk, now) = (decision.chunk, self.now.mono);
        let watched = self.balancing.load.chunks.entry(chunk).or_default();
        watched.memory = watched.memory.changed(decision.direction(), now);
        let why = self.wording(chunk, limits).reason(&decision.reason);
        let what = match decision.kind {
            Kind::Raise { copies } => {
                let targets: Vec<String> = copies.iter().map(|copy| self.server_name(copy.target)).collect();
                self.balancing.load.raises.insert(chunk, Raise::new(copies, now));
                format!("raise, to {}: {why}", targets.join(" "))
            }
            Kind::Lower { server } => {
                self.replication.begin_lower(chunk, server, now);
                format!("lower, on {}: {why}", self.server_name(server))
            }
        };
        log::info!("chunk {chunk}: {what}");
        self.balancing.load.past.add(chunk, self.now.wall, what);
    }

    /// Takes in what every chunk's load is now. Those of which nothing is said, and nothing has to be remembered, are forgotten.
    fn note_loads(&mut self, limits: &Limits) {
        let now = self.now.mono;
        let capacities = self
            .cluster
            .servers()
            .iter()
            .map(|(server, live)| (server, CostRate(live.load.read_capacity_milli)));
        let capacities: BTreeMap<ServerNum, CostRate> =
            capacities.filter(|(_, capacity)| capacity.0 > 0).collect();
        let holders = |meta: &ChunkMeta| Holders {
            count: meta.layout.replicas().len(),
            capacity: meta
                .layout
                .replicas()
                .iter()
                .filter_map(|server| capacities.get(&server).copied())
                .min(),
        };
        let load = &mut self.balancing.load;
        for chunk in &load.above {
            load.chunks.entry(*chunk).or_default();
        }
        let mut sums = load.heat.sums(now).into_iter().peekable();
        let (mut new, chunks) = (Vec::new(), &self.state.chunks);
        let (above, raises) = (&load.above, &load.raises);
        load.chunks.retain(|chunk, watched| {
            while let Some(sum) = sums.next_if(|sum| sum.chunk < *chunk) {
                new.push(sum);
            }
            let said = sums.next_if(|sum| sum.chunk == *chunk);
            let Some(meta) = chunks.get(*chunk) else { return false };
            watched.note(said.as_ref(), holders(&meta), limits, now);
            let idle = said.is_none() && watched.memory.is_forgettable(limits.cooldown_ms, now);
            !idle || above.contains(chunk) || raises.contains_key(chunk)
        });
        for sum in new.into_iter().chain(sums) {
            if let Some(meta) = chunks.get(sum.chunk) {
                let mut watched = Watched::default();
                watched.note(Some(&sum), holders(&meta), limits, now);
                load.chunks.insert(sum.chunk, watched);
            }
        }
    }

    /// Drops what has come to its end.
    fn forget_the_past(&mut self) {
        let now = self.now.mono;
        let state = &self.state;
        let chunks = &state.chunks;
        let load = &mut self.balancing.load;
        let is_above = |meta: ChunkMeta| meta.layout.is_above(state.goal_of(&meta));
        load.above.retain(|chunk| chunks.get(*chunk).is_some_and(is_above));
        self.replication.expire_lowers(now, LOWER_MS);
        self.replication.limit_shed_to(&load.above);
    }

    /// Who should leave of the members that a chunk has for its load.
    fn leaves_for_load(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        let decided = self.replication.intents().lowering(chunk);
        let member = |server: &ServerNum| {
            meta.layout.replicas().contains(*server) && meta.layout.replicas().primary() != Some(*server)
        };
        let shed = || {
            let sheds = self.replication.intents().is_shed(chunk);
            let goes =
                || placement::least_useful(self.cluster.candidates(), meta.layout.replicas().as_slice());
            sheds.then(goes).flatten()
        };
        decided.filter(member).or_else(shed)
    }
}
