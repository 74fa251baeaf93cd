//! Tracks backfills, and starts them for chunks below their goal. The primary backfills a learner while writes
//! continue, and the learner becomes a member once it is up to date.
//!
//! Keeps I16: learners are promoted one at a time, and never during a removal or a recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use dfs_proto::chunk::Member;
use dfs_proto::control::{AddLearner, ServerEvent};
use dfs_proto::ids::{ChunkId, LogIndex, Seq, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::ReplicaEvent;
use super::gc::Need;
use super::recovery::MemberStanding;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::Asked;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, LearnerChange};
use crate::core::{Core, placement};

/// Copies that a server takes in, and gives out, at once, while it has time for them.
const COPIES_PER_SERVER: usize = 4;
/// And while it is busier than this, in permille, or programs wait for it longer than as a rule: whom it serves comes first,
/// and the repair still ends.
const BUSY_PERMILLE: u16 = 700;
const COPIES_WHILE_BUSY: usize = 2;
/// And of chunks that have all their replicas, one of them on a server that is drained: that can wait, and whoever writes
/// through the same link does not notice one copy as he does four. It is fetched from all members, so it fills a link alone.
const COPIES_OF_DRAINED: usize = 1;
/// Where programs read or write, such a copy is followed by so many times as long without one. A copy takes half of a link that
/// somebody else fills: a third of the time, that is a sixth of what he had.
const REST_AFTER_DRAINED: u64 = 2;
/// A copy that takes longer is given up: a whole chunk at less than 120 kB/s.
const COPY_MAX_MS: u64 = 600_000;
/// A primary is told again so often: one that has forgotten, over a new registration for one, takes it up;
/// one that has not says so at once.
const ASK_AGAIN_MS: u64 = 10_000;
/// Delay before repeating a request that the primary could not accept yet.
const RETRY_MS: u64 = 500;
/// Copies of a chunk that fail on one server before another is tried: one that was restarted fails one, and may be the
/// only one in its rack.
pub(crate) const TRIES_IN_A_ROW: u32 = 3;
/// Copies begun in one tick, in one record.
const BATCH: usize = 64;

#[derive(Clone, Copy, Debug)]
struct Copy {
    source: ServerNum,
    target: ServerNum,
    since: Micros,
    /// When the request to the primary is repeated.
    ask_at: Micros,
    /// Its end is proposed.
    ending: bool,
    /// The process that has all of it.
    filled: Option<Incarnation>,
}

impl Copy {
    fn new(source: ServerNum, target: ServerNum, now: Micros) -> Copy {
        Copy { source, target, since: now, ask_at: now.plus_ms(ASK_AGAIN_MS), ending: false, filled: None }
    }
}

fn copies_of_chunk(chunk: ChunkId) -> RangeInclusive<(ChunkId, ServerNum)> {
    (chunk, ServerNum(0))..=(chunk, ServerNum(u16::MAX))
}

/// Repairs under way and wanted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Repair {
    /// In their order: those that can't be written or are waited for, then those with the fewest members.
    wanted: BTreeSet<(usize, ChunkId)>,
    ranks: BTreeMap<ChunkId, usize>,
    copies: BTreeMap<(ChunkId, ServerNum), Copy>,
    /// Of chunks that lack a replica: the server that the last copy was to be on and was not, and how often in a row.
    failed: BTreeMap<ChunkId, (ServerNum, u32)>,
    /// Servers that lately gave or took a copy, and until when they rest if they have to.
    rests: BTreeMap<ServerNum, Micros>,
}

impl Repair {
    pub(super) fn want(&mut self, chunk: ChunkId, members: usize, urgent: bool) {
        let rank = if urgent { 0 } else { members };
        match self.ranks.insert(chunk, rank) {
            Some(old) if old != rank => drop(self.wanted.remove(&(old, chunk))),
            Some(_) | None => {}
        }
        self.wanted.insert((rank, chunk));
    }

    fn is_wanted_no_more(&mut self, chunk: ChunkId) {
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
        self.copies.range(copies_of_chunk(chunk)).map(|(_, copy)| copy.target)
    }

    pub(crate) fn is_copying_to(&self, chunk: ChunkId, target: ServerNum) -> bool {
        self.copies.contains_key(&(chunk, target))
    }

    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.is_wanted_no_more(chunk);
        self.copies.extract_if(copies_of_chunk(chunk), |_, _| true).for_each(drop);
        self.failed.remove(&chunk);
    }

    /// Repeats the requests for a chunk whose primary has registered again and may have lost them.
    pub(super) fn ask_soon(&mut self, chunk: ChunkId) {
        self.copies.range_mut(copies_of_chunk(chunk)).for_each(|(_, copy)| copy.ask_at = Micros(0));
    }

    /// Notes a copy, so that it counts: one that is about to begin, or that a leader before this one has begun.
    pub(super) fn begin(&mut self, chunk: ChunkId, source: ServerNum, target: ServerNum, now: Micros) {
        self.copies.insert((chunk, target), Copy::new(source, target, now));
    }

    /// The target's process has all of the chunk, and a record is to make it a member.
    pub(super) fn filled(&mut self, chunk: ChunkId, target: ServerNum, by: Incarnation) {
        if let Some(copy) = self.copies.get_mut(&(chunk, target)) {
            copy.filled = Some(by);
        }
    }

    /// A copy was given up, and the chunk still lacks one.
    fn came_to_nothing(&mut self, chunk: ChunkId, target: ServerNum) {
        let (server, times) = self.failed.get(&chunk).copied().unwrap_or((target, 0));
        self.failed.insert(chunk, (target, if server == target { times + 1 } else { 1 }));
    }

    /// A copy is over.
    fn end(&mut self, chunk: ChunkId, target: ServerNum, now: Micros) -> Option<Copy> {
        let copy = self.copies.remove(&(chunk, target))?;
        let until = now.plus_ms(REST_AFTER_DRAINED * now.ms_since(copy.since));
        self.rests.retain(|_, until| *until > now);
        self.rests.extend([copy.source, copy.target].map(|server| (server, until)));
        Some(copy)
    }

    fn copies_of(&self, server: ServerNum) -> usize {
        self.copies.values().filter(|copy| copy.source == server || copy.target == server).count()
    }

    /// Copies under way to each server.
    pub(crate) fn copies_to(&self) -> BTreeMap<ServerNum, usize> {
        let mut counts = BTreeMap::new();
        self.copies.values().for_each(|copy| *counts.entry(copy.target).or_insert(0) += 1);
        counts
    }

    fn next(&self, skip: &BTreeSet<ChunkId>) -> Option<ChunkId> {
        self.wanted.iter().map(|(_, chunk)| *chunk).find(|chunk| !skip.contains(chunk))
    }
}

impl Core {
    /// A writer waits for the chunk to have members enough. What it is told.
    pub(crate) fn repair_on_demand(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Status {
        self.replication.backfills.want(chunk, meta.layout.replicas().len(), true);
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        match self.cluster.choose(&holders, 1, 1) {
            Ok(_) => Status::Recovering,
            Err(Status::NoSpace) if self.awaits_space(Need::Write, |server| !holders.contains(&server)) => {
                Status::Recovering
            }
            Err(status) => status,
        }
    }

    pub(crate) fn repair_tick(&mut self) {
        self.end_dead_copies();
        self.ask_again();
        let mut learners = Vec::new();
        let mut skip = BTreeSet::new();
        while learners.len() < BATCH
            && let Some(chunk) = self.replication.backfills.next(&skip)
        {
            match self.repair_step(chunk) {
                Step::Begin(server) => {
                    learners.push(LearnerChange { chunk, server });
                    skip.insert(chunk);
                }
                Step::Later => {
                    skip.insert(chunk);
                }
                Step::Done => self.replication.backfills.is_wanted_no_more(chunk),
            }
            if skip.len() >= 4 * BATCH {
                break;
            }
        }
        if self.add_learners(&learners) {
            self.observe_repair_copies(&learners);
            learners.iter().for_each(|learner| self.replication.backfills.is_wanted_no_more(learner.chunk));
        }
    }

    /// What can be done for a chunk now. A copy that begins is noted at once, so that it counts.
    fn repair_step(&mut self, chunk: ChunkId) -> Step {
        let Some(meta) = self.state.chunks.get(chunk) else { return Step::Done };
        if self.counting(chunk, &meta) >= self.state.goal_of(&meta) || !meta.learners.is_empty() {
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
        let serving = matches!(self.member_standing(chunk, &meta, 0, source), MemberStanding::Serving(_));
        let is_awaited = self.lacks_room(chunk, source);
        let whole = !is_awaited
            && !meta.layout.is_below(self.state.goal_of(&meta))
            && self.all_serve(chunk, &meta, None);
        let most = if whole { COPIES_OF_DRAINED } else { COPIES_PER_SERVER };
        let has_enough =
            |server| self.is_copying_enough(server, most) || whole && self.rests_for_programs(server);
        if !serving || has_enough(source) {
            return Step::Later;
        }
        let mut holders: Vec<ServerNum> = meta.layout.holders().collect();
        let busy = self.cluster.candidates().iter().map(|candidate| candidate.server);
        // An order to delete an old replica that is under way would hit the new one.
        let unfit =
            |server: &ServerNum| has_enough(*server) || self.replication.gc.is_deleting(*server, chunk);
        let busy: Vec<ServerNum> = busy.filter(|server| unfit(server) && !holders.contains(server)).collect();
        // Wait for the server that has the blocks of an interrupted attempt.
        let interrupted =
            self.replication.backfills.failed.get(&chunk).filter(|(_, times)| *times < TRIES_IN_A_ROW);
        if interrupted.is_some_and(|(server, _)| busy.contains(server)) {
            return Step::Later;
        }
        holders.extend(busy);
        holders.extend(self.keeps_given_up(chunk));
        match self.repair_target(chunk, &holders) {
            Some(target) => {
                self.replication.backfills.begin(chunk, source, target, self.now.mono);
                Step::Begin(target)
            }
            None => Step::Later,
        }
    }

    /// Begins copies that are noted. Whether the log takes them; else nothing is noted of them any more.
    pub(crate) fn add_learners(&mut self, learners: &[LearnerChange]) -> bool {
        self.begin_copies(learners, Command::AddLearners { learners: learners.to_vec() })
    }

    /// The same with the command that says it.
    pub(crate) fn begin_copies(&mut self, learners: &[LearnerChange], command: Command) -> bool {
        let begun = learners.is_empty() || self.propose_own(command);
        if !begun {
            for learner in learners {
                self.replication.backfills.copies.remove(&(learner.chunk, learner.server));
            }
        }
        begun
    }

    /// Whether the server takes replicas, and this one now. An order to delete an old replica that is under way would hit
    /// the new one.
    pub(crate) fn can_get(&self, server: ServerNum, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.cluster.candidates().iter().any(|candidate| candidate.server == server)
            && !meta.layout.is_held_by(server)
            && !self.replication.gc.is_deleting(server, chunk)
    }

    fn is_copying_enough(&self, server: ServerNum, most: usize) -> bool {
        let load = self.cluster.servers().get(server).map_or(0, |live| live.load.utilisation_permille);
        let is_busy = load > BUSY_PERMILLE || self.is_slower_than_usual(server);
        let most = if is_busy { most.min(COPIES_WHILE_BUSY) } else { most };
        self.replication.backfills.copies_of(server) >= most
    }

    fn rests_for_programs(&self, server: ServerNum) -> bool {
        // Service times are of what programs asked in the last second.
        let is_used = self.cluster.servers().get(server).is_some_and(|live| live.load.service_p50_us > 0);
        is_used && self.replication.backfills.rests.get(&server).is_some_and(|until| self.now.mono < *until)
    }

    /// One that can't take the chunk, because the disk of its old replica hangs, say, comes after all others.
    fn repair_target(&mut self, chunk: ChunkId, holders: &[ServerNum]) -> Option<ServerNum> {
        let failed =
            self.replication.backfills.failed.get(&chunk).filter(|(_, times)| *times >= TRIES_IN_A_ROW);
        let apart: Vec<ServerNum> =
            holders.iter().copied().chain(failed.map(|(server, _)| *server)).collect();
        self.best_target(chunk, &apart).or_else(|| self.best_target(chunk, holders))
    }

    /// A server that has an old replica needs only what changed since.
    fn best_target(&mut self, chunk: ChunkId, holders: &[ServerNum]) -> Option<ServerNum> {
        let candidates = self.cluster.candidates();
        let servers = candidates.iter().map(|candidate| candidate.server);
        let old: Vec<ServerNum> =
            servers.filter(|server| self.replication.gc.has_stale(*server, chunk)).collect();
        placement::prefer(candidates, holders, &old)
            .or_else(|| self.cluster.choose(holders, 1, 1).ok().and_then(|chosen| chosen.first().copied()))
    }

    /// Learners are in the log: their primaries begin to fill them.
    pub(crate) fn learners_applied(&mut self, index: LogIndex, learners: &[LearnerChange]) {
        for LearnerChange { chunk, server } in learners {
            let meta = self.state.chunks.get(*chunk).filter(|meta| meta.learners.contains(server));
            match meta {
                Some(meta) => {
                    // A close that was begun does not know of the member to come.
                    self.end_close(*chunk);
                    self.begin_copy(index, *chunk, &meta, *server);
                }
                None => {
                    self.replication.backfills.copies.remove(&(*chunk, *server));
                    self.replica_event(*chunk, ReplicaEvent::BackfillFailed { server: *server });
                }
            }
        }
    }

    fn begin_copy(&mut self, index: LogIndex, chunk: ChunkId, meta: &ChunkMeta, target: ServerNum) {
        let boot = self.cluster.servers().get(target).and_then(|live| live.boot);
        let (Some(boot), Some(source)) = (boot, meta.layout.replicas().primary()) else {
            return self.drop_learner(chunk, target);
        };
        let learner = Member { server: target, boot };
        let (version, config) = (meta.version, meta.config);
        let upstream = meta.learners.iter().copied().take_while(|learner| *learner != target).last();
        let request = AddLearner { term: self.term(), chunk, version, config, learner, upstream };
        let asked = Asked::AddLearner { chunk, learner };
        if !self.call(source, &request, asked, CALL_DEADLINE_MS, index) {
            self.drop_learner(chunk, target);
        }
    }

    /// The primary has taken a learner on, or has not.
    pub(crate) fn learner_taken(&mut self, chunk: ChunkId, learner: Member, result: Result<Done, Status>) {
        let has_siblings = self.replication.backfills.targets(chunk).count() > 1;
        if let Err(status) = result
            && let Some(copy) = self.replication.backfills.copies.get_mut(&(chunk, learner.server))
        {
            // A 0.2.0 primary backfills one learner at a time, and any primary can lag behind a sibling's promotion.
            if has_siblings && matches!(status, Status::Busy | Status::Recovering) {
                copy.ask_at = self.now.mono.plus_ms(RETRY_MS);
                return;
            }
            log::info!("chunk {chunk}: the primary refused to backfill {}: {status}", learner.server);
            self.drop_learner(chunk, learner.server);
            // Nothing was ever written to it, so its members have not heard of it: a recovery tells them.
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
            && let Some(copy) = self.replication.backfills.copies.get_mut(&(chunk, server))
        {
            copy.ending = true;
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
        let Some(copy) = self.replication.backfills.end(chunk, target, self.now.mono) else { return };
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        let (version, config, index) = (meta.version, meta.config, self.state.applied);
        self.cluster.tell(copy.target, index, ServerEvent::NotMember { chunk, version, config });
        self.replication.gc.stale(copy.target, chunk, index, self.now.mono);
        if !meta.layout.is_below(self.state.goal_of(&meta)) {
            self.replication.gc.surplus(copy.target, chunk);
        } else if copy.ending {
            self.replication.backfills.came_to_nothing(chunk, copy.target);
        }
        self.replica_event(chunk, ReplicaEvent::BackfillFailed { server: copy.target });
    }

    /// Follows up on the promotion of a learner.
    pub(crate) fn learner_committed(&mut self, index: LogIndex, chunk: ChunkId, target: ServerNum) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        // A backfill that a previous leader began can finish before this one has adopted it.
        let filled =
            self.replication.backfills.end(chunk, target, self.now.mono).and_then(|copy| copy.filled);
        self.replication.backfills.failed.remove(&chunk);
        // One that it had before may have been on a disk that takes no writes.
        self.replication.read_only.made_anew(chunk, target);
        self.replication.finalizer.may_be_opened(chunk, index);
        self.replication.seen.insert(chunk.0, ());
        // Another process may have registered since this was proposed: what it has is for a recovery to find.
        match self.cluster.servers().get(target).map(|live| live.incarnation) {
            Some(now) if filled == Some(now) => {
                self.replication.confirmed.set(chunk, meta.layout.replicas().len() - 1, now);
            }
            Some(_) | None => self.cluster.request_scan(),
        }
        let config = self.active_config(chunk, &meta, Vec::new(), Seq(0));
        self.tell_confirmed(index, &config, meta.layout.replicas(), None);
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
        let serving = matches!(self.member_standing(chunk, meta, 0, source), MemberStanding::Serving(_));
        if serving && self.cluster.servers().is_up(target, now) {
            self.replication.backfills.begin(chunk, source, target, now);
            self.begin_copy(self.state.applied, chunk, meta, target);
        } else if self.cluster.servers().get(target).is_some_and(|live| live.lease.is_over(now)) {
            self.drop_learner(chunk, target);
        }
    }

    /// A server has a new boot: what was being copied to the one before is lost.
    pub(crate) fn end_copies_to(&mut self, server: ServerNum) {
        let to = self
            .replication
            .backfills
            .copies
            .iter()
            .filter(|(_, copy)| copy.target == server && !copy.ending);
        let chunks: Vec<ChunkId> = to.map(|((chunk, _), _)| *chunk).collect();
        chunks.into_iter().for_each(|chunk| self.drop_learner(chunk, server));
    }

    fn ask_again(&mut self) {
        let now = self.now.mono;
        let due = |copy: &Copy| !copy.ending && now >= copy.ask_at;
        let copies = self.replication.backfills.copies.iter_mut().filter(|(_, copy)| due(copy));
        let due: Vec<(ChunkId, ServerNum)> = copies
            .map(|(key, copy)| {
                copy.ask_at = now.plus_ms(ASK_AGAIN_MS);
                *key
            })
            .collect();
        for (chunk, target) in due {
            let meta = self.state.chunks.get(chunk).filter(|meta| meta.learners.contains(&target));
            match meta {
                Some(meta) => self.begin_copy(self.state.applied, chunk, &meta, target),
                None => drop(self.replication.backfills.copies.remove(&(chunk, target))),
            }
        }
    }

    fn end_dead_copies(&mut self) {
        let now = self.now.mono;
        let servers = self.cluster.servers();
        let dead = |copy: &Copy| {
            let gone = |server| servers.get(server).is_none_or(|live| live.lease.is_over(now));
            !copy.ending && (gone(copy.target) || gone(copy.source) || now.ms_since(copy.since) > COPY_MAX_MS)
        };
        let ended: Vec<(ChunkId, ServerNum)> = self
            .replication
            .backfills
            .copies
            .iter()
            .filter(|(_, copy)| dead(copy))
            .map(|(key, _)| *key)
            .collect();
        ended.iter().for_each(|(chunk, target)| self.drop_learner(*chunk, *target));
    }
}

/// What can be done for a chunk.
enum Step {
    /// A learner on this server.
    Begin(ServerNum),
    Later,
    Done,
}
