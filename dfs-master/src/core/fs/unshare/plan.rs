//! Chooses the next step of a copy-on-write. In order of preference:
//!
//! 1. Clone on the members that serve, have space and are not slow. Re-replication replaces the others.
//! 2. Wait for deletions that free space on a member. The trash is purged only if other servers cannot hold the goal.
//! 3. Move a replica of the source to a server that has space for it and for its clone.
//! 4. Refuse the write, before any copy is made.

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Job;
use crate::core::replication::comparison::Compared;
use crate::core::replication::context;
use crate::core::replication::gc::Purge;
use crate::core::replication::recovery::MemberState;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::min_write_for;
use crate::core::{Core, placement};

/// If the only possible members lack space although their heartbeats show some, they are asked again this often and at
/// this interval. They may have emptied their trash meanwhile.
const SPACE_RETRIES: u32 = 3;
const SPACE_RETRY_MS: u64 = 1_500;
/// A move waits while its target receives this many replicas.
const MOVES_PER_SERVER: usize = 4;

/// Why a job does not use a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The server had no space for the clone at this time.
    Full(Micros),
    /// The server could not read its replica or write the clone.
    Broken,
    /// A move to it failed.
    TakesNoReplica,
}

pub(super) enum Plan {
    Wait,
    Clone(Vec<ServerNum>),
    Move { from: ServerNum, to: ServerNum },
}

impl Job {
    /// Gives full holders another try if no other is left and their heartbeats show space. Returns whether one is due soon.
    fn retry_full_holders(
        &mut self,
        holders: &[ServerNum],
        fits: impl Fn(ServerNum, u64) -> bool,
        now: Micros,
    ) -> bool {
        if self.space_retries >= SPACE_RETRIES
            || holders.iter().any(|server| !self.faults.contains_key(server))
        {
            return false;
        }
        let refusal = |server: &ServerNum| match self.faults.get(server) {
            Some(Fault::Full(at)) if fits(*server, self.bytes) => Some((*server, *at)),
            _ => None,
        };
        let refusals: Vec<_> = holders.iter().filter_map(refusal).collect();
        if !refusals.is_empty() && refusals.iter().all(|(_, at)| now.ms_since(*at) >= SPACE_RETRY_MS) {
            self.faults.retain(|server, _| refusals.iter().all(|(full, _)| full != server));
            self.space_retries += 1;
        }
        !refusals.is_empty()
    }
}

impl Core {
    /// Finalizes a source, so that its replicas are known to be equal.
    ///
    /// # Errors
    /// If no member has the space or a working disk for that.
    pub(in crate::core::fs) fn finalize_source(&mut self, source: ChunkId) -> Result<(), Status> {
        self.finalize_awaited([source]);
        let obstacle = self.replication.finalizer().finalization_obstacle(source, self.now.mono);
        let Some((server, status)) = obstacle else { return Ok(()) };
        let awaits_space = status == Status::NoSpace
            && self.replication.gc_mut().awaits_space_for_clone(context!(self), server, 0, Purge::IfNeeded);
        if awaits_space || status.passes() { Ok(()) } else { Err(status) }
    }

    pub(super) fn plan_unshare(
        &mut self,
        slot: ChunkSlot,
        job: &mut Job,
        meta: &ChunkMeta,
    ) -> Result<Plan, Status> {
        if meta.is_coded() {
            return self.plan_rebuild(slot, job, meta);
        }
        // The clone would serve the disputed blocks.
        let is_disputed = meta.is_active() && self.state.comparison.is_disputed(job.source);
        if is_disputed || self.replicas().is_lost(job.source, meta) {
            return Err(Status::Io);
        }
        if meta.open {
            return self.finalize_source(job.source).map(|()| Plan::Wait);
        }
        let Some(holders) = self.serving_holders(job.source, meta) else {
            self.recover_on_demand(job.source, meta);
            return Ok(Plan::Wait);
        };
        // A server that has lost its broken replica can take a new one.
        let replicas = meta.layout.replicas();
        job.faults.retain(|server, fault| *fault != Fault::Broken || replicas.contains(*server));
        let fits = |server, bytes| self.replicas().fits(server, bytes);
        let retries_soon = job.retry_full_holders(&holders, fits, self.now.mono);
        let untried = select(&holders, |server| !job.faults.contains_key(&server));
        let roomy = select(&untried, |server| self.replicas().fits(server, job.bytes));
        let full = select(&holders, |server| {
            !roomy.contains(&server) && job.faults.get(&server) != Some(&Fault::Broken)
        });
        let goal = self.state.goal_at(slot.ino).max(1);
        if roomy.is_empty() || self.possible_replicas(&roomy, job.bytes) < goal {
            let is_avoidable = self.possible_replicas(&roomy, job.bytes) >= min_write_for(goal);
            let is_usable = |server| !meta.layout.is_held_by(server) && self.fits_move(job, server);
            let purge = self.replicas().purge_for_goal(goal, is_usable);
            let freeing = full.iter().filter(|server| {
                self.replication.gc_mut().awaits_space_for_clone(context!(self), **server, job.bytes, purge)
                    && (!is_avoidable
                        || self.replication.gc_mut().may_wait_avoidably(**server, self.now.mono))
            });
            if freeing.count() > 0 {
                return Ok(Plan::Wait);
            }
        }
        let quick = select(&roomy, |server| {
            !self.fs.unsharing.slow.contains_key(&server) && !self.cluster.is_stalled(server)
        });
        // A heartbeat's free space is seconds old, so only a member's own refusal can fail the write.
        let mut members =
            [quick, roomy, untried].into_iter().find(|servers| !servers.is_empty()).unwrap_or_default();
        members.truncate(goal);
        if members.len() < holders.len()
            && self.replication.demand_first_comparison(context!(self), job.source, meta) == Compared::Pending
        {
            return Ok(Plan::Wait);
        }
        if self.possible_replicas(&members, job.bytes) >= min_write_for(goal) {
            if !members.is_empty() {
                return Ok(Plan::Clone(members));
            }
            if let Some(plan) = self.plan_move(job, meta, &holders) {
                return Ok(plan);
            }
        }
        if retries_soon
            || self.verify_source(job)
            || self.replication.gc_mut().awaits_space_elsewhere(context!(self), &holders, 2 * job.bytes)
        {
            return Ok(Plan::Wait);
        }
        Err(if !full.is_empty() {
            Status::NoSpace
        } else if members.is_empty() {
            Status::DiskFailed
        } else {
            self.cluster.choose(&members, 1, 1).err().unwrap_or(Status::NoSpace)
        })
    }

    /// Chooses the servers that build the clone of a coded source.
    fn plan_rebuild(&mut self, slot: ChunkSlot, job: &Job, meta: &ChunkMeta) -> Result<Plan, Status> {
        let health = self.replicas().health_of(job.source, meta);
        if health.as_ref().is_some_and(|health| health.is_lost()) {
            return Err(Status::Io);
        }
        if self.now.mono < job.not_before || !health.is_some_and(|health| health.is_readable()) {
            self.recover_on_demand(job.source, meta);
            return Ok(Plan::Wait);
        }
        let goal = self.state.goal_at(slot.ino);
        self.reclaim_for_new_chunk(goal)?;
        let servers: Vec<ServerNum> =
            self.cluster.candidates().iter().map(|candidate| candidate.server).collect();
        let unfit = select(&servers, |server| {
            job.faults.contains_key(&server) || !self.replicas().fits(server, job.bytes)
        });
        let (class, counts) =
            (self.state.settings_at(slot.ino).class.as_deref(), (goal, min_write_for(goal)));
        let choose = |avoided: &[ServerNum]| {
            let is_fit = |it: &placement::Candidate| !avoided.contains(&it.server);
            self.cluster.choose_among(is_fit, &[], class, counts, self.rng_for(job.source))
        };
        let or_stalled =
            select(&servers, |server| unfit.contains(&server) || self.cluster.is_stalled(server));
        let or_slow = or_stalled.iter().chain(self.fs.unsharing.slow.keys()).chain(&job.cut_off);
        let or_slow: Vec<ServerNum> = or_slow.copied().collect();
        if let Some(members) = choose(&or_slow).or_else(|| choose(&or_stalled)).or_else(|| choose(&unfit)) {
            return Ok(Plan::Clone(members));
        }
        if job.faults.values().any(|fault| *fault == Fault::Broken) {
            return Err(Status::Io);
        }
        if self.replication.gc_mut().awaits_space_elsewhere(context!(self), &[], job.bytes) {
            return Ok(Plan::Wait);
        }
        Err(self.cluster.choose(&[], goal, min_write_for(goal)).err().unwrap_or(Status::NoSpace))
    }

    /// Returns the members that serve and stay, or `None` if there is none or another is about to serve.
    fn serving_holders(&self, source: ChunkId, meta: &ChunkMeta) -> Option<Vec<ServerNum>> {
        let mut holders = Vec::new();
        for (at, server) in
            meta.layout.replicas().iter().enumerate().filter(|(_, server)| meta.leaving != Some(*server))
        {
            match self.replicas().member_state(source, meta, at, server) {
                MemberState::Serving(_) => holders.push(server),
                MemberState::Waiting => return None,
                MemberState::Unconfirmed | MemberState::Gone => {}
            }
        }
        (!holders.is_empty() && !self.replication.recovery().is_running(source)).then_some(holders)
    }

    /// Returns how many replicas a clone on `members` can have after re-replication, if that is below the highest goal.
    fn possible_replicas(&self, members: &[ServerNum], bytes: u64) -> usize {
        let others = self.cluster.candidates().iter().map(|candidate| candidate.server);
        let others =
            others.filter(|server| !members.contains(server) && self.replicas().fits(*server, bytes));
        members.len() + others.take(placement::MEMBERS_MAX).count()
    }

    /// Returns whether a server can take a replica of the source, and its clone.
    fn fits_move(&self, job: &Job, server: ServerNum) -> bool {
        !job.faults.contains_key(&server) && self.replicas().fits(server, 2 * job.bytes)
    }

    /// Returns `None` if no server can take a replica.
    fn plan_move(&mut self, job: &mut Job, meta: &ChunkMeta, holders: &[ServerNum]) -> Option<Plan> {
        // A backfill needs a primary that can read its replica.
        if self.verify_source(job) || !self.replicas().all_serve(job.source, meta, None) {
            self.recover_on_demand(job.source, meta);
            return Some(Plan::Wait);
        }
        if !meta.learners.is_empty()
            || meta.leaving.is_some()
            || self.replication.backfills().is_running(job.source)
        {
            return Some(Plan::Wait);
        }
        let candidates = self.cluster.candidates().iter().map(|candidate| candidate.server);
        let is_unfit = |server: &ServerNum| !self.fits_move(job, *server);
        let unfit: Vec<ServerNum> =
            candidates.filter(is_unfit).chain(meta.layout.replicas().iter()).collect();
        let to = *self.cluster.choose(&unfit, 1, 1).ok()?.first()?;
        let backfills = self.replication.backfills();
        let is_busy = backfills.count_by_target().get(&to).is_some_and(|count| *count >= MOVES_PER_SERVER);
        // A secondary leaves without a recovery.
        let from = *holders.last()?;
        let must_wait = is_busy || !self.replicas().can_accept_replica(to, job.source, meta);
        Some(if must_wait { Plan::Wait } else { Plan::Move { from, to } })
    }
}

fn select(servers: &[ServerNum], is_wanted: impl Fn(ServerNum) -> bool) -> Vec<ServerNum> {
    servers.iter().copied().filter(|server| is_wanted(*server)).collect()
}
