//! Tracks backfills, and starts them for chunks below their goal. The primary backfills a learner while writes
//! continue, and the learner becomes a member once it is up to date.
//!
//! Keeps I16: learners are promoted one at a time, and never during a removal or a recovery.

mod older_servers;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};

use dfs_proto::chunk::{Lane, Member};
use dfs_proto::control::{AddLearner, ServerEvent};
use dfs_proto::ids::{ChunkId, LogIndex, Seq, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::ReplicaEvent;
use super::comparison::Compared;
use super::gc::{Need, Purge};
use super::recovery::MemberState;
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, LearnerChange};

/// Most concurrent backfills to and from a server that is not busy.
pub(crate) const BACKFILLS_PER_SERVER: usize = 4;
/// A server above this utilisation, or slower than usual, is limited to `BACKFILLS_WHILE_BUSY`. Applications come first,
/// but the repair still finishes.
const BUSY_PERMILLE: u16 = 700;
const BACKFILLS_WHILE_BUSY: usize = 2;
/// The limit for chunks that have all their replicas, one of them on a draining server. They can wait, and one backfill
/// disturbs writers on the same link less than four. It reads from all members, so it fills a link alone.
const BACKFILLS_FOR_DRAIN: usize = 1;
/// On a server that applications use, such a backfill is followed by a pause of this many times its duration. It takes
/// half of a saturated link for a third of the time, which costs applications a sixth of their throughput.
const DRAIN_PAUSE_FACTOR: u64 = 2;
/// Conversions yield on a server with this many application requests. A trickle must not stretch them over months.
const DEFERRING_REQUESTS_PER_S: u64 = 25;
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
/// Most backfills started per tick, all in one record.
const BATCH: usize = 64;
/// Queued chunks examined per tick, at the head of the queue and again behind it.
const EXAMINED: usize = 4 * BATCH;

#[derive(Clone, Copy, Debug)]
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
    /// The target has deleted its stale replica; see [`older_servers`].
    is_emptied: bool,
}

impl Backfill {
    fn new(source: ServerNum, target: ServerNum, now: Micros) -> Backfill {
        Backfill {
            source,
            target,
            since: now,
            resend_at: now.plus_ms(RESEND_MS),
            ending: false,
            completed: None,
            is_for_load: false,
            lane: None,
            is_widened: false,
            is_emptied: false,
        }
    }
}

fn keys_of_chunk(chunk: ChunkId) -> RangeInclusive<(ChunkId, ServerNum)> {
    (chunk, ServerNum(0))..=(chunk, ServerNum(u16::MAX))
}

/// Backfills in progress, and the queue of chunks that need one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backfills {
    /// Ordered by priority: first chunks that are unwritable or awaited, then those with the fewest members.
    wanted: BTreeSet<(usize, ChunkId)>,
    ranks: BTreeMap<ChunkId, usize>,
    /// The last entry behind the head of `wanted` that was examined.
    turn: (usize, ChunkId),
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
        let rank = if urgent { 0 } else { members };
        match self.ranks.insert(chunk, rank) {
            Some(old) if old != rank => drop(self.wanted.remove(&(old, chunk))),
            Some(_) | None => {}
        }
        self.wanted.insert((rank, chunk));
    }

    fn dequeue(&mut self, chunk: ChunkId) {
        if let Some(rank) = self.ranks.remove(&chunk) {
            self.wanted.remove(&(rank, chunk));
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
        self.dequeue(chunk);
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
    pub(super) fn begin_for_load(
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
            // It was idle for most of its time.
            return Some(backfill);
        }
        let until = now.plus_ms(DRAIN_PAUSE_FACTOR * now.ms_since(backfill.since));
        self.pauses.extend([backfill.source, backfill.target].map(|server| (server, until)));
        Some(backfill)
    }

    pub(super) fn begin_builds(&mut self, chunk: ChunkId, servers: Vec<ServerNum>) {
        self.building.insert(chunk);
        servers.into_iter().for_each(|server| *self.builds.entry(server).or_default() += 1);
    }

    /// Starts a pause of conversions on these servers, which applies while applications use them.
    pub(super) fn pause_conversions(&mut self, servers: &[ServerNum], until: Micros) {
        self.build_pauses.extend(servers.iter().map(|server| (*server, until)));
    }

    pub(super) fn end_builds(&mut self, chunk: ChunkId, servers: &[ServerNum]) {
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
        self.wanted.first().map(|(rank, _)| *rank)
    }

    /// Returns whether backfills are running while further chunks wait for one.
    pub(crate) fn is_repairing(&self) -> bool {
        !self.wanted.is_empty() && !self.running.is_empty()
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
}

impl Core {
    /// Queues an urgent repair for a chunk that has too few members to be written. Returns the writer's status.
    pub(crate) fn repair_on_demand(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Status {
        if self.has_unrecoverable_block(chunk, meta) {
            return Status::Io;
        }
        self.replication.backfills.want(chunk, meta.layout.replicas().len(), true);
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        match self.cluster.choose(&holders, 1, 1) {
            Ok(_) => Status::Recovering,
            Err(Status::NoSpace)
                if self.awaits_space(Need::Write, Purge::IfNeeded, |server| !holders.contains(&server)) =>
            {
                Status::Recovering
            }
            Err(status) => status,
        }
    }

    pub(crate) fn repair_tick(&mut self) {
        self.end_dead_backfills();
        self.resend_requests();
        let mut learners = Vec::new();
        // The most urgent chunks may all wait for the same few servers, so the others take turns.
        if let Some(last) = self.examine_wanted(Bound::Unbounded, &mut learners)
            && learners.len() < BATCH
        {
            let after = Bound::Excluded(last.max(self.replication.backfills.turn));
            self.replication.backfills.turn = self.examine_wanted(after, &mut learners).unwrap_or_default();
        }
        if self.add_learners(&learners) {
            self.observe_repair_backfills(&learners);
            learners.iter().for_each(|learner| self.replication.backfills.dequeue(learner.chunk));
        }
    }

    /// Chooses learners for queued chunks, within one budget. Returns the last key examined, unless the queue has ended.
    fn examine_wanted(
        &mut self,
        from: Bound<(usize, ChunkId)>,
        learners: &mut Vec<LearnerChange>,
    ) -> Option<(usize, ChunkId)> {
        let wanted = self.replication.backfills.wanted.range((from, Bound::Unbounded));
        let (keys, visits_end) = (Vec::from_iter(wanted.take(EXAMINED).copied()), self.cluster.visits_end());
        for &(rank, chunk) in &keys {
            match self.repair_step(chunk) {
                Step::Begin(server) => learners.push(LearnerChange { chunk, server }),
                Step::Later => {}
                Step::Done => self.replication.backfills.dequeue(chunk),
            }
            if learners.len() == BATCH || self.cluster.visits() >= visits_end {
                return Some((rank, chunk));
            }
        }
        keys.get(EXAMINED - 1).copied()
    }

    /// Chooses the next step for a chunk. A new backfill is tracked at once, so that it counts towards the limits.
    fn repair_step(&mut self, chunk: ChunkId) -> Step {
        let Some(meta) = self.state.chunks.get(chunk) else { return Step::Done };
        if self.effective_replicas(chunk, &meta) >= self.state.goal_of(&meta) || !meta.learners.is_empty() {
            return Step::Done;
        }
        // The scan offers the chunk again once an operator has discarded the block.
        if self.has_unrecoverable_block(chunk, &meta) {
            return Step::Done;
        }
        if !meta.is_active()
            || meta.leaving.is_some()
            || self.replication.recovery.is_running(chunk)
            || self.replication.backfills.is_running(chunk)
            || self.replication.finalizer.defers_backfill(chunk)
        {
            return Step::Later;
        }
        let Some(source) = meta.layout.replicas().primary() else { return Step::Done };
        let serving = matches!(self.member_state(chunk, &meta, 0, source), MemberState::Serving(_));
        if !serving {
            self.request_reports(chunk, &meta);
        }
        let is_awaited = self.lacks_space(chunk, source);
        let has_goal = !meta.layout.is_below(self.state.goal_of(&meta));
        let is_drain_only = !is_awaited && has_goal && self.all_serve(chunk, &meta, None);
        if !is_awaited {
            // A new replica would repeat the vote of the member from which it copies a block.
            match self.demand_first_comparison(chunk, &meta) {
                Compared::Pending => return Step::Later,
                Compared::Failed if has_goal && !self.has_refusing_disk(chunk, &meta) => {
                    return Step::Done;
                }
                Compared::Failed | Compared::Equal => {}
            }
        }
        let most = if is_drain_only { BACKFILLS_FOR_DRAIN } else { BACKFILLS_PER_SERVER };
        let mut rng = self.cluster.fork_rng();
        let has_enough = |server| {
            // Conversions must not keep a drain from starting. They pause once it runs.
            let most = if is_drain_only { most + self.replication.backfills.builds_on(server) } else { most };
            self.is_at_backfill_limit(server, most) || is_drain_only && self.pauses_for_applications(server)
        };
        if !serving || has_enough(source) {
            return Step::Later;
        }
        // A DELETE of a stale replica that is in flight would hit the new one.
        let is_busy = |server| has_enough(server) || self.replication.gc.is_deleting(server, chunk);
        match self.repair_target(chunk, &meta, is_drain_only, is_busy, &mut rng) {
            Some(target) => {
                self.replication.backfills.begin(chunk, source, target, self.now.mono);
                Step::Begin(target)
            }
            None => Step::Later,
        }
    }

    /// Proposes the learners of tracked backfills. If the log refuses, stops tracking them and returns false.
    pub(crate) fn add_learners(&mut self, learners: &[LearnerChange]) -> bool {
        self.begin_backfills(learners, Command::AddLearners { learners: learners.to_vec() })
    }

    /// Like [`Self::add_learners`], but proposes the given command.
    pub(crate) fn begin_backfills(&mut self, learners: &[LearnerChange], command: Command) -> bool {
        let begun = learners.is_empty() || self.propose_own(command);
        if !begun {
            for learner in learners {
                self.replication.backfills.untrack(learner.chunk, learner.server);
            }
        }
        begun
    }

    /// Returns whether the server can take a replica of this chunk now. A DELETE of a stale replica that is in flight
    /// would hit the new one.
    pub(crate) fn can_accept_replica(&self, server: ServerNum, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.cluster.candidate(server).is_some()
            && !meta.layout.replicas().contains(server)
            && !self.replication.gc.is_deleting(server, chunk)
            && self.conflicts_allow_replica(chunk, server)
            && !self.has_unrecoverable_block(chunk, meta)
    }

    pub(crate) fn is_at_backfill_limit(&self, server: ServerNum, most: usize) -> bool {
        let load = self.cluster.servers().get(server).map_or(0, |live| live.load.utilisation_permille);
        let is_busy = load > BUSY_PERMILLE || self.is_slower_than_usual(server);
        let most = if is_busy { most.min(BACKFILLS_WHILE_BUSY) } else { most };
        self.replication.backfills.count_on(server) >= most
    }

    /// Returns whether a conversion must wait: a server that applications keep busy takes one at a time, with pauses.
    pub(crate) fn defers_conversions(&self, server: ServerNum) -> bool {
        let backfills = &self.replication.backfills;
        let is_paused = backfills.build_pauses.get(&server).is_some_and(|until| self.now.mono < *until);
        self.is_used_by_applications(server) && (is_paused || backfills.builds_on(server) > 0)
    }

    pub(super) fn is_used_by_applications(&self, server: ServerNum) -> bool {
        self.cluster
            .servers()
            .get(server)
            .is_some_and(|live| live.load.client_requests_per_s >= DEFERRING_REQUESTS_PER_S)
    }

    fn pauses_for_applications(&self, server: ServerNum) -> bool {
        // Service times cover the application requests of the last second.
        let is_used = self.cluster.servers().get(server).is_some_and(|live| live.load.service_p50_us > 0);
        is_used && self.replication.backfills.pauses.get(&server).is_some_and(|until| self.now.mono < *until)
    }

    /// Asks the primaries to backfill the learners of an applied record.
    pub(crate) fn learners_applied(&mut self, index: LogIndex, learners: &[LearnerChange]) {
        for LearnerChange { chunk, server } in learners {
            let meta = self.state.chunks.get(*chunk).filter(|meta| meta.learners.contains(server));
            match meta {
                Some(meta) => {
                    // A finalization in progress does not include the future member.
                    self.cancel_finalize(*chunk);
                    self.send_add_learner(index, *chunk, &meta, *server);
                }
                None => {
                    self.replication.backfills.untrack(*chunk, *server);
                    self.replica_event(*chunk, ReplicaEvent::BackfillFailed { server: *server });
                }
            }
        }
    }

    /// Has the learners of the chunk's lanes copy all of it, in the order of their pipeline.
    pub(crate) fn widen_lanes(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        self.replication
            .backfills
            .running
            .range_mut(keys_of_chunk(chunk))
            .for_each(|(_, it)| it.is_widened = true);
        for target in &meta.learners {
            if self.replication.backfills.lanes(chunk).any(|(server, _)| server == *target) {
                self.send_add_learner(self.state.applied, chunk, meta, *target);
            }
        }
    }

    fn send_add_learner(&mut self, index: LogIndex, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) {
        let boot = self.cluster.servers().get(target).and_then(|live| live.boot);
        let (Some(boot), Some(source)) = (boot, meta.layout.replicas().primary()) else {
            return self.drop_learner(chunk, target);
        };
        if self.must_empty_learner(chunk, source, target) {
            return self.empty_learner(index, chunk, meta, target);
        }
        let learner = Member { server: target, boot };
        let (version, config) = (meta.version, meta.config);
        let upstream = meta.learners.iter().copied().take_while(|learner| *learner != target).last();
        let backfill = self.replication.backfills.running.get(&(chunk, target));
        let lane = backfill.filter(|backfill| !backfill.is_widened).and_then(|backfill| backfill.lane);
        let request = AddLearner { term: self.term(), chunk, version, config, learner, upstream, lane };
        let pending_call = PendingCall::AddLearner { chunk, learner };
        if !self.call(source, &request, pending_call, CALL_DEADLINE_MS, index) {
            self.drop_learner(chunk, target);
        }
    }

    /// Handles the primary's reply to an `AddLearner` request.
    pub(crate) fn add_learner_completed(
        &mut self,
        chunk: ChunkId,
        learner: Member,
        result: Result<Done, Status>,
    ) {
        let has_siblings = self.replication.backfills.targets(chunk).count() > 1;
        if let Err(status) = result
            && let Some(backfill) = self.replication.backfills.running.get_mut(&(chunk, learner.server))
        {
            // A 0.2.0 primary backfills one learner at a time, and any primary can lag behind a sibling's promotion.
            if has_siblings && matches!(status, Status::Busy | Status::Recovering) {
                backfill.resend_at = self.now.mono.plus_ms(RETRY_MS);
                return;
            }
            log::info!("chunk {chunk}: the primary refused to backfill {}: {status}", learner.server);
            self.drop_learner(chunk, learner.server);
            // The chunk was never written, so its members do not know it. A recovery informs them.
            if status == Status::NoChunk
                && let Some(meta) = self.state.chunks.get(chunk)
            {
                self.recover_anyway(chunk, &meta);
            }
        }
    }

    pub(crate) fn drop_learner(&mut self, chunk: ChunkId, server: ServerNum) {
        let learners = vec![LearnerChange { chunk, server }];
        if self.propose_own(Command::DropLearners { learners })
            && let Some(backfill) = self.replication.backfills.running.get_mut(&(chunk, server))
        {
            backfill.ending = true;
        }
    }

    pub(crate) fn learners_dropped(&mut self, learners: &[LearnerChange]) {
        for LearnerChange { chunk, server } in learners {
            self.learner_lost(*chunk, *server);
            self.cluster.request_scan();
        }
    }

    /// Ends all backfills of a chunk whose recovery has begun.
    pub(super) fn learners_lost(&mut self, chunk: ChunkId) {
        for target in self.replication.backfills.targets(chunk).collect::<Vec<_>>() {
            self.learner_lost(chunk, target);
        }
    }

    /// Ends a backfill that produced no member.
    fn learner_lost(&mut self, chunk: ChunkId, target: ServerNum) {
        let Some(backfill) = self.replication.backfills.end(chunk, target, self.now.mono) else { return };
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        let (version, config, index) = (meta.version, meta.config, self.state.applied);
        self.cluster.queue_event(backfill.target, index, ServerEvent::NotMember { chunk, version, config });
        self.replication.gc.stale(backfill.target, chunk, index, self.now.mono);
        let is_below_goal = meta.layout.is_below(self.state.goal_of(&meta));
        if !is_below_goal {
            self.replication.gc.surplus(backfill.target, chunk);
        }
        if backfill.ending && (is_below_goal || self.lacks_space(chunk, backfill.source)) {
            self.replication.backfills.count_failure(chunk, backfill.target);
        }
        self.replica_event(chunk, ReplicaEvent::BackfillFailed { server: backfill.target });
    }

    /// Follows up on the promotion of a learner.
    pub(crate) fn learner_committed(&mut self, index: LogIndex, chunk: ChunkId, target: ServerNum) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        // A backfill that a previous leader began can finish before this one has adopted it.
        let completed = self
            .replication
            .backfills
            .end(chunk, target, self.now.mono)
            .and_then(|backfill| backfill.completed);
        self.replication.backfills.failed.remove(&chunk);
        // Its previous replica may have been on a read-only disk.
        self.replication.read_only.replica_replaced(chunk, target);
        self.replication.finalizer.may_be_opened(chunk, index);
        self.replication.seen.insert(chunk.0, ());
        // Another process may have registered since the proposal. Only a recovery can confirm that one.
        match self.cluster.servers().get(target).map(|live| live.incarnation) {
            Some(now) if completed == Some(now) => {
                self.replication.confirmed.set(chunk, meta.layout.replicas().len() - 1, now);
            }
            Some(_) | None => self.cluster.request_scan(),
        }
        let config = self.active_config(chunk, &meta, Vec::new(), Seq(0));
        self.notify_confirmed(index, &config, meta.layout.replicas(), None);
        self.replication.gc.not_stale(target, chunk);
        self.replica_event(chunk, ReplicaEvent::Added { meta: &meta, server: target });
        let goal = self.state.goal_of(&meta);
        if meta.layout.is_above(goal) {
            self.cluster.request_scan();
        } else {
            self.observe_repaired_replica();
        }
        if meta.layout.is_below(goal) {
            let (members, urgent) =
                (meta.layout.replicas().len(), meta.layout.is_below(self.state.min_write(&meta)));
            self.replication.backfills.want(chunk, members, urgent);
        }
    }

    /// Takes over a learner that a previous leader added.
    pub(crate) fn adopt_learner(&mut self, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) {
        let Some(source) = meta.layout.replicas().primary() else { return };
        let now = self.now.mono;
        let serving = matches!(self.member_state(chunk, meta, 0, source), MemberState::Serving(_));
        // The log does not say whether a learner for load was meant to copy only a lane. The policy decides again.
        if !meta.open
            && self.state.hot_chunks.contains(&chunk)
            && !meta.layout.is_below(self.state.goal_of(meta))
        {
            self.replication.backfills.begin(chunk, source, target, now);
            self.drop_learner(chunk, target);
        } else if serving && self.cluster.servers().is_up(target, now) {
            self.replication.backfills.begin(chunk, source, target, now);
            self.send_add_learner(self.state.applied, chunk, meta, target);
        } else if self.cluster.servers().get(target).is_some_and(|live| live.lease.is_over(now)) {
            self.drop_learner(chunk, target);
        }
    }

    /// Drops the learners on a server that has restarted, because their backfills are lost.
    pub(crate) fn end_backfills_to(&mut self, server: ServerNum) {
        let to = self
            .replication
            .backfills
            .running
            .iter()
            .filter(|(_, backfill)| backfill.target == server && !backfill.ending);
        let chunks: Vec<ChunkId> = to.map(|((chunk, _), _)| *chunk).collect();
        chunks.into_iter().for_each(|chunk| self.drop_learner(chunk, server));
    }

    fn resend_requests(&mut self) {
        let now = self.now.mono;
        let due = |backfill: &Backfill| !backfill.ending && now >= backfill.resend_at;
        let running = self.replication.backfills.running.iter_mut().filter(|(_, backfill)| due(backfill));
        let due: Vec<(ChunkId, ServerNum)> = running
            .map(|(key, backfill)| {
                backfill.resend_at = now.plus_ms(RESEND_MS);
                *key
            })
            .collect();
        for (chunk, target) in due {
            let meta = self.state.chunks.get(chunk).filter(|meta| meta.learners.contains(&target));
            match meta {
                Some(meta) => self.send_add_learner(self.state.applied, chunk, &meta, target),
                None => drop(self.replication.backfills.untrack(chunk, target)),
            }
        }
    }

    fn end_dead_backfills(&mut self) {
        let now = self.now.mono;
        let servers = self.cluster.servers();
        let dead = |backfill: &Backfill| {
            let gone = |server| servers.get(server).is_none_or(|live| live.lease.is_over(now));
            !backfill.ending
                && (gone(backfill.target)
                    || gone(backfill.source)
                    || now.ms_since(backfill.since) > BACKFILL_MAX_MS)
        };
        let ended: Vec<(ChunkId, ServerNum)> = self
            .replication
            .backfills
            .running
            .iter()
            .filter(|(_, backfill)| dead(backfill))
            .map(|(key, _)| *key)
            .collect();
        ended.iter().for_each(|(chunk, target)| self.drop_learner(*chunk, *target));
    }
}

/// The next step of a chunk's repair.
enum Step {
    /// Add a learner on this server.
    Begin(ServerNum),
    Later,
    Done,
}
