//! Recovery: reconfigures a chunk after a member was lost, restarted or excluded.
//!
//! 1. Log `Recovering(v')`.
//! 2. Fence every reachable member at v'.
//! 3. Choose a base among their replicas, and compare the others with it ([`equality`], [`contents`]).
//! 4. Log `Active(v', c+1)` with the members that equal the base, and notify them.
//!
//! Many chunks share each record and message. After a crash at any step, recovery starts again with v'+1.
//!
//! Invariants:
//! - I7: a member is excluded only once it is fenced: by its own reply, an expired lease, or a new boot that
//!   was never confirmed.
//! - I14: the base is a member of the last active configuration.

mod base;
mod contents;
mod decide;
mod equality;
mod outdated;
mod parked;
mod member_state;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::ConflictId;
use dfs_proto::control::{
    COMMAND_BATCH, Fence, FenceAnswer, FenceChunk, Fenced, OpRecord, ReplicaClass, ReplicaState,
};
use dfs_proto::ids::{BootId, ChunkId, ChunkVersion, Generation, LogIndex, Seq, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::base::{Base, choose, most_identical};
use self::contents::Contents;
use self::parked::Parked;
use super::fragments::PieceFault;
use super::{Context, Replication, context};
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Activation, Command};
use crate::core::state::comparison::Dispute;

pub(crate) use self::contents::BlocksCall;
pub(crate) use self::member_state::MemberState;

/// Most recoveries that a scan keeps in progress. Others wait for the next pass. Recoveries on demand are not limited.
const BACKGROUND_JOBS_MAX: usize = 2048;

/// The server process that a request went to. A late reply that arrives after a restart says nothing about the replicas
/// of the new process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Process {
    pub(super) server: ServerNum,
    boot: BootId,
    incarnation: Incarnation,
}

/// The chunks to fence on each server, with their new versions.
type Fences = BTreeMap<ServerNum, Vec<(ChunkId, ChunkVersion)>>;

/// The progress of fencing a chunk's members.
#[derive(Clone, Debug, Default)]
struct Fencing {
    version: ChunkVersion,
    /// The record that logged `version`.
    index: LogIndex,
    since: Micros,
    outstanding: BTreeSet<ServerNum>,
    replies: BTreeMap<ServerNum, (Process, FenceAnswer)>,
    /// Processes that have confirmed the fence but cannot report their replica, because the disk is stalled or full.
    stalled: BTreeMap<ServerNum, Process>,
    /// The process that has synced its replica since it was fenced.
    synced: Option<Process>,
    contents: Contents,
}

/// The next configuration.
#[derive(Clone, Debug, Default)]
struct Plan {
    version: ChunkVersion,
    members: Vec<Process>,
    /// Members of the previous configuration that are excluded, except those without a file.
    left: Vec<ServerNum>,
    /// Some member has a file.
    has_file: bool,
    ops: Vec<OpRecord>,
    seq: Seq,
    /// Acknowledged data may be lost: the base's kernel rebooted, no member has a file any more, or bad blocks were zeroed.
    lossy: bool,
    /// The disputes whose winning blocks are on all members.
    repaired: Vec<(ConflictId, Dispute)>,
    /// All members were compared by content.
    is_compared: bool,
    /// Members differ, but their conflict could not be logged.
    is_contested: bool,
}

#[derive(Clone, Debug)]
enum Phase {
    /// Waits to be logged with the next batch.
    Starting,
    /// The `Recovering` record is proposed.
    Logged(ChunkVersion),
    /// The members are being fenced, or their replicas compared.
    Fencing(Fencing),
    /// The base syncs its replica, and resolves blocks that are torn on every survivor.
    Reconciling { fencing: Fencing, base: Process },
    /// The dismissal of the member at this position is proposed.
    Dismissing(usize),
    /// The `Activate` record is proposed.
    Activating(Plan),
}

impl Phase {
    /// Returns the fencing state, in the phases that accept replies.
    fn fencing_mut(&mut self) -> Option<&mut Fencing> {
        match self {
            Phase::Fencing(fencing) | Phase::Reconciling { fencing, .. } => Some(fencing),
            Phase::Starting | Phase::Logged(_) | Phase::Dismissing(_) | Phase::Activating(_) => None,
        }
    }
}

/// Recoveries in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recovery {
    jobs: BTreeMap<ChunkId, Phase>,
    parked: Parked,
    starting: BTreeSet<ChunkId>,
    decided: BTreeMap<ChunkId, Activation>,
    /// Live members to exclude. The flag is set if the only reason is a lack of space.
    excluded: BTreeMap<ChunkId, BTreeMap<ServerNum, bool>>,
    /// Chunks for which an operator has accepted data loss. Their bad blocks become zeros.
    zeroing: BTreeSet<ChunkId>,
    /// The size of the replicas that each server is hashing.
    hashed_bytes: BTreeMap<ServerNum, u64>,
}

impl Recovery {
    #[must_use]
    pub(crate) fn is_running(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    /// Returns how many more recoveries a scan may start.
    #[must_use]
    pub(crate) fn background_capacity(&self) -> usize {
        BACKGROUND_JOBS_MAX.saturating_sub(self.jobs.len() - self.parked.job_count())
    }

    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.jobs.remove(&chunk);
        self.parked.remove(chunk);
        self.starting.remove(&chunk);
        self.decided.remove(&chunk);
        self.excluded.remove(&chunk);
        self.zeroing.remove(&chunk);
    }

    /// Returns a member's reply to the fence, and the process that sent it.
    pub(super) fn reply_of(&self, chunk: ChunkId, server: ServerNum) -> Option<(&Process, &FenceAnswer)> {
        let Phase::Fencing(fencing) = self.jobs.get(&chunk)? else { return None };
        fencing.replies.get(&server).map(|(process, reply)| (process, reply))
    }

    /// Drops a member's refusal of the fence, so that the request is repeated.
    pub(super) fn retry_fence(&mut self, chunk: ChunkId, server: ServerNum) {
        if let Some(Phase::Fencing(fencing)) = self.jobs.get_mut(&chunk)
            && matches!(fencing.replies.get(&server), Some((_, FenceAnswer::Refused(_))))
        {
            fencing.replies.remove(&server);
        }
    }

    fn start(&mut self, chunk: ChunkId) {
        if let std::collections::btree_map::Entry::Vacant(job) = self.jobs.entry(chunk) {
            job.insert(Phase::Starting);
            self.parked.remove(chunk);
            self.starting.insert(chunk);
        }
    }

    fn restart(&mut self, chunk: ChunkId) {
        self.jobs.insert(chunk, Phase::Starting);
        self.starting.insert(chunk);
    }

    /// Returns the chunks whose next configuration lacks `server`, and is not applied yet.
    fn activating_without(&self, server: ServerNum) -> impl Iterator<Item = ChunkId> {
        let lacks =
            move |phase: &Phase| matches!(phase, Phase::Activating(plan) if plan.left.contains(&server));
        self.jobs.iter().filter(move |(_, phase)| lacks(phase)).map(|(chunk, _)| *chunk)
    }

    /// Returns the members to exclude.
    fn to_exclude(&self, chunk: ChunkId) -> BTreeSet<ServerNum> {
        self.excluded.get(&chunk).into_iter().flat_map(|excluded| excluded.keys()).copied().collect()
    }

    /// Returns the members to exclude for a reason other than a lack of space.
    fn unfit(&self, chunk: ChunkId) -> BTreeSet<ServerNum> {
        let excluded = self.excluded.get(&chunk).into_iter().flatten();
        excluded.filter(|(_, is_full)| !**is_full).map(|(server, _)| *server).collect()
    }

    fn fencing_at(&mut self, id: ConflictId) -> Option<&mut Fencing> {
        self.jobs.get_mut(&id.chunk)?.fencing_mut().filter(|fencing| fencing.version == id.version)
    }

    /// Returns the new versions of the next batch of starting recoveries, without the chunks that were deleted.
    fn next_versions(&self, state: &State, generation: Generation) -> Vec<(ChunkId, ChunkVersion)> {
        let versioned = self.starting.iter().take(COMMAND_BATCH).filter_map(|chunk| {
            let fence = state.chunks.get(*chunk)?.fence();
            Some((*chunk, if planted!(SameVersion) { fence } else { fence.raised(generation) }))
        });
        versioned.collect()
    }

    /// Dequeues the batch for which [`Self::next_versions`] has returned `chunks`.
    fn versions_proposed(&mut self, chunks: Vec<(ChunkId, ChunkVersion)>) {
        for chunk in std::iter::from_fn(|| self.starting.pop_first()).take(COMMAND_BATCH) {
            self.jobs.remove(&chunk);
        }
        self.jobs.extend(chunks.into_iter().map(|(chunk, version)| (chunk, Phase::Logged(version))));
    }

    /// Advances the recovery that has proposed `version`, which record `index` holds. Returns whether there is one.
    fn begin_fencing(&mut self, chunk: ChunkId, version: ChunkVersion, index: LogIndex, now: Micros) -> bool {
        let job = self.jobs.get_mut(&chunk);
        let Some(phase) = job.filter(|phase| matches!(phase, Phase::Logged(logged) if *logged == version))
        else {
            return false;
        };
        *phase = Phase::Fencing(Fencing { version, index, since: now, ..Fencing::default() });
        true
    }

    /// Marks the fences that are due as outstanding. Returns them, and the last record that they depend on.
    fn take_fences(&mut self, cx: &Context<'_>, chunks: &[ChunkId]) -> (Fences, LogIndex) {
        let mut by_server = Fences::new();
        let mut index = LogIndex(0);
        for chunk in chunks {
            let Some(meta) = cx.state.chunks.get(*chunk) else { continue };
            let Some(Phase::Fencing(fencing)) = self.jobs.get_mut(chunk) else { continue };
            for server in meta.layout.replicas().iter() {
                let reachable = cx.is_reachable(server);
                if reachable && !fencing.replies.contains_key(&server) && fencing.outstanding.insert(server) {
                    by_server.entry(server).or_default().push((*chunk, fencing.version));
                    index = index.max(fencing.index);
                }
            }
        }
        (by_server, index)
    }

    /// Returns the recoveries that wait for fences, after dropping what they know of earlier processes.
    fn waiting_jobs(&mut self, cx: &Context<'_>) -> Vec<ChunkId> {
        let mut waiting = self.parked.next_jobs();
        let mut orphaned = Vec::new();
        for (chunk, phase) in &self.jobs {
            match phase {
                Phase::Fencing(_) if self.parked.has_job(*chunk) => {}
                Phase::Fencing(_) => waiting.push(*chunk),
                Phase::Reconciling { base, .. } if cx.process(base.server) != Some(*base) => {
                    orphaned.push(*chunk)
                }
                _ => {}
            }
        }
        for chunk in orphaned {
            // The base's process has exited. Do not wait for the call's deadline.
            if let Some(Phase::Reconciling { fencing, .. }) = self.jobs.remove(&chunk) {
                self.jobs.insert(chunk, Phase::Fencing(fencing));
                waiting.push(chunk);
            }
        }
        let incarnation = |server| cx.cluster.servers().get(server).map(|live| live.incarnation);
        for chunk in &waiting {
            // Replies from earlier incarnations say nothing about the current one.
            if let Some(Phase::Fencing(fencing)) = self.jobs.get_mut(chunk) {
                fencing.replies.retain(|_, (asked, _)| incarnation(asked.server) == Some(asked.incarnation));
            }
        }
        waiting
    }
}

impl Context<'_> {
    fn generation(&self) -> Generation {
        self.state.cluster.map_or(self.config.generation, |cluster| cluster.generation)
    }

    fn is_reachable(&self, server: ServerNum) -> bool {
        self.cluster.servers().get(server).is_some_and(|live| live.is_reachable())
    }

    /// Returns the server's current process.
    pub(super) fn process(&self, server: ServerNum) -> Option<Process> {
        let live = self.cluster.servers().get(server)?;
        Some(Process { server, boot: live.boot?, incarnation: live.incarnation })
    }
}

impl Replication {
    /// Makes the chunk's next recovery replace its unrecoverable blocks with zeros.
    pub(crate) fn zero_bad_blocks(&mut self, chunk: ChunkId) {
        self.recovery.zeroing.insert(chunk);
    }

    /// Restarts the recovery of a chunk whose members have changed, and discards all earlier replies.
    pub(crate) fn restart_recovery(&mut self, chunk: ChunkId) {
        self.recovery.remove_chunk(chunk);
        self.recovery.start(chunk);
    }

    /// Records a member's reply to a fence, or its absence. Returns whether the recovery still awaited it.
    fn record_fence_reply(
        &mut self,
        cx: &Context<'_>,
        process: Process,
        id: ConflictId,
        reply: Option<FenceAnswer>,
    ) -> bool {
        let Some(fencing) = self.recovery.fencing_at(id) else { return false };
        let server = process.server;
        fencing.outstanding.remove(&server);
        let reply = reply.filter(|_| cx.process(server) == Some(process));
        // The server fenced the chunk in memory before it began to wait for its disk.
        if let Some(FenceAnswer::Refused(Status::Deadline | Status::NoSpace)) = reply {
            fencing.stalled.insert(server, process);
        }
        let Some(mut reply) = reply.filter(is_final) else { return true };
        if let FenceAnswer::Holds(state) = &mut reply {
            let is_restored = cx.cluster.servers().get(server).is_some_and(|live| live.is_restored);
            if is_restored && state.class == ReplicaClass::Restarted {
                // The kernel is the same, but the restored disk has lost data.
                state.class = ReplicaClass::Rebooted;
            }
            if let Some(meta) = cx.state.chunks.get(id.chunk) {
                state.version = data_version(state, &meta, cx.generation());
            }
        }
        let is_lost = match reply {
            FenceAnswer::Refused(Status::DiskFailed) => true,
            // A chunk that was never synced may have no file yet, or have lost it in a power cut.
            FenceAnswer::Missing | FenceAnswer::Refused(Status::NoChunk) => {
                cx.state.chunks.get(id.chunk).is_some_and(|meta| meta.synced)
            }
            FenceAnswer::Holds(_) | FenceAnswer::Refused(_) => false,
        };
        fencing.replies.insert(server, (process, reply));
        if is_lost {
            self.failures.note_unreadable(id.chunk, server);
        }
        true
    }
}

impl Core {
    /// Starts a recovery for a chunk that a request waits for, if it needs one and can complete it.
    pub(crate) fn recover_on_demand(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        self.request_reports(chunk, meta);
        if !self.replication.recovery.is_running(chunk)
            && !self.replicas().is_shelved(chunk, meta)
            && self.replicas().needs_recovery(chunk, meta)
        {
            self.recover_anyway(chunk, meta);
        }
    }

    /// Starts a recovery for a chunk that needs a new version although its members are healthy.
    pub(crate) fn recover_anyway(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if self.replicas().can_recover(chunk, meta) {
            self.replication.recovery.start(chunk);
        }
    }

    /// Starts a recovery that a scan has found necessary, unless too many are running.
    pub(crate) fn recover_in_background(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let has_capacity = self.replication.recovery.background_capacity() > 0;
        let is_new = !self.replication.recovery.is_running(chunk) && !self.replicas().is_shelved(chunk, meta);
        if has_capacity && is_new {
            self.recover_anyway(chunk, meta);
        }
    }

    /// Excludes a replica that is lost, corrupt or unreachable for its peers.
    pub(super) fn exclude(&mut self, chunk: ChunkId, server: ServerNum) {
        self.mark_excluded(chunk, server, false);
    }

    /// Excludes a member that has no space for a write, if enough others have the same data.
    pub(super) fn exclude_full(&mut self, chunk: ChunkId, server: ServerNum) {
        self.mark_excluded(chunk, server, true);
    }

    fn mark_excluded(&mut self, chunk: ChunkId, server: ServerNum, is_full: bool) {
        if self.piece_failed(chunk, server, PieceFault::Failed) {
            return;
        }
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        if meta.learners.contains(&server) {
            self.drop_learner(chunk, server);
        } else if meta.layout.replicas().contains(server) && meta.layout.replicas().len() > 1 {
            let excluded = self.replication.recovery.excluded.entry(chunk).or_default();
            *excluded.entry(server).or_insert(is_full) &= is_full;
            self.recover_on_demand(chunk, &meta);
        } else if meta.layout.replicas().contains(server) {
            log::error!(chunk:%, server:%; "the only replica is lost or corrupt; see `dfs damaged`");
        }
    }

    /// Proposes the pending `Recovering` and `Activate` records.
    pub(crate) fn recovery_pump(&mut self) {
        while !self.replication.recovery.starting.is_empty() {
            let chunks = self.replication.recovery.next_versions(&self.state, self.generation());
            if !self.propose_own(Command::Recovering { chunks: chunks.clone() }) {
                break;
            }
            self.replication.recovery.versions_proposed(chunks);
        }
        while !self.replication.recovery.decided.is_empty() {
            let chunks: Vec<Activation> =
                self.replication.recovery.decided.values().take(COMMAND_BATCH).cloned().collect();
            if !self.propose_own(Command::Activate { chunks: chunks.clone() }) {
                break;
            }
            for activation in chunks {
                self.replication.recovery.decided.remove(&activation.chunk);
            }
        }
    }

    /// Handles an applied `Recovering` record by fencing the members.
    pub(crate) fn recovering_applied(&mut self, index: LogIndex, chunks: &[(ChunkId, ChunkVersion)]) {
        let mut to_fence = Vec::new();
        for &(chunk, version) in chunks {
            self.learners_lost(chunk);
            self.replication.removals.remove_chunk(chunk);
            self.replication.finalizer.opened(chunk, index);
            if self.replication.recovery.begin_fencing(chunk, version, index, self.now.mono) {
                to_fence.push(chunk);
            }
        }
        self.send_fences(&to_fence);
    }

    /// Sends a batched FENCE to every reachable member that has not replied.
    fn send_fences(&mut self, chunks: &[ChunkId]) {
        let (by_server, index) = self.replication.recovery.take_fences(context!(self), chunks);
        let term = self.term();
        for (server, all) in by_server {
            for part in all.chunks(COMMAND_BATCH) {
                let fence = |&(chunk, version): &(ChunkId, ChunkVersion)| FenceChunk { chunk, version };
                let Some(process) = self.replicas().process(server) else { continue };
                let request = Fence { term, chunks: part.iter().map(fence).collect() };
                let pending_call = PendingCall::Fence { process, chunks: part.to_vec() };
                self.call(server, &request, pending_call, COMMAND_DEADLINE_MS, index);
            }
        }
    }

    /// Handles the reply to a FENCE, or its failure.
    pub(crate) fn fenced(
        &mut self,
        process: Process,
        chunks: &[(ChunkId, ChunkVersion)],
        result: Result<Fenced, Status>,
    ) {
        let mut replies = result.map(|fenced| fenced.answers).unwrap_or_default().into_iter();
        for &(chunk, version) in chunks {
            let id = ConflictId { chunk, version };
            if self.replication.record_fence_reply(context!(self), process, id, replies.next()) {
                self.decide(chunk);
            }
        }
    }

    /// Repeats unanswered fences, and advances the recoveries that have enough replies.
    pub(crate) fn recovery_tick(&mut self) {
        self.report_failures();
        let waiting = self.replication.recovery.waiting_jobs(context!(self));
        self.send_fences(&waiting);
        waiting.iter().for_each(|chunk| self.decide(*chunk));
        let excluded: Vec<ChunkId> = self.replication.recovery.excluded.keys().copied().collect();
        for chunk in excluded {
            match self.state.chunks.get(chunk) {
                Some(meta) => self.recover_on_demand(chunk, &meta),
                None => self.replication.recovery.remove_chunk(chunk),
            }
        }
    }
}

/// Returns the version to which a member's data belongs. A replica votes only among those of its version, so a recovery that was
/// interrupted on its server must not make it look newer or older than the others.
fn data_version(state: &ReplicaState, meta: &ChunkMeta, generation: Generation) -> ChunkVersion {
    // A restarted server reports its last fence. Lower versions above the active one come from records that a restored log lacks.
    let is_fence = state.version >= meta.version.raised(generation);
    // The member has missed only an `Active` event, because nothing was written since the finalization.
    let has_missed_no_write =
        state.version < meta.version && state.class == ReplicaClass::Intact && meta.content_epoch().is_some();
    if is_fence || has_missed_no_write { meta.version } else { state.version }
}

/// Returns whether a reply describes the replica, rather than a transient failure to inspect it.
fn is_final(reply: &FenceAnswer) -> bool {
    use Status::{Deadline, Disconnected, NoSpace, NotServing, Overloaded};
    !matches!(reply, FenceAnswer::Refused(Deadline | Overloaded | NotServing | Disconnected | NoSpace))
}
