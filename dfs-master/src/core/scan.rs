//! The chunk scan: a repeated pass over the chunk map, in slices. It finds chunks that need recovery,
//! re-replication, removal of a replica or finalization, and publishes cluster-wide counts. No request waits
//! for it.
//!
//! A pass over many chunks takes minutes, so the urgent work has two shorter passes of its own: [`open`] and [`lost`].
//!
//! Owns the passes in progress. May use `fs` and the folders below it.

mod attendance;
mod layouts;
mod lost;
mod open;

use std::collections::BTreeSet;
use std::mem::take;

use dfs_proto::admin::ServerStake;
use dfs_proto::ids::{ChunkId, DiskId, ServerNum};
use dfs_proto::units::{BLOCK_SIZE, Micros};

use self::attendance::Attendance;
use self::lost::{COMPARED_SLICES, Searches};
use self::open::OpenPass;
use crate::core::Core;
use crate::core::balancing::rebalance::{Move, Offers};
use crate::core::cluster::census::{Counts, LayoutCounts};
use crate::core::cluster::liveness::{Inventory, Liveness};
use crate::core::dispatch::continuations::Then;
use crate::core::placement::{self, NoTarget};
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::command::Command;

/// The shortest pause between passes, unless one is requested.
const PAUSE_MS: u64 = 2_000;
/// The pause while the cluster is healthy. Every pass examines each new file until it is finalized.
const CALM_PAUSE_MS: u64 = 10_000;
/// The most slices that are counted in one step for a report.
const RECOUNT_SLICES: usize = 4;
/// A slice ends early once the files of its chunks have this many saved versions together. Examining a chunk may read all of them.
const VERSIONS_PER_SLICE: usize = 1 << 18;

#[derive(Clone, Debug, Default)]
pub(super) struct Scan {
    full: FullPass,
    open: OpenPass,
    lost: Searches,
    /// [`FullPass::disks`] of the last complete pass.
    counted_disks: DisksInService,
}

/// Disks with their servers' incarnations, which reveal an outage between two samples.
type DisksInService = BTreeSet<(ServerNum, u16, DiskId)>;

/// The pass over all chunks.
#[derive(Clone, Debug, Default)]
struct FullPass {
    /// Where the current pass continues.
    cursor: Option<ChunkId>,
    next: Micros,
    /// The previous slice reached the newest chunk.
    caught_up: bool,

    /// The pass has found work other than finalization.
    busy: bool,
    /// After a pass without such work, the next one waits until this time while the cluster stays healthy.
    calm_until: Micros,
    counts: Counts,
    layouts: LayoutCounts,
    /// The chunks that are below their goal whether or not further servers register.
    surely_below_goal: u64,
    /// The disks that were in service when the pass began.
    disks: DisksInService,

    /// Indexed by server number.
    impacts: Vec<ServerStake>,

    offers: Offers,

    /// Servers with unconfirmed members that the pass has found so far.
    unconfirmed: BTreeSet<ServerNum>,
    /// Chunks of this slice that are above their goal because of their load.
    above: BTreeSet<ChunkId>,
    /// Chunks whose surplus replicas appear unneeded: the goal was lowered, or the reason for them has ended.
    left_over: Vec<ChunkId>,
    /// Finalized chunks of this slice whose back-references have an outdated goal.
    outdated_backrefs: Vec<ChunkId>,
}

/// The action that a chunk needs.
enum Need {
    /// Reconfigure it, because a member is lost, unconfirmed or in maintenance.
    Recovery,
    /// Finalize it once it has been idle for long enough.
    Finalize,
    /// Add a replica. `urgent`: it has too few members to be written.
    Repair { urgent: bool },
    /// Take over this learner from a previous leader.
    Learner(ServerNum),
    /// Drop this learner, because the goal was lowered.
    DropLearner(ServerNum),
    /// Remove this member.
    Leave(ServerNum),
    /// Drop the chunk, which a previous leader left at a spare index.
    Spare,
    /// Take over the removal that a previous leader began.
    AdoptRemoval,
    /// Encode or decode it, or replace a fragment.
    Coding,
    /// Move a piece into its class.
    Move(Box<Move>),
}

impl FullPass {
    fn impact_mut(&mut self, server: ServerNum) -> &mut ServerStake {
        let at = usize::from(server.0);
        if self.impacts.len() <= at {
            self.impacts.resize(at + 1, ServerStake::default());
        }
        &mut self.impacts[at]
    }
}

/// Counts the reason why a piece cannot leave a draining server, if no other server can take it.
fn count_no_target(impact: &mut ServerStake, target: Result<(), NoTarget>) {
    match target {
        Ok(()) => {}
        Err(NoTarget::Servers) => impact.no_server += 1,
        Err(NoTarget::Space) => impact.no_space += 1,
        Err(NoTarget::Disks) => impact.no_disk += 1,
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
            let is_paused =
                now < self.scan.full.next || (now < self.scan.full.calm_until && self.is_healthy());
            if is_paused && !self.cluster.census().is_stale() {
                return;
            }
            self.cluster.scan_started();
            self.balancing.begin_scan_pass();
            let disks = self.disks_in_service();
            self.scan.full = FullPass { cursor: Some(ChunkId(0)), next: now, disks, ..FullPass::default() };
        }
        let from = self.scan.full.cursor.unwrap_or_default();
        let mut needs = Vec::new();
        let mut last = None;
        let all = self.state.servers.iter().map(|server| server.num);
        let takes_nothing = |server: &ServerNum| {
            self.cluster.is_being_emptied(&self.state, *server) || self.state.is_in_maintenance(*server)
        };
        let idle_up =
            all.filter(|server| takes_nothing(server) && self.cluster.servers().is_up(*server, now)).count();
        let takers = self.cluster.servers().up(now) - idle_up;
        let mut scan = take(&mut self.scan.full);
        let mut open = Vec::new();
        let (mut examined, mut versions, visits_end) = (0, 0, self.cluster.visits_end());
        for (chunk, meta) in self.state.chunks.iter_from(from).take(self.config.scan_slice) {
            last = Some(chunk);
            examined += 1;
            versions += self.state.ns.versions(meta.ino).len();
            if self.cluster.census().passes() == 0 && meta.open {
                open.push((meta.ino, chunk));
            }
            let below_goal = scan.counts.below_goal;
            let spare = meta.index.is_spare().then_some(Need::Spare);
            let need = spare.or_else(|| self.examine(chunk, &meta, takers, &mut scan));
            let is_below = scan.counts.below_goal > below_goal;
            scan.surely_below_goal +=
                u64::from(is_below && !meta.layout.holders().any(|it| self.is_expected(it)));
            needs.extend(need.map(|need| (chunk, meta, need)));
            if self.cluster.visits() >= visits_end || versions >= VERSIONS_PER_SLICE {
                examined = self.config.scan_slice;
                break;
            }
        }
        take(&mut scan.above).into_iter().for_each(|it| self.balancing.load_mut().note_raised(it));
        let left_over = take(&mut scan.left_over);
        let outdated_backrefs = take(&mut scan.outdated_backrefs);
        self.cluster.scan_progressed(scan.surely_below_goal);
        self.scan.full = scan;
        open.into_iter().for_each(|(ino, chunk)| self.presume_write_in_doubt(ino, chunk));
        self.shed_left_over(&left_over);
        self.update_backrefs(&outdated_backrefs);
        for (chunk, meta, need) in needs {
            self.scan.full.busy |= !matches!(need, Need::Finalize);
            self.meet_need(chunk, &meta, need);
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

    /// Returns whether the server has not reached this leader yet, and still has time to.
    fn is_expected(&self, server: ServerNum) -> bool {
        self.cluster.servers().get(server).is_some_and(|live| !live.has_heartbeat)
            && !self.is_past_repair_delay(server)
    }

    fn meet_need(&mut self, chunk: ChunkId, meta: &ChunkMeta, need: Need) {
        match need {
            Need::Recovery => self.recover_in_background(chunk, meta),
            Need::Repair { urgent } => {
                self.replication.request_repair(chunk, meta.layout.replicas().len(), urgent)
            }
            Need::Finalize => {
                let due = self.now.mono.plus_ms(self.config.close_after_ms);
                // If the queue is full, another pass has to offer the chunk again.
                self.scan.full.busy |= !self.replication.finalizer_mut().schedule(chunk, due);
            }
            Need::Learner(server) => self.adopt_learner(chunk, meta, server),
            Need::Spare => self.drop_spare(ChunkSlot { ino: meta.ino, index: meta.index.awaited() }, chunk),
            Need::DropLearner(server) => self.drop_learner(chunk, server),
            Need::Leave(server) => self.remove_member(chunk, meta, server),
            Need::AdoptRemoval => self.replication.removals_mut().begin(chunk, meta, self.now.mono),
            Need::Coding => self.replication.offer_for_coding(chunk),
            Need::Move(step) => self.plan_class_move(*step),
        }
    }

    /// Returns whether the scan has nothing to follow up: all servers with replicas are up and in normal service, and
    /// no replica is being moved or shed.
    fn is_healthy(&self) -> bool {
        let stays = |server: ServerNum| {
            if self.is_up(server) {
                !self.cluster.is_being_emptied(&self.state, server) && !self.state.is_in_maintenance(server)
            } else {
                self.state.chunks.replicas_on(server) == 0
            }
        };
        !self.balancing.rebalance().is_active()
            && !self.replication.intents().is_shedding()
            && self.state.servers.iter().all(|server| stays(server.num))
    }

    fn examine(&self, chunk: ChunkId, meta: &ChunkMeta, takers: usize, scan: &mut FullPass) -> Option<Need> {
        if let Some(stripe) = meta.layout.stripe() {
            return self.examine_coded(chunk, meta, stripe, scan);
        }
        let goal = self.state.goal_of(meta);
        let Attendance { serving, unconfirmed, gone, is_unreported, needs_recovery } =
            self.attendance(chunk, meta);
        scan.unconfirmed.extend(unconfirmed.iter());
        let bytes = self.state.chunk_bytes(meta);
        self.note_impacts(chunk, meta, bytes, serving.as_slice(), scan);
        let stored = self.count_chunk(chunk, meta, bytes, &mut scan.counts);
        self.count_layout(meta, stored, (meta.layout.replicas().len() - gone).checked_sub(1), scan);
        let serving = serving.len();
        scan.counts.below_goal += u64::from(meta.layout.replicas().len() - gone < goal);
        scan.counts.unavailable +=
            u64::from((serving == 0 && !is_unreported) || self.replicas().is_failed_everywhere(chunk, meta));
        self.examine_goal(chunk, meta, scan);
        if needs_recovery {
            return Some(Need::Recovery);
        }
        if let Some(learner) = meta.learners.first() {
            let is_lower = self.balancing.goals().is_lower(meta.ino);
            if is_lower && !meta.layout.is_below(goal) && !self.balancing.load().is_raising(chunk) {
                return Some(Need::DropLearner(*learner));
            }
            let is_untracked =
                |learner: &ServerNum| !self.replication.backfills().is_running_to(chunk, *learner);
            return meta.learners.iter().copied().find(is_untracked).map(Need::Learner);
        }
        if meta.leaving.is_some() {
            return (!self.replication.removals().is_running(chunk)).then_some(Need::AdoptRemoval);
        }
        if meta.layout.is_above(goal) && self.state.hot_chunks.contains(&chunk) {
            scan.above.insert(chunk);
        }
        let urgent = meta.layout.is_below(self.state.min_write(meta));
        let complete = serving == meta.layout.replicas().len();
        if complete && self.replicas().should_hand_over(chunk, meta) {
            return Some(Need::Recovery);
        }
        if self.replicas().effective_replicas(chunk, meta) < goal.min(takers) {
            return Some(Need::Repair { urgent });
        }
        if !complete {
            return None;
        }
        self.surplus(chunk, meta)
            .map(Need::Leave)
            .or_else(|| self.examine_tasks(chunk, meta, scan))
            .or_else(|| self.examine_placement(chunk, meta, bytes, scan))
            .or_else(|| self.replicas().is_idle(chunk, meta).then_some(Need::Finalize))
    }

    /// Collects the chunk if its back-references are outdated or it has unneeded surplus replicas.
    fn examine_goal(&self, chunk: ChunkId, meta: &ChunkMeta, scan: &mut FullPass) {
        if self.has_outdated_backref(meta) {
            scan.outdated_backrefs.push(chunk);
        }
        let is_above = meta.layout.is_above(self.state.goal_of(meta));
        if is_above && (self.balancing.goals().is_lower(meta.ino) || self.is_left_over(chunk, meta)) {
            scan.left_over.push(chunk);
        }
    }

    /// Returns the totals for a report. They are those of the last pass, unless that has missed most chunks or there are so few
    /// that counting takes no time. Returns `None` if there are too many to count now.
    pub(crate) fn current_counts(&self) -> Option<Counts> {
        let (counted, chunks) = (self.cluster.census().counts(), self.state.chunks.len());
        let slices = usize::try_from(chunks).unwrap_or(usize::MAX).div_ceil(self.config.scan_slice);
        if slices > 1 && counted.all.chunks >= chunks / 2 {
            return Some(counted);
        }
        (slices <= RECOUNT_SLICES).then(|| {
            let mut counts = Counts::default();
            for (chunk, meta) in
                self.state.chunks.iter_from(ChunkId(0)).filter(|(_, meta)| !meta.index.is_spare())
            {
                self.count_chunk(chunk, &meta, self.state.chunk_bytes(&meta), &mut counts);
            }
            counts
        })
    }

    /// Returns how much data depends on a server, for a safety check. A server with too many chunks to count now gets the
    /// result of the last pass. Returns `None` if an outage or an order may have outdated that.
    pub(crate) fn current_stake(&self, server: ServerNum) -> Option<ServerStake> {
        let counted = self.cluster.census().impact(server)?;
        if self.engine.continuations().any(|then| matches!(then, Then::Ordered(..))) {
            return None;
        }
        let most = RECOUNT_SLICES * self.config.scan_slice;
        let (chunks, rest) =
            self.state.chunks.find_member(|it| it == server, ChunkId(0), COMPARED_SLICES * most, most);
        if rest.is_some() {
            let disks = self.disks_in_service();
            let mut lost_disks = self.scan.counted_disks.difference(&disks);
            return lost_disks.all(|(of, ..)| *of == server).then_some(counted);
        }
        let mut pass = FullPass::default();
        for chunk in chunks {
            if let Some(meta) = self.state.chunks.get(chunk).filter(|meta| !meta.index.is_spare()) {
                self.examine(chunk, &meta, 0, &mut pass);
            }
        }
        Some(*pass.impact_mut(server))
    }

    /// Returns the working disks of the servers that are up and not in maintenance.
    fn disks_in_service(&self) -> DisksInService {
        let up = self.cluster.servers().iter_up(self.now.mono);
        let servers = up.filter(|(server, _)| !self.state.is_in_maintenance(*server));
        let disks = servers.flat_map(|(server, live)| {
            live.working_disks().map(move |disk| (server, live.incarnation.0, disk.disk))
        });
        disks.collect()
    }

    /// Adds the chunk to the cluster's totals, and returns its file data without known holes.
    fn count_chunk(&self, chunk: ChunkId, meta: &ChunkMeta, bytes: u64, counts: &mut Counts) -> u64 {
        let ns = &self.state.ns;
        let on_disks = |bytes| meta.layout.pieces(bytes).map(|(_, bytes)| bytes).sum::<u64>();
        counts.open += u64::from(meta.open && self.state.may_hold_bytes(chunk, meta));
        counts.recovering += u64::from(!meta.is_active());
        counts.uncompared += u64::from(self.state.comparison.is_uncompared(chunk));
        counts.all.chunks += 1;
        counts.all.bytes += bytes;
        let stored = self.state.stored_bytes(meta, bytes);
        counts.stored_bytes += stored;
        counts.replica_bytes += on_disks(stored);
        let is_live = |slot: &ChunkSlot| ns.chunk_at(slot.ino, slot.index) == Ok(Some(chunk));
        let in_trash = meta.slots().filter(|slot| ns.is_trashed(slot.ino) && is_live(slot)).count() as u64;
        let allocated = stored.next_multiple_of(u64::from(BLOCK_SIZE));
        counts.trash_bytes += allocated * in_trash;
        if in_trash > 0 && self.state.is_only_in_trash(chunk, meta) {
            counts.trash_replica_bytes += on_disks(allocated);
        }
        if !ns.versions(meta.ino).is_empty() && !meta.slots().any(|slot| is_live(&slot)) {
            counts.snapshot_bytes += stored;
        }
        stored
    }

    /// Counts the `serving` pieces that would remain without `server`. One in maintenance does not count as redundancy.
    fn count_others(&self, serving: &[ServerNum], server: ServerNum) -> usize {
        serving.iter().filter(|other| **other != server && !self.state.is_in_maintenance(**other)).count()
    }

    /// Records how much depends on each of the chunk's members.
    fn note_impacts(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        bytes: u64,
        serve: &[ServerNum],
        scan: &mut FullPass,
    ) {
        for server in meta.layout.holders() {
            let others = self.count_others(serve, server);
            let impact = scan.impact_mut(server);
            impact.bytes += bytes;
            impact.sole += u64::from(others == 0);
            impact.thin += u64::from(others > 0 && others < self.state.min_write(meta));
        }
        let primary = meta.layout.replicas().primary();
        let ready = meta.is_active() && primary.is_some_and(|primary| serve.contains(&primary));
        for server in meta.layout.holders().filter(|server| self.state.servers.is_draining(*server)) {
            self.note_drain_obstacle(meta, ready, scan.impact_mut(server));
            scan.impact_mut(server).uncompared += u64::from(self.state.is_uncompared(chunk, meta));
        }
        for server in meta.learners.iter().filter(|server| self.state.servers.is_draining(**server)) {
            scan.impact_mut(*server).coming += 1;
        }
        let led = primary.filter(|server| self.state.is_in_maintenance(*server));
        if let Some(server) = led.filter(|_| self.replicas().has_writer(meta)) {
            scan.impact_mut(server).leads += 1;
        }
    }

    fn end_pass(&mut self) {
        let (now, pass) = (self.now.mono, &mut self.scan.full);
        let (began, unconfirmed, offers) = (pass.next, take(&mut pass.unconfirmed), take(&mut pass.offers));
        self.cluster.scan_finished(pass.counts, take(&mut pass.layouts), take(&mut pass.impacts));
        self.scan.counted_disks = take(&mut pass.disks);
        self.observe_repair_end(began, unconfirmed.is_empty());
        self.plan_moves(&offers);
        self.scan.full.cursor = None;
        // A pass over many chunks takes long, so the pause grows with it.
        self.scan.full.next = now.plus_ms(PAUSE_MS.max(2 * now.ms_since(began)));
        if !self.scan.full.busy && unconfirmed.is_empty() {
            // A short finalization delay, such as 1 s, must not be stretched to 10 s.
            self.scan.full.calm_until = now.plus_ms(CALM_PAUSE_MS.min(self.config.close_after_ms / 3));
        }
        if self.cluster.census().is_stale() {
            // Something changed during the pass, so the next one decides.
            return;
        }
        let settled = self.cluster.servers().iter().filter_map(|(server, live)| {
            let known = self.state.servers.get(server)?;
            let boot = live.boot.filter(|boot| *boot == known.info.boot && !known.reconciled)?;
            let up = live.liveness(now) == Liveness::Up && live.inventory == Inventory::Complete;
            (up && !unconfirmed.contains(&server)).then_some((server, boot))
        });
        let settled: Vec<_> = settled.collect();
        for (server, boot) in settled {
            self.propose_own(Command::ServerReconciled { server, boot });
        }
    }

    /// Counts the reason why a chunk cannot leave a draining server, if there is one.
    fn note_drain_obstacle(&self, meta: &ChunkMeta, ready: bool, impact: &mut ServerStake) {
        if !ready {
            impact.unready += 1;
        } else if meta.learners.is_empty() && meta.leaving.is_none() {
            let target =
                placement::check_target(self.cluster.visit_candidates(), |to| !meta.layout.is_held_by(to));
            // With surplus replicas, the other members meet the goal.
            if !meta.layout.is_above(self.state.goal_of(meta)) {
                count_no_target(impact, target);
            }
        }
    }
}
