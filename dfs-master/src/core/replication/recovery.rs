//! Recovery: reconfigures a chunk after a member was lost, restarted or excluded.
//!
//! 1. Log `Recovering(v')`.
//! 2. Fence every reachable member at v'.
//! 3. Choose a base among their replicas.
//! 4. Log `Active(v', c+1)` with the members that equal the base, and notify them.
//!
//! Many chunks share each record and message. After a crash at any step, recovery starts again with v'+1.
//!
//! Invariants:
//! - I7: a member is excluded only once it is fenced: by its own reply, an expired lease, or a new boot that
//!   was never confirmed.
//! - I14: the base is a member of the last active configuration.

mod base;
mod decide;
mod outdated;
mod member_state;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{COMMAND_BATCH, Fence, FenceAnswer, FenceChunk, Fenced, OpRecord, ReplicaClass};
use dfs_proto::ids::{BootId, ChunkId, ChunkVersion, LogIndex, Seq, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::base::{Base, choose, most_alike};
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::Asked;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Activation, Command};

pub(crate) use self::member_state::MemberStanding;

/// Recoveries that a scan keeps under way; more wait for the next pass. Those that somebody waits for
/// are not bounded by it.
const BACKGROUND_JOBS_MAX: usize = 2048;

/// The process that is asked, and that an answer counts for: one that comes late, after the server was started
/// again, says nothing of what the next process has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Process {
    server: ServerNum,
    boot: BootId,
    incarnation: Incarnation,
}

/// What is known of a chunk's members since it was fenced.
#[derive(Clone, Debug)]
struct Asking {
    version: ChunkVersion,
    /// The record that says so.
    index: LogIndex,
    since: Micros,
    asked: BTreeSet<ServerNum>,
    answers: BTreeMap<ServerNum, (Process, FenceAnswer)>,
    /// Processes that serve nothing older any more by their own word, and can't say what they hold: the disk does not
    /// answer, or is full.
    mute: BTreeMap<ServerNum, Process>,
    /// What it held when it was fenced is on its disk.
    synced: Option<Process>,
}

/// The configuration to come.
#[derive(Clone, Debug)]
struct Plan {
    version: ChunkVersion,
    members: Vec<Process>,
    /// Members of the configuration before that are not in this one, but for those that have no file.
    left: Vec<ServerNum>,
    /// Some member has a file.
    filled: bool,
    ops: Vec<OpRecord>,
    seq: Seq,
    /// The base's kernel rebooted, or nobody has a file any more.
    lossy: bool,
}

#[derive(Clone, Debug)]
enum Phase {
    /// To be logged with the next batch.
    Starting,
    /// Its record is proposed.
    Logged(ChunkVersion),
    Asking(Asking),
    /// The base syncs what it has, and settles blocks that are torn on every survivor.
    Reconciling {
        asking: Asking,
        base: Process,
    },
    /// The dismissal of the member at this place is proposed.
    Dismissing(usize),
    /// Its second record is proposed.
    Activating(Plan),
}

impl Phase {
    /// What the members were asked, while answers count.
    fn asking_mut(&mut self) -> Option<&mut Asking> {
        match self {
            Phase::Asking(asking) | Phase::Reconciling { asking, .. } => Some(asking),
            Phase::Starting | Phase::Logged(_) | Phase::Dismissing(_) | Phase::Activating(_) => None,
        }
    }
}

/// Recoveries under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recovery {
    jobs: BTreeMap<ChunkId, Phase>,
    starting: BTreeSet<ChunkId>,
    decided: BTreeMap<ChunkId, Activation>,
    /// Members to be left out although they live, and whether it is only that they have no room for a write.
    excluded: BTreeMap<ChunkId, BTreeMap<ServerNum, bool>>,
    /// Chunks whose bad blocks an operator has given up: they become zeros.
    zeroing: BTreeSet<ChunkId>,
}

impl Recovery {
    #[must_use]
    pub(crate) fn is_running(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    /// Returns how many more recoveries a scan may start.
    #[must_use]
    pub(crate) fn background_room(&self) -> usize {
        BACKGROUND_JOBS_MAX.saturating_sub(self.jobs.len())
    }

    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.jobs.remove(&chunk);
        self.starting.remove(&chunk);
        self.decided.remove(&chunk);
        self.excluded.remove(&chunk);
        self.zeroing.remove(&chunk);
    }

    /// What a member answered that is the same process still.
    pub(super) fn answer_of(&self, chunk: ChunkId, server: ServerNum) -> Option<(&Process, &FenceAnswer)> {
        let Phase::Asking(asking) = self.jobs.get(&chunk)? else { return None };
        asking.answers.get(&server).map(|(process, answer)| (process, answer))
    }

    pub(crate) fn zero_bad_blocks(&mut self, chunk: ChunkId) {
        self.zeroing.insert(chunk);
    }

    /// Drops a member's refusal of the fence, so that it is asked again.
    pub(super) fn ask_again(&mut self, chunk: ChunkId, server: ServerNum) {
        if let Some(Phase::Asking(asking)) = self.jobs.get_mut(&chunk)
            && matches!(asking.answers.get(&server), Some((_, FenceAnswer::Refused(_))))
        {
            asking.answers.remove(&server);
        }
    }

    fn start(&mut self, chunk: ChunkId) {
        if let std::collections::btree_map::Entry::Vacant(job) = self.jobs.entry(chunk) {
            job.insert(Phase::Starting);
            self.starting.insert(chunk);
        }
    }

    fn restart(&mut self, chunk: ChunkId) {
        self.jobs.insert(chunk, Phase::Starting);
        self.starting.insert(chunk);
    }

    /// Members of the chunk to be left out.
    fn left_out(&self, chunk: ChunkId) -> BTreeSet<ServerNum> {
        self.excluded.get(&chunk).into_iter().flat_map(|excluded| excluded.keys()).copied().collect()
    }

    /// Those of them that are not as good as any other.
    fn unfit(&self, chunk: ChunkId) -> BTreeSet<ServerNum> {
        let excluded = self.excluded.get(&chunk).into_iter().flatten();
        excluded.filter(|(_, is_full)| !**is_full).map(|(server, _)| *server).collect()
    }
}

impl Core {
    /// Somebody waits for the chunk: recovers it if that is needed and can begin now.
    pub(crate) fn recover_on_demand(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        self.request_reports(chunk, meta);
        if !self.replication.recovery.is_running(chunk)
            && self.needs_recovery(chunk, meta)
            && self.can_recover(chunk, meta)
        {
            self.replication.recovery.start(chunk);
        }
    }

    /// The chunk has other members now: whatever was asked of those before is void.
    pub(crate) fn recover_anew(&mut self, chunk: ChunkId) {
        self.replication.recovery.forget(chunk);
        self.replication.recovery.start(chunk);
    }

    /// The chunk needs a new version although its members are well.
    pub(crate) fn recover_anyway(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if self.can_recover(chunk, meta) {
            self.replication.recovery.start(chunk);
        }
    }

    /// A scan found that the chunk needs it.
    pub(crate) fn recover_in_background(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let room = self.replication.recovery.background_room() > 0;
        if room && !self.replication.recovery.is_running(chunk) && self.can_recover(chunk, meta) {
            self.replication.recovery.start(chunk);
        }
    }

    /// A replica is lost, corrupt or out of its peers' reach: the chunk goes on without it.
    pub(super) fn exclude(&mut self, chunk: ChunkId, server: ServerNum) {
        self.leave_out(chunk, server, false);
    }

    /// A member has no room for a write: the chunk goes on without it, if enough others have the same bytes.
    pub(super) fn exclude_full(&mut self, chunk: ChunkId, server: ServerNum) {
        self.leave_out(chunk, server, true);
    }

    fn leave_out(&mut self, chunk: ChunkId, server: ServerNum, is_full: bool) {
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

    /// Logs what is ready to be logged.
    pub(crate) fn recovery_pump(&mut self) {
        while !self.replication.recovery.starting.is_empty() {
            let batch: Vec<ChunkId> =
                self.replication.recovery.starting.iter().take(COMMAND_BATCH).copied().collect();
            let generation = self.generation();
            let versioned = batch.iter().filter_map(|chunk| {
                let meta = self.state.chunks.get(*chunk)?;
                let fence = meta.fence();
                Some((*chunk, if planted!(SameVersion) { fence } else { fence.raised(generation) }))
            });
            let chunks: Vec<_> = versioned.collect();
            if !self.propose_own(Command::Recovering { chunks: chunks.clone() }) {
                break;
            }
            let recovery = &mut self.replication.recovery;
            for chunk in &batch {
                recovery.starting.remove(chunk);
                recovery.jobs.remove(chunk);
            }
            for (chunk, version) in chunks {
                recovery.jobs.insert(chunk, Phase::Logged(version));
            }
        }
        while !self.replication.recovery.decided.is_empty() {
            let decided = self.replication.recovery.decided.iter().take(COMMAND_BATCH);
            let chunks: Vec<Activation> = decided.map(|(_, activation)| activation.clone()).collect();
            if !self.propose_own(Command::Activate { chunks: chunks.clone() }) {
                break;
            }
            for activation in chunks {
                self.replication.recovery.decided.remove(&activation.chunk);
            }
        }
    }

    /// Chunks are fenced in the log: their members are asked.
    pub(crate) fn recovering_applied(&mut self, index: LogIndex, chunks: &[(ChunkId, ChunkVersion)]) {
        let since = self.now.mono;
        let mut to_ask = Vec::new();
        for (chunk, version) in chunks {
            self.learners_lost(*chunk);
            self.replication.removals.forget(*chunk);
            self.replication.finalizer.opened(*chunk, index);
            let (asked, answers, mute) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
            let asking = Asking { version: *version, index, since, asked, answers, mute, synced: None };
            if let Some(phase) = self.replication.recovery.jobs.get_mut(chunk)
                && matches!(phase, Phase::Logged(logged) if logged == version)
            {
                *phase = Phase::Asking(asking);
                to_ask.push(*chunk);
            }
        }
        self.ask(&to_ask);
    }

    /// Asks every member that can be reached and has not answered, many chunks in a message.
    fn ask(&mut self, chunks: &[ChunkId]) {
        let mut by_server: BTreeMap<ServerNum, Vec<(ChunkId, ChunkVersion)>> = BTreeMap::new();
        let mut index = LogIndex(0);
        for chunk in chunks {
            let Some(meta) = self.state.chunks.get(*chunk) else { continue };
            let Some(Phase::Asking(asking)) = self.replication.recovery.jobs.get_mut(chunk) else { continue };
            for server in meta.layout.replicas().iter() {
                let live = self.cluster.servers().get(server);
                let reachable = live.is_some_and(|live| live.is_reachable() && live.boot.is_some());
                if reachable && !asking.answers.contains_key(&server) && asking.asked.insert(server) {
                    by_server.entry(server).or_default().push((*chunk, asking.version));
                    index = index.max(asking.index);
                }
            }
        }
        let term = self.term();
        for (server, all) in by_server {
            for part in all.chunks(COMMAND_BATCH) {
                let fence = |(chunk, version): &(ChunkId, ChunkVersion)| FenceChunk {
                    chunk: *chunk,
                    version: *version,
                };
                let Some(process) = self.process(server) else { continue };
                let request = Fence { term, chunks: part.iter().map(fence).collect() };
                let asked = Asked::Fence { process, chunks: part.to_vec() };
                self.call(server, &request, asked, COMMAND_DEADLINE_MS, index);
            }
        }
    }

    /// What runs on the server now.
    pub(super) fn process(&self, server: ServerNum) -> Option<Process> {
        let live = self.cluster.servers().get(server)?;
        Some(Process { server, boot: live.boot?, incarnation: live.incarnation })
    }

    /// A server answered a FENCE, or did not.
    pub(crate) fn fenced(
        &mut self,
        process: Process,
        chunks: &[(ChunkId, ChunkVersion)],
        result: Result<Fenced, Status>,
    ) {
        let server = process.server;
        let current = self.process(server) == Some(process);
        let is_restored = self.cluster.servers().get(server).is_some_and(|live| live.is_restored);
        let mut answers = result.map(|fenced| fenced.answers).unwrap_or_default().into_iter();
        for (chunk, version) in chunks {
            let answer = answers.next();
            let job = self.replication.recovery.jobs.get_mut(chunk);
            let Some(asking) = job.and_then(Phase::asking_mut) else { continue };
            if asking.version != *version {
                continue;
            }
            asking.asked.remove(&server);
            let answer = answer.filter(|_| current);
            // It has fenced the chunk in memory before it began to wait for its disk.
            if let Some(FenceAnswer::Refused(Status::Deadline | Status::NoSpace)) = answer {
                asking.mute.insert(server, process);
            }
            if let Some(mut answer) = answer.filter(is_final) {
                if let FenceAnswer::Holds(state) = &mut answer
                    && is_restored
                    && state.class == ReplicaClass::Restarted
                {
                    // The kernel is the same, and the disk is not what it had.
                    state.class = ReplicaClass::Rebooted;
                }
                let is_lost = match answer {
                    FenceAnswer::Refused(Status::DiskFailed) => true,
                    // A chunk that was never synced may have no file yet, or have lost it in a power cut.
                    FenceAnswer::Missing | FenceAnswer::Refused(Status::NoChunk) => {
                        self.state.chunks.get(*chunk).is_some_and(|meta| meta.synced)
                    }
                    FenceAnswer::Holds(_) | FenceAnswer::Refused(_) => false,
                };
                asking.answers.insert(server, (process, answer));
                if is_lost {
                    self.note_failure(*chunk, server);
                }
            }
            self.decide(*chunk);
        }
    }

    /// Asks again who did not answer, and goes on with what is there.
    pub(crate) fn recovery_tick(&mut self) {
        self.report_failures();
        let mut waiting = Vec::new();
        let mut over = Vec::new();
        for (chunk, phase) in &self.replication.recovery.jobs {
            match phase {
                Phase::Asking(_) => waiting.push(*chunk),
                Phase::Reconciling { base, .. } if self.process(base.server) != Some(*base) => {
                    over.push(*chunk)
                }
                Phase::Starting
                | Phase::Logged(_)
                | Phase::Reconciling { .. }
                | Phase::Dismissing(_)
                | Phase::Activating(_) => {}
            }
        }
        for chunk in over {
            // Its answer would come with the deadline, and from a process that is gone.
            if let Some(Phase::Reconciling { asking, .. }) = self.replication.recovery.jobs.remove(&chunk) {
                self.replication.recovery.jobs.insert(chunk, Phase::Asking(asking));
                waiting.push(chunk);
            }
        }
        for chunk in &waiting {
            self.drop_old_answers(*chunk);
        }
        self.ask(&waiting);
        waiting.iter().for_each(|chunk| self.decide(*chunk));
        let excluded: Vec<ChunkId> = self.replication.recovery.excluded.keys().copied().collect();
        for chunk in excluded {
            match self.state.chunks.get(chunk) {
                Some(meta) => self.recover_on_demand(chunk, &meta),
                None => self.replication.recovery.forget(chunk),
            }
        }
    }

    /// An answer of a process that has ended says nothing of the next one.
    fn drop_old_answers(&mut self, chunk: ChunkId) {
        let Some(Phase::Asking(asking)) = self.replication.recovery.jobs.get_mut(&chunk) else { return };
        let servers = self.cluster.servers();
        let current = |process: &Process| {
            servers.get(process.server).is_some_and(|live| live.incarnation == process.incarnation)
        };
        asking.answers.retain(|_, (process, _)| current(process));
    }
}

/// Whether an answer says what there is, and not that it could not be found out in time.
fn is_final(answer: &FenceAnswer) -> bool {
    !matches!(
        answer,
        FenceAnswer::Refused(
            Status::Deadline
                | Status::Overloaded
                | Status::NotServing
                | Status::Disconnected
                | Status::NoSpace
        )
    )
}
