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

use dfs_proto::control::{COMMAND_BATCH, ServerEvent, Withdraw, WithdrawChunk, Withdrawn};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex, Seq, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::ReplicaEvent;
use super::recovery::Process;
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::dispatch::continuations::Asked;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, Departure};

/// Members that leave at once: writers of these chunks wait for one more round trip.
const JOBS_MAX: usize = 256;
/// A member that does not say so in time is left out by a recovery, which asks all.
const WITHDRAW_MAX_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
struct Job {
    server: ServerNum,
    /// Its place among the members.
    at: usize,
    since: Micros,
    /// The process that was asked and has not answered.
    asked: Option<Process>,
    /// The process that serves nothing of the chunk any more.
    withdrawn: Option<Process>,
    /// Its end is proposed.
    ending: bool,
}

/// Members that leave, and those that could.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaving {
    wanted: BTreeMap<ChunkId, ServerNum>,
    jobs: BTreeMap<ChunkId, Job>,
}

impl Leaving {
    pub(super) fn want(&mut self, chunk: ChunkId, server: ServerNum) {
        if !self.jobs.contains_key(&chunk) {
            self.wanted.insert(chunk, server);
        }
    }

    /// Whether another member could leave at once.
    #[must_use]
    pub(crate) fn has_room(&self) -> bool {
        self.wanted.len() + self.jobs.len() < JOBS_MAX
    }

    #[must_use]
    pub(crate) fn is_running(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.wanted.remove(&chunk);
        self.jobs.remove(&chunk);
    }

    /// Follows the departure that the log names.
    fn begin(&mut self, chunk: ChunkId, meta: &ChunkMeta, since: Micros) {
        let Some(server) = meta.leaving else { return };
        let Some(at) = meta.layout.replicas().iter().position(|member| member == server) else { return };
        let job = Job { server, at, since, asked: None, withdrawn: None, ending: false };
        self.jobs.insert(chunk, job);
    }
}

impl Core {
    /// A scan found that this member should leave. All members serve.
    pub(crate) fn let_go(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        if meta.layout.replicas().primary() == Some(server) {
            // Writes that it has numbered are known to it alone; the recovery goes on without it.
            self.recover_in_background(chunk, meta);
        } else {
            self.replication.removals.want(chunk, server);
        }
    }

    /// A scan found a departure that nobody follows: the leader before had chosen it.
    pub(crate) fn adopt_departure(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        self.replication.removals.begin(chunk, meta, self.now.mono);
    }

    pub(crate) fn leave_tick(&mut self) {
        self.begin_departures();
        self.ask_to_withdraw();
        self.end_departures();
    }

    fn begin_departures(&mut self) {
        let room = JOBS_MAX.saturating_sub(self.replication.removals.jobs.len());
        let wanted = std::mem::take(&mut self.replication.removals.wanted);
        let mut leaving = Vec::new();
        for (chunk, server) in wanted {
            match self.departure(chunk, server).filter(|_| !self.is_busy(chunk)) {
                Some(departure) if leaving.len() < room => leaving.push(departure),
                // The others have not heard of the last change yet, as a rule.
                None if self.replication.intents.lowering(chunk) == Some(server) => {
                    self.replication.removals.want(chunk, server)
                }
                // A pass of the scan names the others again.
                Some(_) | None => {}
            }
        }
        if !leaving.is_empty() {
            self.propose_own(Command::Leave { leaving });
        }
    }

    fn is_busy(&self, chunk: ChunkId) -> bool {
        self.replication.recovery.is_running(chunk) || self.replication.backfills.is_running(chunk)
    }

    /// What is logged of the member, if the others are as many as the goal and all serve.
    fn departure(&self, chunk: ChunkId, server: ServerNum) -> Option<Departure> {
        let meta = self.state.chunks.get(chunk).filter(ChunkMeta::is_active)?;
        let well =
            meta.layout.is_above(self.state.goal_of(&meta)) && self.all_serve(chunk, &meta, Some(server));
        let ChunkMeta { version, config, .. } = meta;
        well.then_some(Departure { chunk, version, config, server })
    }

    /// The choice is in the log.
    pub(crate) fn leave_applied(&mut self, leaving: &[Departure]) {
        for Departure { chunk, server, .. } in leaving {
            let meta = self.state.chunks.get(*chunk);
            if let Some(meta) = meta.filter(|meta| meta.leaving == Some(*server)) {
                // A close that was begun would wait for it.
                self.end_close(*chunk);
                self.replication.removals.begin(*chunk, &meta, self.now.mono);
            }
        }
        self.ask_to_withdraw();
    }

    fn ask_to_withdraw(&mut self) {
        let mut asks: BTreeMap<ServerNum, Vec<WithdrawChunk>> = BTreeMap::new();
        for (chunk, job) in &self.replication.removals.jobs {
            let waits = !self.has_withdrawn(job) && job.asked.is_none() && !job.ending;
            let meta = self.state.chunks.get(*chunk).filter(|meta| waits && meta.leaving == Some(job.server));
            if let Some(meta) = meta {
                let config = ConfigNum(meta.config.0 + 1);
                let ask = WithdrawChunk { chunk: *chunk, version: meta.version, config };
                asks.entry(job.server).or_default().push(ask);
            }
        }
        let term = self.term();
        for (server, all) in asks {
            let Some(process) = self.process(server) else { continue };
            for part in all.chunks(COMMAND_BATCH) {
                let request = Withdraw { term, chunks: part.to_vec() };
                let asked = Asked::Withdraw { process, chunks: part.to_vec() };
                if self.call(server, &request, asked, CALL_DEADLINE_MS, self.state.applied) {
                    for ask in part {
                        if let Some(job) = self.replication.removals.jobs.get_mut(&ask.chunk) {
                            job.asked = Some(process);
                        }
                    }
                }
            }
        }
    }

    /// Whether the process that runs now serves nothing more.
    fn has_withdrawn(&self, job: &Job) -> bool {
        job.withdrawn.is_some() && job.withdrawn == self.process(job.server)
    }

    /// A member serves nothing of these chunks any more, or does not say so.
    pub(crate) fn withdrew(
        &mut self,
        process: Process,
        chunks: &[WithdrawChunk],
        result: Result<Withdrawn, Status>,
    ) {
        let results = result.map(|withdrawn| withdrawn.results).unwrap_or_default();
        for (at, asked) in chunks.iter().enumerate() {
            let Some(meta) = self.state.chunks.get(asked.chunk) else { continue };
            let current = (meta.version, meta.config.0 + 1) == (asked.version, asked.config.0);
            let Some(job) = self.replication.removals.jobs.get_mut(&asked.chunk) else { continue };
            if !current || job.asked != Some(process) {
                continue;
            }
            job.asked = None;
            match results.get(at) {
                Some(Status::Ok) => job.withdrawn = Some(process),
                // It has no file that it could refuse to write: a recovery goes on without it.
                Some(Status::NoChunk) => {
                    let server = job.server;
                    self.replication.removals.forget(asked.chunk);
                    self.exclude(asked.chunk, server);
                }
                Some(_) | None => {}
            }
        }
        self.end_departures();
    }

    fn end_departures(&mut self) {
        let now = self.now.mono;
        let mut left = Vec::new();
        let mut late = Vec::new();
        for (chunk, job) in &self.replication.removals.jobs {
            let meta = self.state.chunks.get(*chunk).filter(|meta| meta.leaving == Some(job.server));
            let Some(meta) = meta.filter(|_| !job.ending) else { continue };
            let gone = self.has_withdrawn(job)
                || self.is_fenced(*chunk, job.at, job.server)
                || planted!(LeaveUnfenced);
            match self.departure(*chunk, job.server).filter(|_| gone) {
                Some(departure) => left.push(departure),
                None if now.ms_since(job.since) > WITHDRAW_MAX_MS => late.push((*chunk, meta)),
                None => {}
            }
        }
        for (chunk, meta) in late {
            self.recover_anyway(chunk, &meta);
        }
        if !left.is_empty() && self.propose_own(Command::Left { left: left.clone() }) {
            for departure in left {
                if let Some(job) = self.replication.removals.jobs.get_mut(&departure.chunk) {
                    job.ending = true;
                }
            }
        }
    }

    /// Members have left: the others are told, and then it.
    pub(crate) fn left_applied(&mut self, index: LogIndex, left: &[Departure]) {
        for Departure { chunk, config, server, .. } in left {
            let Some(job) = self.replication.removals.jobs.remove(chunk) else { continue };
            let meta = self.state.chunks.get(*chunk);
            // Passed over, if a recovery came first.
            let Some(meta) = meta.filter(|meta| {
                meta.is_active() && meta.config.0 == config.0 + 1 && !meta.layout.replicas().contains(*server)
            }) else {
                continue;
            };
            self.replication.confirmed.leave(*chunk, meta.layout.replicas(), job.at);
            let active = self.active_config(*chunk, &meta, Vec::new(), Seq(0));
            self.tell_confirmed(index, &active, meta.layout.replicas(), None);
            let (chunk, version, config) = (*chunk, meta.version, meta.config);
            self.cluster.tell(*server, index, ServerEvent::NotMember { chunk, version, config });
            self.replication.gc.left(*server, chunk, index, self.now.mono);
            self.replication.suspicions.forget(chunk);
            self.replica_event(chunk, ReplicaEvent::Removed { meta: &meta, server: *server });
        }
    }
}
