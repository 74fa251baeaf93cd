//! Graceful removal of a member while reads and writes continue: from a draining server, from a read-only
//! disk, or after its load has dropped.
//!
//! 1. Log which member leaves.
//! 2. Wait until it has stopped serving the chunk, by its own reply or because it is fenced.
//! 3. Log the next configuration without it. Writes in flight at the primary wait, and then complete without
//!    it.
//!
//! Invariants: I7 (no member that may still serve is excluded), I15 (as many confirmed members as the goal
//! remain) and I16.

use std::collections::BTreeMap;

use dfs_proto::control::{COMMAND_BATCH, Withdraw, WithdrawChunk, Withdrawn};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::comparison::Compared;
use super::recovery::Process;
use super::{Context, ReplicaEvent, ReplicaView, Replication, context};
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, MemberRemoval};

/// Most removals in progress. Writers of these chunks wait for one more round trip.
const JOBS_MAX: usize = 256;
/// If a member does not withdraw within this time, a recovery excludes it, which fences all members.
const WITHDRAW_MAX_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
struct Job {
    server: ServerNum,
    /// Its position among the members.
    at: usize,
    since: Micros,
    /// The process with an outstanding WITHDRAW.
    requested: Option<Process>,
    /// The process that has stopped serving the chunk.
    withdrawn: Option<Process>,
    /// The `FinishRemovals` record is proposed.
    ending: bool,
}

/// Removals that are queued or in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Removals {
    wanted: BTreeMap<ChunkId, ServerNum>,
    jobs: BTreeMap<ChunkId, Job>,
}

impl Removals {
    /// Queues a member for removal.
    pub(crate) fn want(&mut self, chunk: ChunkId, server: ServerNum) {
        if !self.jobs.contains_key(&chunk) {
            self.wanted.insert(chunk, server);
        }
    }

    /// Returns whether another removal could start at once.
    #[must_use]
    pub(crate) fn has_capacity(&self) -> bool {
        self.wanted.len() + self.jobs.len() < JOBS_MAX
    }

    #[must_use]
    pub(crate) fn is_running(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.wanted.remove(&chunk);
        self.jobs.remove(&chunk);
    }

    /// Returns the chunks for which the end of `server`'s removal is proposed, but not applied.
    pub(super) fn ending(&self, server: ServerNum) -> impl Iterator<Item = ChunkId> {
        self.jobs.iter().filter(move |(_, job)| job.ending && job.server == server).map(|(chunk, _)| *chunk)
    }

    /// Starts a job for the removal that the log records, which a previous leader may have begun.
    pub(crate) fn begin(&mut self, chunk: ChunkId, meta: &ChunkMeta, since: Micros) {
        let Some(server) = meta.leaving else { return };
        let Some(at) = meta.layout.replicas().iter().position(|member| member == server) else { return };
        // A repeated record must not make the job forget that its end is proposed.
        if self.jobs.get(&chunk).is_some_and(|job| job.server == server && job.ending) {
            return;
        }
        let job = Job { server, at, since, requested: None, withdrawn: None, ending: false };
        self.jobs.insert(chunk, job);
    }

    fn mark_requested(&mut self, chunk: ChunkId, process: Process) {
        self.jobs.entry(chunk).and_modify(|job| job.requested = Some(process));
    }

    fn mark_ending(&mut self, chunk: ChunkId) {
        self.jobs.entry(chunk).and_modify(|job| job.ending = true);
    }

    /// Records a member's reply to a withdrawal. Returns whether a recovery must exclude it instead.
    fn replied(
        &mut self,
        state: &State,
        process: Process,
        request: &WithdrawChunk,
        status: Option<Status>,
    ) -> bool {
        let Some((meta, job)) = state.chunks.get(request.chunk).zip(self.jobs.get_mut(&request.chunk)) else {
            return false;
        };
        let current = (meta.version, meta.config.0 + 1) == (request.version, request.config.0);
        // Once the end is proposed, the job must stay to notify the members.
        if !current || job.ending || job.requested != Some(process) {
            return false;
        }
        job.requested = None;
        match status {
            Some(Status::Ok) => job.withdrawn = Some(process),
            // The member has no file on which to refuse writes.
            Some(Status::NoChunk) => self.remove_chunk(request.chunk),
            Some(_) | None => {}
        }
        status == Some(Status::NoChunk)
    }

    /// Returns the withdrawals to request from each server.
    fn due_withdrawals(&self, cx: &Context<'_>) -> BTreeMap<ServerNum, Vec<WithdrawChunk>> {
        let mut by_server: BTreeMap<ServerNum, Vec<WithdrawChunk>> = BTreeMap::new();
        for (chunk, job) in &self.jobs {
            let waits = !cx.has_withdrawn(job) && job.requested.is_none() && !job.ending;
            let meta = cx.state.chunks.get(*chunk).filter(|meta| waits && meta.leaving == Some(job.server));
            if let Some(meta) = meta {
                let config = ConfigNum(meta.config.0 + 1);
                let withdrawal = WithdrawChunk { chunk: *chunk, version: meta.version, config };
                by_server.entry(job.server).or_default().push(withdrawal);
            }
        }
        by_server
    }
}

impl Context<'_> {
    /// Returns whether the server's current process has stopped serving the chunk.
    fn has_withdrawn(&self, job: &Job) -> bool {
        job.withdrawn.is_some() && job.withdrawn == self.process(job.server)
    }
}

impl ReplicaView<'_> {
    /// Returns the record for removing a member, if the others meet the goal and all serve.
    fn removal(&self, chunk: ChunkId, server: ServerNum) -> Option<MemberRemoval> {
        let meta = self.state.chunks.get(chunk).filter(ChunkMeta::is_active)?;
        let is_safe =
            meta.layout.is_above(self.state.goal_of(&meta)) && self.all_serve(chunk, &meta, Some(server));
        let ChunkMeta { version, config, .. } = meta;
        is_safe.then_some(MemberRemoval { chunk, version, config, server })
    }

    /// Returns the removals that can be logged as finished, and the chunks whose members are late to withdraw.
    fn ended_removals(&self) -> (Vec<MemberRemoval>, Vec<(ChunkId, ChunkMeta)>) {
        let now = self.now.mono;
        let (mut left, mut late) = (Vec::new(), Vec::new());
        for (chunk, job) in &self.replication.removals.jobs {
            let meta = self.state.chunks.get(*chunk).filter(|meta| meta.leaving == Some(job.server));
            let Some(meta) = meta.filter(|_| !job.ending) else { continue };
            let gone = self.has_withdrawn(job)
                || self.is_fenced(*chunk, job.at, job.server)
                || planted!(LeaveUnfenced);
            match self.removal(*chunk, job.server).filter(|_| gone) {
                Some(removal) => left.push(removal),
                None if now.ms_since(job.since) > WITHDRAW_MAX_MS => late.push((*chunk, meta)),
                None => {}
            }
        }
        (left, late)
    }
}

impl Replication {
    /// Returns whether the chunk must keep its replicas until they have been compared.
    fn removal_awaits_comparison(&mut self, cx: &Context<'_>, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        match self.demand_first_comparison(cx, chunk, meta) {
            Compared::Equal => false,
            Compared::Pending => true,
            Compared::Failed => !self.view(cx).has_refusing_disk(chunk, meta),
        }
    }

    /// Dequeues the removals that can begin: the replicas of coded chunks, which need no withdrawal, and the others.
    fn take_wanted_removals(
        &mut self,
        cx: &Context<'_>,
    ) -> (Vec<(ChunkId, ChunkMeta, ServerNum)>, Vec<MemberRemoval>) {
        let capacity = JOBS_MAX.saturating_sub(self.removals.jobs.len());
        let (mut of_coded, mut leaving) = (Vec::new(), Vec::new());
        for (chunk, server) in std::mem::take(&mut self.removals.wanted) {
            if let Some(meta) = cx.state.chunks.get(chunk).filter(ChunkMeta::is_coded) {
                if self.view(cx).health_of(chunk, &meta).is_some_and(|health| health.is_whole())
                    && meta.layout.replicas().contains(server)
                {
                    of_coded.push((chunk, meta, server));
                }
                continue;
            }
            if cx.state.chunks.get(chunk).is_some_and(|meta| self.removal_awaits_comparison(cx, chunk, &meta))
            {
                continue;
            }
            match self.view(cx).removal(chunk, server).filter(|_| !self.is_reconfiguring(chunk)) {
                Some(removal) if leaving.len() < capacity => leaving.push(removal),
                // Usually the other members have not received the last change yet.
                None if self.intents.lowering(chunk) == Some(server) => self.removals.want(chunk, server),
                // A later pass of the scan finds the others again.
                Some(_) | None => {}
            }
        }
        (of_coded, leaving)
    }
}

impl Core {
    /// Removes a member that a scan has selected. Requires that all members serve.
    pub(crate) fn remove_member(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        if self.replication.removal_awaits_comparison(context!(self), chunk, meta) {
            return;
        }
        if meta.layout.replicas().primary() == Some(server) {
            // Only the primary knows the writes that it has numbered, so removing it takes a recovery.
            self.recover_in_background(chunk, meta);
        } else {
            self.replication.removals.want(chunk, server);
        }
    }

    pub(crate) fn removal_tick(&mut self) {
        self.begin_removals();
        self.send_withdraws();
        self.end_removals();
    }

    fn begin_removals(&mut self) {
        let (of_coded, leaving) = self.replication.take_wanted_removals(context!(self));
        for (chunk, meta, server) in of_coded {
            self.drop_replicas(chunk, &meta, &[server]);
        }
        if !leaving.is_empty() {
            self.propose_own(Command::BeginRemovals { leaving });
        }
    }

    /// Handles an applied `BeginRemovals` record.
    pub(crate) fn leave_applied(&mut self, leaving: &[MemberRemoval]) {
        for MemberRemoval { chunk, server, .. } in leaving {
            let meta = self.state.chunks.get(*chunk);
            if let Some(meta) = meta.filter(|meta| meta.leaving == Some(*server)) {
                // A finalization in progress would wait for the removed member.
                self.replication.finalizer.cancel_finalize(*chunk, self.now.mono);
                self.replication.removals.begin(*chunk, &meta, self.now.mono);
            }
        }
        self.send_withdraws();
    }

    fn send_withdraws(&mut self) {
        let term = self.term();
        for (server, all) in self.replication.removals.due_withdrawals(context!(self)) {
            let Some(process) = self.replicas().process(server) else { continue };
            for part in all.chunks(COMMAND_BATCH) {
                let request = Withdraw { term, chunks: part.to_vec() };
                let pending_call = PendingCall::Withdraw { process, chunks: part.to_vec() };
                if self.call(server, &request, pending_call, CALL_DEADLINE_MS, self.state.applied) {
                    part.iter().for_each(|it| self.replication.removals.mark_requested(it.chunk, process));
                }
            }
        }
    }

    /// Handles the reply to a WITHDRAW, or its failure.
    pub(crate) fn withdrew(
        &mut self,
        process: Process,
        chunks: &[WithdrawChunk],
        result: Result<Withdrawn, Status>,
    ) {
        let results = result.map(|withdrawn| withdrawn.results).unwrap_or_default();
        for (at, requested) in chunks.iter().enumerate() {
            if self.replication.removals.replied(&self.state, process, requested, results.get(at).copied()) {
                self.exclude(requested.chunk, process.server);
            }
        }
        self.end_removals();
    }

    fn end_removals(&mut self) {
        let (left, late) = self.replicas().ended_removals();
        for (chunk, meta) in late {
            self.recover_anyway(chunk, &meta);
        }
        if !left.is_empty() && self.propose_own(Command::FinishRemovals { left: left.clone() }) {
            left.iter().for_each(|removal| self.replication.removals.mark_ending(removal.chunk));
        }
    }

    /// Handles an applied `FinishRemovals` record. Notifies the remaining members, then the removed one.
    pub(crate) fn left_applied(&mut self, index: LogIndex, left: &[MemberRemoval]) {
        for &MemberRemoval { chunk, config, server, .. } in left {
            let Some(job) = self.replication.removals.jobs.remove(&chunk) else { continue };
            let meta = self.state.chunks.get(chunk);
            // The record had no effect if a recovery came first.
            let Some(meta) = meta.filter(|meta| {
                meta.is_active() && meta.config.0 == config.0 + 1 && !meta.layout.replicas().contains(server)
            }) else {
                continue;
            };
            self.replication.confirmed.leave(chunk, meta.layout.replicas(), job.at);
            self.notify_members(index, chunk, &meta);
            self.retire_replica(index, chunk, &meta, server);
            self.replication.gc.left(server, chunk, self.state.replica_bytes(&meta));
            self.replication.suspicions.remove_chunk(chunk);
            self.replica_event(chunk, ReplicaEvent::Removed { meta: &meta, server });
        }
    }
}
