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
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::awaited::Awaited;
use self::waves::Idle;
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::io::After;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{BlockCount, Command, FinalizedChunk};

/// Delay before a failed finalization is retried.
const RETRY_MS: u64 = 10_000;

/// The version and write epoch that a finalization applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WriteEpoch {
    pub(crate) version: ChunkVersion,
    pub(crate) open_num: OpenNum,
}

#[derive(Clone, Debug)]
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
}

/// Why a chunk is finalized.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FinalizeReason {
    /// It has no writer.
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
    awaited: Awaited,
    /// Chunks whose members may refuse writes of the logged write epoch. The next writer gets a new one.
    tried: BTreeSet<ChunkId>,
    /// Finalized chunks whose members need new back-references.
    outdated_backrefs: BTreeSet<ChunkId>,
    /// The records that began write epochs and may not be durable yet.
    opened: BTreeMap<ChunkId, LogIndex>,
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
        self.awaited.remove_chunk(chunk);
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
    pub(super) fn note_synced(&mut self, chunk: ChunkId) {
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

    /// Records that the session is about to write the chunk.
    pub(super) fn note_writer(&mut self, chunk: ChunkId, session: SessionId) {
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

    /// Returns whether members may refuse writes of the logged write epoch.
    fn is_refused(&self, chunk: ChunkId) -> bool {
        self.tried.contains(&chunk)
    }

    /// Queues an idle chunk. Returns false if the queue is full.
    pub(super) fn schedule(&mut self, chunk: ChunkId, due: Micros) -> bool {
        self.idle.add(chunk, due)
    }

    /// Queues an idle chunk for the next wave.
    fn schedule_now(&mut self, chunk: ChunkId, now: Micros) {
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

    /// Returns whether the chunk must be finalized before its next backfill.
    pub(super) fn defers_backfill(&self, chunk: ChunkId) -> bool {
        self.awaited.defers_backfill(chunk)
    }

    #[must_use]
    pub(crate) fn diverged(&self) -> u64 {
        self.diverged
    }
}

impl Core {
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
            && self.may_hold_bytes(chunk, meta)
            && !self.replication.finalizer.is_finalizing(chunk)
            && !self.replication.recovery.is_running(chunk)
            && self.coherence.sessions().all_resumed()
            && self.state.ns.intent(meta.ino).is_none()
    }

    /// Returns whether an open chunk may contain data of its file. Of the chunks written between two size commits, the
    /// log marks only the last as written.
    pub(crate) fn may_hold_bytes(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let is_expected =
            || self.state.dir_grants.unconfirmed(meta.ino).is_some_and(|pending| pending.chunk == chunk);
        meta.synced || meta.written || self.state.is_committed(chunk, meta) || is_expected()
    }

    /// Returns whether a client may have a valid write capability for an open chunk, or unsynced writes in it.
    pub(crate) fn may_be_written(&self, chunk: ChunkId) -> bool {
        let finalizer = &self.replication.finalizer;
        finalizer.writers.get(&chunk) != Some(&Writers::None) && !finalizer.reconfigured.contains(&chunk)
    }

    /// Notes the finalized chunks that a membership change is about to reopen. Call it before the command is applied.
    pub(crate) fn note_reconfigured(&mut self, command: &Command) {
        let chunks = match command {
            Command::Recovering { chunks } => chunks.iter().map(|(chunk, _)| *chunk).collect(),
            Command::CommitLearner { chunk, .. } => vec![*chunk],
            _ => return,
        };
        let finalized =
            chunks.into_iter().filter(|chunk| self.state.chunks.get(*chunk).is_some_and(|meta| !meta.open));
        self.replication.finalizer.reconfigured.extend(finalized);
    }

    /// Returns whether a writer needs a new write epoch.
    pub(crate) fn must_reopen(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        !meta.open || self.replication.finalizer.is_refused(chunk)
    }

    /// Returns the condition for releasing a write capability: the chunk's write epoch must be durable.
    pub(crate) fn after_write_epoch(&self, chunk: ChunkId) -> After {
        self.replication.finalizer.opened.get(&chunk).map_or(After::Now, |index| self.after_durable(*index))
    }

    pub(crate) fn finalize_tick(&mut self) {
        let durable = self.engine.log().durable;
        self.replication.finalizer.opened.retain(|_, index| *index > durable);
        self.replication.finalizer.awaited.expire(self.now.mono);
        if !self.engine.hold().is_active() {
            self.start_wave();
        }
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

    /// Creates a finalization job if all members serve. Returns the primary, which gets the first request.
    pub(crate) fn begin_finalize(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        why: FinalizeReason,
    ) -> Option<ServerNum> {
        let primary = meta.layout.replicas().primary().filter(|_| self.all_serve(chunk, meta, None))?;
        let epoch = WriteEpoch { version: meta.version, open_num: meta.open_num };
        let job = Job {
            epoch,
            since: self.now.mono,
            pending: meta.layout.replicas().iter().collect(),
            sent_to_secondaries: false,
            primary_state: None,
            extent: None,
            why,
        };
        self.replication.finalizer.jobs.insert(chunk, job);
        Some(primary)
    }

    /// Starts to finalize chunks although they may have writers. Starts a recovery where one must come first.
    pub(crate) fn finalize_now(&mut self, chunks: impl IntoIterator<Item = ChunkId>) {
        let mut by_server: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        for chunk in chunks {
            let Some(meta) = self.state.chunks.get(chunk).filter(|_| !self.engine.hold().is_active()) else {
                continue;
            };
            match self
                .can_finalize(chunk, &meta)
                .then(|| self.begin_finalize(chunk, &meta, FinalizeReason::Demanded))
                .flatten()
            {
                Some(primary) => by_server.entry(primary).or_default().push(chunk),
                None => self.recover_on_demand(chunk, &meta),
            }
        }
        self.send_finalize(by_server);
    }

    pub(crate) fn send_finalize(&mut self, by_server: BTreeMap<ServerNum, Vec<ChunkId>>) {
        let term = self.term();
        for (server, all) in by_server {
            for part in all.chunks(COMMAND_BATCH) {
                let mut named: Vec<(ChunkId, WriteEpoch)> = Vec::with_capacity(part.len());
                let mut chunks = Vec::with_capacity(part.len());
                for chunk in part {
                    let Some(Job { epoch, primary_state, why, .. }) =
                        self.replication.finalizer.jobs.get(chunk)
                    else {
                        continue;
                    };
                    let (epoch, seq, anew) =
                        (*epoch, primary_state.map(|(_, seq)| seq), *why == FinalizeReason::BackrefUpdate);
                    let ino = self.state.chunks.get(*chunk).map(|meta| meta.ino);
                    let note = ino.and_then(|ino| self.backref_of(ino));
                    if !anew {
                        self.replication.finalizer.tried.insert(*chunk);
                    }
                    let WriteEpoch { version, open_num } = epoch;
                    chunks.push(CloseChunk { chunk: *chunk, version, open_num, seq, note, anew });
                    named.push((*chunk, epoch));
                }
                let request = Close { term, chunks };
                let pending_call = PendingCall::Finalize { server, chunks: named.clone() };
                if !self.call(server, &request, pending_call, COMMAND_DEADLINE_MS, self.state.applied) {
                    named.iter().for_each(|(chunk, _)| self.finalize_failed(*chunk));
                }
            }
        }
    }

    /// Cancels the chunk's finalization, if one is in progress.
    pub(super) fn cancel_finalize(&mut self, chunk: ChunkId) {
        if self.replication.finalizer.jobs.contains_key(&chunk) {
            self.finalize_failed(chunk);
        }
    }

    /// Ends a failed finalization and schedules a retry. Some members may have finalized their replicas.
    pub(crate) fn finalize_failed(&mut self, chunk: ChunkId) {
        self.replication.finalizer.jobs.remove(&chunk);
        let due = self.now.mono.plus_ms(RETRY_MS);
        self.replication.finalizer.schedule(chunk, due);
    }

    pub(crate) fn finalize_completed(
        &mut self,
        server: ServerNum,
        chunks: &[(ChunkId, WriteEpoch)],
        result: Result<Closed, Status>,
    ) {
        let failure = result.as_ref().err().copied();
        let mut replies = result.map(|closed| closed.answers).unwrap_or_default().into_iter();
        let mut by_server: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        let (mut done, mut holes, mut counts) = (Vec::new(), Vec::new(), Vec::new());
        for (chunk, epoch) in chunks {
            let reply = replies.next();
            let Some(job) = self.replication.finalizer.jobs.get_mut(chunk).filter(|job| job.epoch == *epoch)
            else {
                continue;
            };
            let Some(CloseAnswer::Closed { digest, seq, blocks, extent }) = reply else {
                log::debug!("chunk {chunk}: {server} refused to finalize it: {reply:?}");
                self.finalize_failed(*chunk);
                match (reply, failure) {
                    // A committed size marks the chunk as written, and no client may ever request its recovery.
                    (Some(CloseAnswer::Refused(Status::NoChunk)), _) => self.missing(*chunk, server),
                    (Some(CloseAnswer::Refused(status)), _) | (_, Some(status)) => {
                        self.member_failed_to_finalize(*chunk, server, status);
                    }
                    _ => {}
                }
                continue;
            };
            let primary_state = *job.primary_state.get_or_insert((digest, seq));
            let (why, empty) = (job.why, is_of_nothing(digest));
            job.pending.remove(&server);
            job.extent = job.extent.max(extent);
            if primary_state.1 != seq {
                log::warn!(
                    chunk:%, server:%;
                    "a replica was finalized at write {seq} but its primary at {}; starting recovery", primary_state.1
                );
                self.finalize_failed(*chunk);
            } else if primary_state.0 != digest {
                self.replicas_differ(*chunk, server);
            } else if why == FinalizeReason::Hole && !empty {
                self.finalize_failed(*chunk);
            } else if job.pending.is_empty() {
                let WriteEpoch { version, open_num, .. } = *epoch;
                let all = FinalizedChunk { chunk: *chunk, version, open_num, digest };
                match why {
                    FinalizeReason::AbandonedWrite if empty => {
                        // Finalizing would drop the empty chunk, but a client may be about to retry a write. It is
                        // enough that all members now refuse earlier writes.
                        self.coherence.resolve_abandoned_writes(*chunk);
                        self.finalize_failed(*chunk);
                    }
                    FinalizeReason::BackrefUpdate => self.replication.finalizer.remove_chunk(*chunk),
                    FinalizeReason::Hole => holes.push(all),
                    FinalizeReason::Idle if empty && self.becomes_hole(*chunk) => holes.push(all),
                    FinalizeReason::Idle | FinalizeReason::AbandonedWrite | FinalizeReason::Demanded => {
                        // A replica that was never written has no file, and reports no count.
                        let blocks = blocks.or((empty && why == FinalizeReason::Demanded).then_some(0));
                        counts.extend(blocks.map(|blocks| BlockCount { chunk: *chunk, open_num, blocks }));
                        done.push(all);
                    }
                }
            } else if !job.sent_to_secondaries {
                job.sent_to_secondaries = true;
                for other in &job.pending {
                    by_server.entry(*other).or_default().push(*chunk);
                }
            }
        }
        self.send_finalize(by_server);
        self.log_counts(counts);
        if !done.is_empty() && !self.propose_own(Command::FinalizeChunks { chunks: done.clone() }) {
            done.iter().for_each(|done| self.finalize_failed(done.chunk));
        }
        if !holes.is_empty() && !self.propose_own(Command::DropHoles { chunks: holes.clone() }) {
            holes.iter().for_each(|hole| self.finalize_failed(hole.chunk));
        }
    }

    /// Returns whether an empty chunk can become a hole: it has lost no data, and is not shared.
    fn becomes_hole(&self, chunk: ChunkId) -> bool {
        let meta = self.state.chunks.get(chunk);
        meta.is_some_and(|meta| meta.lossy == ChunkVersion(0) && !self.state.is_immutable(chunk, &meta))
    }

    /// Starts a recovery for members that applied the same writes but have different digests.
    fn replicas_differ(&mut self, chunk: ChunkId, server: ServerNum) {
        self.finalize_failed(chunk);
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
        for done in chunks {
            let meta = self.state.chunks.get(done.chunk);
            if meta.is_some_and(|meta| !meta.open && meta.open_num == done.open_num) {
                self.replication.finalizer.remove_chunk(done.chunk);
                self.coherence.resolve_abandoned_writes(done.chunk);
            } else {
                self.finalize_failed(done.chunk);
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
