//! The chunk scan: a repeated pass over the chunk map, in slices. It finds chunks that need recovery,
//! re-replication, removal of a replica or finalization, and publishes cluster-wide counts. No request waits
//! for it.
//!
//! A pass over many chunks takes minutes, so the urgent work has two shorter passes of its own: [`open`] and [`lost`].
//!
//! Owns the passes in progress. May use `fs` and the folders below it.

mod attendance;
mod lost;
mod open;

use std::collections::BTreeSet;

use dfs_proto::admin::ServerStake;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::{BLOCK_SIZE, Micros};

use self::attendance::Attendance;
use self::lost::Searches;
use self::open::OpenPass;
use crate::core::Core;
use crate::core::balancing::rebalance::Offers;
use crate::core::cluster::census::Counts;
use crate::core::cluster::liveness::{Inventory, Standing};
use crate::core::placement::{self, NoPlace};
use crate::core::state::chunks::{ChunkMeta, Pointer};
use crate::core::state::command::Command;

/// A pass begins so long after the last one, unless something happened.
const REST_MS: u64 = 2_000;
/// The same while all is well: each new file is looked at by every pass until it is closed.
const CALM_REST_MS: u64 = 10_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Scan {
    full: FullPass,
    open: OpenPass,
    lost: Searches,
}

/// The pass over all chunks.
#[derive(Clone, Debug, Default)]
struct FullPass {
    /// Where the pass under way goes on.
    cursor: Option<ChunkId>,
    next: Micros,
    /// The previous slice reached the newest chunk.
    caught_up: bool,

    /// The pass has found more than chunks to close.
    busy: bool,
    /// It had not, and the next one need not begin before, as long as all is well.
    calm_until: Micros,
    counting: Counts,

    /// Of each server, by its number.
    staking: Vec<ServerStake>,

    offers: Offers,

    /// Servers that have unconfirmed members, as far as the pass has come.
    unsettled: BTreeSet<ServerNum>,
    /// Chunks with more members than their goal for their load, of the slice.
    above: BTreeSet<ChunkId>,
    /// Chunks that need no more than their goal, as far as is known: it was lowered, or what they had more for is over.
    left_over: Vec<ChunkId>,
    /// Closed ones of the slice whose headers say an old goal.
    noted_wrong: Vec<ChunkId>,
}

/// What a chunk needs.
enum Need {
    Recovery,
    Close,
    Repair {
        urgent: bool,
    },
    Learner(ServerNum),
    /// This one is not needed any more: the goal was lowered.
    NoLearner(ServerNum),
    /// This member should leave.
    Leave(ServerNum),
    /// A member is about to go.
    HandOver,
    /// A leader before has left it at a spare index.
    Spare,
    Departure,
}

impl FullPass {
    fn stake_mut(&mut self, server: ServerNum) -> &mut ServerStake {
        let at = usize::from(server.0);
        if self.staking.len() <= at {
            self.staking.resize(at + 1, ServerStake::default());
        }
        &mut self.staking[at]
    }
}

impl Core {
    pub(crate) fn scan_slice(&mut self) {
        self.scan_full_slice();
        self.scan_lost_slice();
        self.scan_open_slice();
    }

    fn scan_full_slice(&mut self) {
        let now = self.now.mono;
        if self.scan.full.cursor.is_none() {
            let rests = now < self.scan.full.next || (now < self.scan.full.calm_until && self.is_well());
            if rests && !self.cluster.census().is_stale() {
                return;
            }
            self.cluster.scan_started();
            self.balancing.begin_scan_pass();
            self.scan.full = FullPass { cursor: Some(ChunkId(0)), next: now, ..FullPass::default() };
        }
        let from = self.scan.full.cursor.unwrap_or_default();
        let mut needs = Vec::new();
        let mut last = None;
        let all = self.state.servers.iter().map(|server| server.num);
        let takes_nothing = |server: &ServerNum| self.is_emptied(*server) || self.is_maintained(*server);
        let idle_up =
            all.filter(|server| takes_nothing(server) && self.cluster.servers().is_up(*server, now)).count();
        let takers = self.cluster.servers().up(now) - idle_up;
        let mut scan = std::mem::take(&mut self.scan.full);
        let mut open = Vec::new();
        let mut examined = 0;
        for (chunk, meta) in self.state.chunks.iter_from(from).take(self.config.scan_slice) {
            last = Some(chunk);
            examined += 1;
            if self.cluster.census().passes() == 0 && meta.open {
                open.push((meta.ino, chunk));
            }
            let spare = meta.index.is_spare().then_some(Need::Spare);
            if let Some(need) = spare.or_else(|| self.look(chunk, &meta, takers, &mut scan)) {
                needs.push((chunk, meta, need));
            }
        }
        std::mem::take(&mut scan.above).into_iter().for_each(|chunk| self.balancing.note_raised(chunk));
        let left_over = std::mem::take(&mut scan.left_over);
        let noted_wrong = std::mem::take(&mut scan.noted_wrong);
        self.cluster.scan_progressed(scan.counting.below_goal);
        self.scan.full = scan;
        open.into_iter().for_each(|(ino, chunk)| self.unsettle_from_before(ino, chunk));
        self.give_back(&left_over);
        self.tell_anew(&noted_wrong);
        for (chunk, meta, need) in needs {
            self.scan.full.busy |= !matches!(need, Need::Close);
            match need {
                Need::Recovery => self.recover_in_background(chunk, &meta),
                Need::Repair { urgent } => {
                    self.replication.request_repair(chunk, meta.layout.replicas().len(), urgent)
                }
                Need::Close => {
                    let due = self.now.mono.plus_ms(self.config.close_after_ms);
                    // Of those for which there was no room a pass has to come by again.
                    self.scan.full.busy |= !self.replication.schedule_finalize(chunk, due);
                }
                Need::Learner(server) => self.adopt_learner(chunk, &meta, server),
                Need::HandOver => self.recover_in_background(chunk, &meta),
                Need::Spare => self.drop_spare(Pointer { ino: meta.ino, index: meta.index.awaited() }, chunk),
                Need::NoLearner(server) => self.drop_learner(chunk, server),
                Need::Leave(server) => self.let_go(chunk, &meta, server),
                Need::Departure => self.adopt_departure(chunk, &meta),
            }
        }
        // Steady writers add chunks in every tick, so an empty slice may never come.
        let caught_up = examined < self.config.scan_slice;
        let stayed_caught_up = std::mem::replace(&mut self.scan.full.caught_up, caught_up) && caught_up;
        match last {
            Some(last) if last.0 < u64::MAX && !stayed_caught_up => {
                self.scan.full.cursor = Some(ChunkId(last.0 + 1))
            }
            Some(_) | None => self.end_pass(),
        }
    }

    /// Whether nothing is under way that passes have to follow: all servers that have replicas are there to stay, and
    /// no replica moves or leaves.
    fn is_well(&self) -> bool {
        let stays = |server: ServerNum| {
            if self.cluster.servers().is_up(server, self.now.mono) {
                !self.is_emptied(server) && !self.is_maintained(server)
            } else {
                self.state.chunks.replicas_on(server) == 0
            }
        };
        !self.balancing.rebalance().is_active()
            && !self.replication.intents().is_shedding()
            && self.state.servers.iter().all(|server| stays(server.num))
    }

    fn look(&self, chunk: ChunkId, meta: &ChunkMeta, takers: usize, scan: &mut FullPass) -> Option<Need> {
        let goal = self.state.goal_of(meta);
        let Attendance { serving, unsettled, gone, needs_recovery } = self.attendance(chunk, meta);
        scan.unsettled.extend(unsettled.iter());
        let bytes = self.chunk_bytes(meta);
        self.note_stakes(meta, bytes, serving.as_slice(), scan);
        self.count_chunk(chunk, meta, bytes, &mut scan.counting);
        self.note_space(chunk, meta, bytes, &mut scan.offers);
        let serving = serving.len();
        scan.counting.below_goal += u64::from(meta.layout.replicas().len() - gone < goal);
        scan.counting.unavailable += u64::from(serving == 0 || self.is_failed_everywhere(chunk, meta));
        self.look_at_goal(chunk, meta, scan);
        if needs_recovery {
            return Some(Need::Recovery);
        }
        if let Some(learner) = meta.learners.first() {
            let is_lower = self.balancing.goals().is_lower(meta.ino);
            if is_lower && !meta.layout.is_below(goal) && !self.balancing.load().is_raising(chunk) {
                return Some(Need::NoLearner(*learner));
            }
            let is_untracked =
                |learner: &ServerNum| !self.replication.backfills().is_copying_to(chunk, *learner);
            return meta.learners.iter().copied().find(is_untracked).map(Need::Learner);
        }
        if meta.leaving.is_some() {
            return (!self.replication.removals().is_running(chunk)).then_some(Need::Departure);
        }
        if meta.layout.is_above(goal) && self.state.for_load.contains(&chunk) {
            scan.above.insert(chunk);
        }
        let urgent = meta.layout.is_below(self.state.min_write(meta));
        let complete = serving == meta.layout.replicas().len();
        if complete && self.should_hand_over(chunk, meta) {
            return Some(Need::HandOver);
        }
        if self.counting(chunk, meta) < goal.min(takers) {
            return Some(Need::Repair { urgent });
        }
        if complete && let Some(server) = self.surplus(chunk, meta) {
            return Some(Need::Leave(server));
        }
        if complete {
            self.offer_to_move(chunk, meta, bytes, &mut scan.offers);
        }
        (complete && self.is_idle(chunk, meta)).then_some(Need::Close)
    }

    /// What a goal that was changed leaves to be done, and what other changes left.
    fn look_at_goal(&self, chunk: ChunkId, meta: &ChunkMeta, scan: &mut FullPass) {
        if self.has_old_note(meta) {
            scan.noted_wrong.push(chunk);
        }
        let is_above = meta.layout.is_above(self.state.goal_of(meta));
        if is_above && (self.balancing.goals().is_lower(meta.ino) || self.is_left_over(chunk, meta)) {
            scan.left_over.push(chunk);
        }
    }

    /// Adds the chunk to the cluster's totals.
    fn count_chunk(&self, chunk: ChunkId, meta: &ChunkMeta, bytes: u64, counts: &mut Counts) {
        let (ns, replicas) = (&self.state.ns, meta.layout.replicas().len() as u64);
        counts.open += u64::from(meta.open && self.may_hold_bytes(chunk, meta));
        counts.recovering += u64::from(!meta.is_active());
        counts.all.chunks += 1;
        counts.all.bytes += bytes;
        let blocks = ns.filled.get(meta.ino, meta.index);
        let stored = blocks.map_or(bytes, |blocks| bytes.min(u64::from(blocks) * u64::from(BLOCK_SIZE)));
        counts.stored_bytes += stored;
        counts.replica_bytes += stored * replicas;
        let is_live = |slot: &Pointer| ns.chunk_at(slot.ino, slot.index) == Ok(Some(chunk));
        let in_trash = meta.pointers().filter(|slot| ns.is_trashed(slot.ino) && is_live(slot)).count() as u64;
        let allocated = stored.next_multiple_of(u64::from(BLOCK_SIZE));
        counts.trash_bytes += allocated * in_trash;
        if in_trash > 0 && self.is_only_in_trash(chunk, meta) {
            counts.trash_replica_bytes += allocated * replicas;
        }
        if !ns.versions(meta.ino).is_empty() && !meta.pointers().any(|slot| is_live(&slot)) {
            counts.snapshot_bytes += stored;
        }
    }

    /// Records how much depends on each of the chunk's members.
    fn note_stakes(&self, meta: &ChunkMeta, bytes: u64, serve: &[ServerNum], scan: &mut FullPass) {
        for server in meta.layout.holders() {
            // What is away itself is no help.
            let others =
                serve.iter().filter(|other| **other != server && !self.is_maintained(**other)).count();
            let stake = scan.stake_mut(server);
            stake.bytes += bytes;
            stake.sole += u64::from(others == 0);
            stake.thin += u64::from(others > 0 && others < self.state.min_write(meta));
        }
        let primary = meta.layout.replicas().primary();
        let ready = meta.is_active() && primary.is_some_and(|primary| serve.contains(&primary));
        for server in meta.layout.holders().filter(|server| self.state.servers.is_draining(*server)) {
            self.note_what_stays(meta, ready, scan.stake_mut(server));
        }
        for server in meta.learners.iter().filter(|server| self.state.servers.is_draining(**server)) {
            scan.stake_mut(*server).coming += 1;
        }
        let led = primary.filter(|server| self.is_maintained(*server));
        if let Some(server) = led.filter(|_| self.has_writer(meta)) {
            scan.stake_mut(server).leads += 1;
        }
    }

    fn end_pass(&mut self) {
        let now = self.now.mono;
        let unsettled = std::mem::take(&mut self.scan.full.unsettled);
        let began = self.scan.full.next;
        self.cluster.scan_finished(self.scan.full.counting, std::mem::take(&mut self.scan.full.staking));
        self.observe_repair_end(began);
        let offers = std::mem::take(&mut self.scan.full.offers);
        self.balance(&offers);
        self.scan.full.cursor = None;
        // A pass over many chunks takes a while, and then rests in proportion.
        self.scan.full.next = now.plus_ms(REST_MS.max(2 * now.ms_since(began)));
        if !self.scan.full.busy && unsettled.is_empty() {
            // What is to be closed after a second is not to wait for ten.
            self.scan.full.calm_until = now.plus_ms(CALM_REST_MS.min(self.config.close_after_ms / 3));
        }
        if self.cluster.census().is_stale() {
            // Something changed behind the pass's back: the next one decides.
            return;
        }
        let settled = self.cluster.servers().iter().filter_map(|(server, live)| {
            let known = self.state.servers.get(server)?;
            let boot = live.boot.filter(|boot| *boot == known.info.boot && !known.settled)?;
            let up = live.standing(now) == Standing::Up && live.inventory == Inventory::Complete;
            (up && !unsettled.contains(&server)).then_some((server, boot))
        });
        let settled: Vec<_> = settled.collect();
        for (server, boot) in settled {
            self.propose_own(Command::SettleServer { server, boot });
        }
    }

    /// Notes of a chunk on a server that is drained what keeps it there.
    fn note_what_stays(&self, meta: &ChunkMeta, ready: bool, stake: &mut ServerStake) {
        let holders: Vec<ServerNum> = meta.layout.holders().collect();
        if !ready {
            stake.unready += 1;
        } else if meta.learners.is_empty() && meta.leaving.is_none() {
            match placement::has_place(self.cluster.candidates(), &holders) {
                // As many as the goal stay without it.
                _ if meta.layout.is_above(self.state.goal_of(meta)) => {}
                Ok(()) => {}
                Err(NoPlace::Servers) => stake.no_server += 1,
                Err(NoPlace::Space) => stake.no_space += 1,
                Err(NoPlace::Disks) => stake.no_disk += 1,
            }
        }
    }
}
