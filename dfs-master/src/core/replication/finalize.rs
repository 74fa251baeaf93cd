//! Finalizes ("closes") idle chunks.
//!
//! First the primary, then the other members refuse writes of the current write epoch, sync their replicas
//! and report a digest. If all digests match, the log records the chunk as finalized with that digest. A
//! chunk that has only holes leaves its file instead (see `fs::holes`).
//!
//! A finalized replica is confirmed by its header alone, so a restart needs recoveries only for chunks that
//! were being written.
//!
//! Invariant (I10): once finalization has begun, the next write capability has a higher write epoch, which is
//! durably logged first. Otherwise a lost log tail would make valid data look corrupt.

pub(crate) mod abandoned;
mod awaited;
mod waves;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::{COMMAND_BATCH, Close, CloseAnswer, CloseChunk, Closed};
use dfs_proto::ids::{ChunkId, ChunkVersion, LogIndex, OpenNum, Seq, ServerNum, SessionId};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::awaited::Awaited;
use self::waves::Idle;
use super::{ByServer, Context, ReplicaView, Replication, context};
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::io::After;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{BlockCount, Command, FinalizedChunk};
use crate::core::state::durability::DurabilityCommand;
use crate::core::state::storage::StorageCommand;

/// Delay before a failed finalization is retried.
const RETRY_MS: u64 = 10_000;
/// This many finalized chunks are logged without waiting for the tick.
const RECORD_CHUNKS: usize = 2048;

/// The version and write epoch that a finalization applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct WriteEpoch {
    pub(crate) version: ChunkVersion,
    pub(crate) open_num: OpenNum,
}

#[derive(Clone, Debug, Default)]
struct Job {
    epoch: WriteEpoch,
    since: Micros,
    /// Members that have not replied.
    pending: BTreeSet<ServerNum>,
    /// The request was sent to the secondaries.
    sent_to_secondaries: bool,
    /// The primary's digest and last sequence number.
    primary_state: Option<(u128, Seq)>,
    /// The end of the members' data, if one has reported it.
    extent: Option<u32>,
    why: FinalizeReason,
    /// A wave started it, so its record can wait for the next tick.
    is_in_wave: bool,
    /// What to log, from the last member's reply until the record is proposed.
    result: Option<(FinalizedChunk, Option<BlockCount>)>,
}

/// Why a chunk is finalized.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum FinalizeReason {
    /// It has no writer.
    #[default]
    Idle,
    /// It is finalized only to be dropped as a hole, while its file is being written.
    Hole,
    /// An abandoned write may still be in flight, and must be refused.
    AbandonedWrite,
    /// A snapshot or a copy-on-write waits for it, or a quota needs its block count.
    Demanded,
    /// It is already finalized, but its back-references are outdated.
    BackrefUpdate,
}

/// The sessions that have received a write capability since the chunk was last fully synced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Writers {
    None,
    One(SessionId),
    Several,
}

/// Finalizations that are queued or in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Finalizer {
    idle: Idle,
    jobs: BTreeMap<ChunkId, Job>,
    /// The chunks whose jobs have got a result since the last record. A job that was cancelled since has taken its result along.
    complete: Vec<ChunkId>,
    awaited: BTreeMap<ChunkId, Awaited>,
    /// Chunks whose members may refuse writes of the logged write epoch. The next writer gets a new one.
    tried: BTreeSet<ChunkId>,
    /// Finalized chunks whose members need new back-references.
    outdated_backrefs: BTreeSet<ChunkId>,
    /// The records that began write epochs and may not be durable yet.
    opened: BTreeMap<ChunkId, LogIndex>,
    /// The records that finalized chunks and may not be durable yet.
    finalized: BTreeMap<ChunkId, LogIndex>,
    /// The writers of each open chunk, if this leader has seen them all.
    writers: BTreeMap<ChunkId, Writers>,
    /// Chunks that only a membership change has reopened. No client has had a write capability since they were finalized.
    reconfigured: BTreeSet<ChunkId>,
    /// Replicas that differed although all members reported them as intact, since this leader's election.
    diverged: u64,
}

impl Finalizer {
    /// Drops the state of a chunk that is finalized or deleted.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.reset(chunk);
        self.writers.remove(&chunk);
        self.awaited.remove(&chunk);
        self.reconfigured.remove(&chunk);
    }

    fn reset(&mut self, chunk: ChunkId) {
        self.idle.remove(chunk);
        self.jobs.remove(&chunk);
        self.tried.remove(&chunk);
        self.outdated_backrefs.remove(&chunk);
    }

    /// Queues new back-references for a finalized chunk. Returns false if the queue is full.
    pub(crate) fn schedule_backref_update(&mut self, chunk: ChunkId, now: Micros) -> bool {
        let added = self.idle.add(chunk, now);
        if added {
            self.outdated_backrefs.insert(chunk);
        }
        added
    }

    /// Records that all writes to the chunk are on its members' disks.
    pub(crate) fn note_synced(&mut self, chunk: ChunkId) {
        self.writers.insert(chunk, Writers::None);
    }

    /// Returns whether an open chunk may have unsynced writes from sessions other than `session`.
    #[must_use]
    pub(crate) fn others_wrote(&self, chunk: ChunkId, session: SessionId) -> bool {
        match self.writers.get(&chunk) {
            Some(Writers::None) => false,
            Some(Writers::One(writer)) => *writer != session,
            Some(Writers::Several) | None => true,
        }
    }

    /// Records that record `index` began a new write epoch, whose writes no member refuses.
    pub(crate) fn opened(&mut self, chunk: ChunkId, index: LogIndex) {
        self.reset(chunk);
        self.opened.insert(chunk, index);
    }

    /// Records that record `index` began a new write epoch if the chunk was finalized.
    pub(super) fn may_be_opened(&mut self, chunk: ChunkId, index: LogIndex) {
        self.opened.insert(chunk, index);
    }

    /// Records the chunks that the record at `index` may have finalized.
    pub(crate) fn note_finalized(&mut self, command: &Command, index: LogIndex) {
        let chunks = match command {
            Command::FinalizeChunks { chunks } => chunks.iter().map(|done| done.chunk).collect(),
            Command::Unshare(unshare) => vec![unshare.own],
            Command::Storage(StorageCommand::Adopt { chunk, .. }) => vec![*chunk],
            Command::Durability(DurabilityCommand::Adopt(adoption)) => vec![adoption.chunk],
            _ => return,
        };
        self.finalized.extend(chunks.into_iter().map(|chunk| (chunk, index)));
    }

    /// Returns whether no power cut can undo the chunk's last finalization. The chunk could otherwise be written again in the
    /// same write epoch (C2).
    pub(crate) fn is_durably_finalized(&self, chunk: ChunkId, durable: LogIndex) -> bool {
        self.finalized.get(&chunk).is_none_or(|index| *index <= durable)
    }

    /// Records that the session is about to write the chunk.
    pub(crate) fn note_writer(&mut self, chunk: ChunkId, session: SessionId) {
        self.idle.remove(chunk);
        self.reconfigured.remove(&chunk);
        if let Some(writers) = self.writers.get_mut(&chunk) {
            *writers = match *writers {
                Writers::None => Writers::One(session),
                Writers::One(writer) if writer == session => Writers::One(session),
                Writers::One(_) | Writers::Several => Writers::Several,
            };
        }
    }

    /// Queues an idle chunk. Returns false if the queue is full.
    pub(crate) fn schedule(&mut self, chunk: ChunkId, due: Micros) -> bool {
        self.idle.add(chunk, due)
    }

    /// Queues an idle chunk for the next wave.
    pub(crate) fn schedule_now(&mut self, chunk: ChunkId, now: Micros) {
        self.idle.remove(chunk);
        self.idle.add(chunk, now);
    }

    #[must_use]
    pub(crate) fn is_finalizing(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    /// Returns the end of the data of a chunk that is being finalized.
    pub(crate) fn extent(&self, chunk: ChunkId) -> Option<u32> {
        self.jobs.get(&chunk)?.extent
    }

    #[must_use]
    pub(crate) fn diverged(&self) -> u64 {
        self.diverged
    }

    /// Records a member's reply, or its absence.
    fn replied(
        &mut self,
        state: &State,
        (chunk, epoch): (ChunkId, WriteEpoch),
        server: ServerNum,
        reply: Option<CloseAnswer>,
    ) -> Progress {
        let Some(job) = self.jobs.get_mut(&chunk).filter(|job| job.epoch == epoch) else {
            return Progress::Wait;
        };
        let Some(CloseAnswer::Closed { digest, seq, blocks, extent }) = reply else {
            log::debug!("chunk {chunk}: {server} refused to finalize it: {reply:?}");
            let status = if let Some(CloseAnswer::Refused(status)) = reply { Some(status) } else { None };
            return Progress::Refused(status);
        };
        let (primary_digest, primary_seq) = *job.primary_state.get_or_insert((digest, seq));
        job.pending.remove(&server);
        job.extent = job.extent.max(extent);
        if primary_seq != seq {
            log::warn!(
                chunk:%, server:%;
                "a replica was finalized at write {seq} but its primary at {primary_seq}; starting recovery"
            );
            return Progress::Failed;
        }
        let (WriteEpoch { version, open_num }, empty) = (epoch, is_of_nothing(digest));
        let all = FinalizedChunk { chunk, version, open_num, digest };
        match job.why {
            _ if primary_digest != digest => Progress::Differs,
            FinalizeReason::Hole if !empty => Progress::Failed,
            _ if !job.pending.is_empty() && job.sent_to_secondaries => Progress::Wait,
            _ if !job.pending.is_empty() => {
                job.sent_to_secondaries = true;
                Progress::Secondaries(job.pending.iter().copied().collect())
            }
            // Finalizing would drop the empty chunk, but a client may be about to retry a write.
            FinalizeReason::AbandonedWrite if empty => Progress::WritesRefused,
            FinalizeReason::BackrefUpdate => Progress::Updated,
            FinalizeReason::Hole => Progress::Hole(all),
            FinalizeReason::Idle if empty && becomes_hole(state, chunk) => Progress::Hole(all),
            FinalizeReason::Idle | FinalizeReason::AbandonedWrite | FinalizeReason::Demanded => {
                // A replica that was never written has no file, and reports no count.
                let blocks = blocks.or((empty && job.why == FinalizeReason::Demanded).then_some(0));
                job.result = Some((all, blocks.map(|blocks| BlockCount { chunk, open_num, blocks })));
                self.complete.push(chunk);
                Progress::Finalized { is_due: !job.is_in_wave || self.complete.len() >= RECORD_CHUNKS }
            }
        }
    }

    /// Drops the write epochs and finalizations that are durable, and the chunks that are no longer awaited.
    fn expire(&mut self, durable: LogIndex, now: Micros) {
        self.opened.retain(|_, index| *index > durable);
        self.finalized.retain(|_, index| *index > durable);
        self.awaited.retain(|_, entry| !entry.is_expired(now));
    }

    /// Returns whether a client may have a valid write capability for an open chunk, or unsynced writes in it.
    pub(crate) fn may_be_written(&self, chunk: ChunkId) -> bool {
        self.writers.get(&chunk) != Some(&Writers::None) && !self.reconfigured.contains(&chunk)
    }

    /// Notes the finalized chunks that a membership change is about to reopen. Call it before the command is applied.
    pub(crate) fn note_reconfigured(&mut self, state: &State, command: &Command) {
        let chunks = match command {
            Command::Recovering { chunks } => chunks.iter().map(|(chunk, _)| *chunk).collect(),
            Command::CommitLearner { chunk, .. } => vec![*chunk],
            _ => return,
        };
        let finalized =
            chunks.into_iter().filter(|chunk| state.chunks.get(*chunk).is_some_and(|meta| !meta.open));
        self.reconfigured.extend(finalized);
    }

    /// Returns whether a writer needs a new write epoch.
    pub(crate) fn must_reopen(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        // A recovery admits no writer anyway, and an adoption would take a further epoch for a write.
        let has_contents = meta.content_epoch().is_some() && meta.is_active() && !planted!(ContentEpochKept);
        !meta.open || has_contents || self.tried.contains(&chunk)
    }

    /// Cancels the chunk's finalization, if one is in progress.
    pub(super) fn cancel_finalize(&mut self, chunk: ChunkId, now: Micros) {
        if self.jobs.contains_key(&chunk) {
            self.finalize_failed(chunk, now);
        }
    }

    /// Ends a failed finalization and schedules a retry. Some members may have finalized their replicas.
    pub(crate) fn finalize_failed(&mut self, chunk: ChunkId, now: Micros) {
        self.jobs.remove(&chunk);
        self.schedule(chunk, now.plus_ms(RETRY_MS));
    }
}

/// The next step of a finalization after a member's reply.
#[derive(Debug)]
enum Progress {
    /// Further replies are outstanding, or this one is outdated.
    Wait,
    /// The primary has replied, so these members are next.
    Secondaries(Vec<ServerNum>),
    /// The finalization must be retried.
    Failed,
    /// The member has not finalized its replica, with its reason if it gave one.
    Refused(Option<Status>),
    /// The member applied the same writes as the primary, but has another digest.
    Differs,
    /// All members refuse the abandoned writes of a chunk that stays open.
    WritesRefused,
    /// All members have their new back-references.
    Updated,
    /// The chunk is empty, and leaves its file.
    Hole(FinalizedChunk),
    /// The job has its result. `is_due`: the record must not wait for the next tick.
    Finalized { is_due: bool },
}

/// Returns whether an empty chunk can become a hole: it has lost no data, and is not shared.
fn becomes_hole(state: &State, chunk: ChunkId) -> bool {
    let meta = state.chunks.get(chunk);
    meta.is_some_and(|meta| meta.lossy == ChunkVersion(0) && !state.is_immutable(chunk, &meta))
}

impl ReplicaView<'_> {
    /// Returns whether the chunk can be finalized, and no client can write it without a request to the master.
    pub(crate) fn is_idle(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.can_finalize(chunk, meta)
            && (!self.coherence.grants().is_written(meta.ino) || self.state.is_immutable(chunk, meta))
    }

    /// Returns whether the chunk can be finalized now, even if a writer would then have to reopen it.
    pub(crate) fn can_finalize(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        meta.open
            && meta.is_active()
            && meta.learners.is_empty()
            && meta.leaving.is_none()
            && self.state.may_hold_bytes(chunk, meta)
            && !self.replication.finalizer.is_finalizing(chunk)
            && !self.replication.recovery.is_running(chunk)
            && self.coherence.sessions().all_resumed()
            && self.state.ns.intent(meta.ino).is_none()
    }

    fn finalize_reason(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<FinalizeReason> {
        let outdated_backrefs =
            !meta.open && !meta.is_coded() && self.replication.finalizer.outdated_backrefs.contains(&chunk);
        if outdated_backrefs {
            Some(FinalizeReason::BackrefUpdate)
        } else {
            self.is_idle(chunk, meta).then_some(FinalizeReason::Idle)
        }
    }
}

impl Replication {
    /// Creates a finalization job if all members serve. Returns the primary, which gets the first request.
    pub(crate) fn begin_finalize(
        &mut self,
        cx: &Context<'_>,
        chunk: ChunkId,
        meta: &ChunkMeta,
        why: FinalizeReason,
    ) -> Option<ServerNum> {
        let primary =
            meta.layout.replicas().primary().filter(|_| self.view(cx).all_serve(chunk, meta, None))?;
        let epoch = WriteEpoch { version: meta.version, open_num: meta.open_num };
        let pending = meta.layout.replicas().iter().collect();
        self.finalizer.jobs.insert(chunk, Job { epoch, since: cx.now.mono, pending, why, ..Job::default() });
        Some(primary)
    }

    /// Returns a job's write epoch and its order to a member, which may refuse writes from then on.
    fn finalize_order(
        &mut self,
        state: &State,
        chunk: ChunkId,
    ) -> Option<((ChunkId, WriteEpoch), CloseChunk)> {
        let &Job { epoch, primary_state, why, .. } = self.finalizer.jobs.get(&chunk)?;
        let (seq, anew) = (primary_state.map(|(_, seq)| seq), why == FinalizeReason::BackrefUpdate);
        let note = state.chunks.get(chunk).and_then(|meta| self.backref_of(state, meta.ino));
        if !anew {
            self.finalizer.tried.insert(chunk);
        }
        let WriteEpoch { version, open_num } = epoch;
        Some(((chunk, epoch), CloseChunk { chunk, version, open_num, seq, note, anew }))
    }
}

impl Core {
    /// Returns the condition for releasing a write capability: the chunk's write epoch must be durable.
    pub(crate) fn after_write_epoch(&self, chunk: ChunkId) -> After {
        self.replication.finalizer.opened.get(&chunk).map_or(After::Now, |index| self.after_durable(*index))
    }

    pub(crate) fn finalize_tick(&mut self) {
        self.replication.finalizer.expire(self.engine.log().durable, self.now.mono);
        self.log_finalized();
        if !self.engine.hold().is_active() {
            let wave = self.replication.start_wave(context!(self));
            self.send_finalize(wave);
        }
    }

    /// Starts to finalize chunks although they may have writers. Starts a recovery where one must come first.
    pub(crate) fn finalize_now(&mut self, chunks: impl IntoIterator<Item = ChunkId>) {
        self.finalize_now_for(chunks, FinalizeReason::Demanded);
    }

    /// Works like [`Core::finalize_now`]. `Idle` is only for chunks that are idle or cannot be finalized yet.
    pub(crate) fn finalize_now_for(
        &mut self,
        chunks: impl IntoIterator<Item = ChunkId>,
        why: FinalizeReason,
    ) {
        let mut by_server = ByServer::new();
        for chunk in chunks {
            let Some(meta) = self.state.chunks.get(chunk).filter(|_| !self.engine.hold().is_active()) else {
                continue;
            };
            let can_finalize = self.replicas().can_finalize(chunk, &meta);
            let begin = || self.replication.begin_finalize(context!(self), chunk, &meta, why);
            match can_finalize.then(begin).flatten() {
                Some(primary) => by_server.entry(primary).or_default().push(chunk),
                None => self.recover_on_demand(chunk, &meta),
            }
        }
        self.send_finalize(by_server);
    }

    pub(crate) fn send_finalize(&mut self, by_server: ByServer) {
        let term = self.term();
        for (server, all) in by_server {
            for part in all.chunks(COMMAND_BATCH) {
                let order = |chunk: &ChunkId| self.replication.finalize_order(&self.state, *chunk);
                let (named, chunks): (Vec<_>, _) = part.iter().filter_map(order).unzip();
                let pending_call = PendingCall::Finalize { server, chunks: named.clone() };
                let request = Close { term, chunks };
                if !self.call(server, &request, pending_call, COMMAND_DEADLINE_MS, self.state.applied) {
                    named.iter().for_each(|(chunk, _)| self.retry_finalize(*chunk));
                }
            }
        }
    }

    fn retry_finalize(&mut self, chunk: ChunkId) {
        self.replication.finalizer.finalize_failed(chunk, self.now.mono);
    }

    pub(crate) fn finalize_completed(
        &mut self,
        server: ServerNum,
        chunks: &[(ChunkId, WriteEpoch)],
        result: Result<Closed, Status>,
    ) {
        let failure = result.as_ref().err().copied();
        let mut replies = result.map(|closed| closed.answers).unwrap_or_default().into_iter();
        let mut by_server = ByServer::new();
        let (mut holes, mut must_log) = (Vec::new(), false);
        for &(chunk, epoch) in chunks {
            match self.replication.finalizer.replied(&self.state, (chunk, epoch), server, replies.next()) {
                Progress::Wait => {}
                Progress::Secondaries(others) => {
                    others.into_iter().for_each(|other| by_server.entry(other).or_default().push(chunk));
                }
                Progress::Failed => self.retry_finalize(chunk),
                Progress::Refused(refusal) => {
                    self.retry_finalize(chunk);
                    if refusal == Some(Status::NoChunk) {
                        // A committed size marks the chunk as written, and no client may ever request its recovery.
                        self.missing(chunk, server);
                    } else if let Some(status) = refusal.or(failure) {
                        self.member_failed_to_finalize(chunk, server, status);
                    }
                }
                Progress::Differs => self.replicas_differ(chunk, server),
                Progress::WritesRefused => {
                    self.coherence.resolve_abandoned_writes(chunk);
                    self.retry_finalize(chunk);
                }
                Progress::Updated => self.replication.finalizer.remove_chunk(chunk),
                Progress::Hole(hole) => holes.push(hole),
                Progress::Finalized { is_due } => must_log |= is_due,
            }
        }
        self.send_finalize(by_server);
        if must_log {
            self.log_finalized();
        }
        if !holes.is_empty() && !self.propose_own(Command::DropHoles { chunks: holes.clone() }) {
            holes.iter().for_each(|hole| self.retry_finalize(hole.chunk));
        }
    }

    /// Logs the results of all complete jobs in one record.
    fn log_finalized(&mut self) {
        let Finalizer { jobs, complete, .. } = &mut self.replication.finalizer;
        let (done, counts): (Vec<_>, Vec<_>) =
            complete.drain(..).filter_map(|chunk| jobs.get_mut(&chunk)?.result.take()).unzip();
        self.log_counts(counts.into_iter().flatten());
        if !done.is_empty() && !self.propose_own(Command::FinalizeChunks { chunks: done.clone() }) {
            done.iter().for_each(|done| self.retry_finalize(done.chunk));
        }
    }

    /// Starts a recovery for members that applied the same writes but have different digests.
    fn replicas_differ(&mut self, chunk: ChunkId, server: ServerNum) {
        self.retry_finalize(chunk);
        if self.replication.comparisons.is_known_to_differ(chunk) {
            return;
        }
        self.replication.finalizer.diverged += 1;
        log::error!(
            chunk:%, server:%;
            "a replica differs from its primary although both applied every write; starting recovery"
        );
        if let Some(meta) = self.state.chunks.get(chunk) {
            self.recover_anyway(chunk, &meta);
        }
    }

    /// Handles an applied `FinalizeChunks` record.
    pub(crate) fn finalize_applied(&mut self, chunks: &[FinalizedChunk]) {
        // All members have responded. A writer reports each finalization as a failure, and those reports must not add up.
        chunks.iter().for_each(|it| self.replication.suspicions.remove_chunk(it.chunk));
        for done in chunks {
            let meta = self.state.chunks.get(done.chunk);
            if meta.is_some_and(|meta| !meta.open && meta.open_num == done.open_num) {
                self.replication.finalizer.remove_chunk(done.chunk);
                self.coherence.resolve_abandoned_writes(done.chunk);
            } else {
                self.retry_finalize(done.chunk);
            }
        }
    }

    /// Logs the block counts that have changed. If the log refuses the record, the files keep counting holes as blocks.
    pub(crate) fn log_counts(&mut self, counts: impl IntoIterator<Item = BlockCount>) {
        let changed = counts.into_iter().filter(|count| !self.state.miscounted(count).is_empty());
        let chunks: Vec<BlockCount> = changed.collect();
        if !chunks.is_empty() {
            self.propose_own(Command::CountBlocks { chunks });
        }
    }
}
