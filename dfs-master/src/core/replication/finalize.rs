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

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::{COMMAND_BATCH, Close, CloseAnswer, CloseChunk, Closed};
use dfs_proto::ids::{ChunkId, ChunkVersion, LogIndex, OpenNum, Seq, ServerNum, SessionId};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::awaited::Awaited;
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::Asked;
use crate::core::io::After;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{BlockCount, CloseDone, Command};

/// Chunks waited for to stay idle; a scan names the others again. With the default delay, 8,700 a second can be finalized.
const IDLE_MAX: usize = 1 << 18;
/// Closes under way at once: a wave of them is a batch of each primary.
const JOBS_MAX: usize = COMMAND_BATCH;
/// A close that failed is tried again after this.
const AGAIN_MS: u64 = 10_000;
/// What becomes due meanwhile goes together: many chunks cost a disk one sync of all that it has, few cost it a
/// flush of its cache for each.
const GATHER_MS: u64 = 1_000;
/// While a server is busier than this, in permille, few are closed at a time.
const BUSY_PERMILLE: u16 = 700;
const JOBS_WHILE_BUSY: usize = 32;

/// What a close is of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Opening {
    pub(crate) version: ChunkVersion,
    pub(crate) open_num: OpenNum,
}

#[derive(Clone, Debug)]
struct Job {
    of: Opening,
    since: Micros,
    /// Members that have not answered.
    waits: BTreeSet<ServerNum>,
    /// The secondaries were asked.
    spread: bool,
    /// What the primary has.
    held: Option<(u128, Seq)>,
    why: Why,
}

/// Why a chunk is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Why {
    /// Nobody writes it.
    Idle,
    /// It is closed only to go: its file is being written.
    Hole,
    /// What may still be under way to it is to be over.
    Unsettled,
    /// A snapshot or a copy-on-write waits for it, or a quota needs its block count.
    Demanded,
    /// It is closed, and what its headers say of the file is old.
    Noted,
}

/// Who was given the right to write a chunk since all of it was last on the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Writers {
    Nobody,
    One(SessionId),
    Several,
}

/// Chunks that nobody writes, and when they are due.
#[derive(Clone, Debug, Default)]
struct Idle {
    due: BTreeMap<ChunkId, Micros>,
    /// The same in the order in which they are due: looked at on every tick.
    order: BTreeSet<(Micros, ChunkId)>,
}

impl Idle {
    /// The first time that is said counts. Whether the chunk is among them.
    fn add(&mut self, chunk: ChunkId, due: Micros) -> bool {
        let known = self.due.contains_key(&chunk);
        let room = self.due.len() < IDLE_MAX;
        if room && !known {
            self.due.insert(chunk, due);
            self.order.insert((due, chunk));
        }
        known || room
    }

    fn remove(&mut self, chunk: ChunkId) {
        if let Some(due) = self.due.remove(&chunk) {
            self.order.remove(&(due, chunk));
        }
    }

    fn take_due(&mut self, now: Micros) -> Option<ChunkId> {
        let (_, chunk) = *self.order.first().filter(|(due, _)| *due <= now)?;
        self.remove(chunk);
        Some(chunk)
    }
}

/// Closes under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct Closing {
    idle: Idle,
    jobs: BTreeMap<ChunkId, Job>,
    awaited: Awaited,
    /// When the next ones may begin.
    next: Micros,
    /// Members may refuse the opening that the log names: the next writer gets another.
    tried: BTreeSet<ChunkId>,
    /// Closed chunks whose members are to be told of their file anew.
    noted_wrong: BTreeSet<ChunkId>,
    /// Openings whose records may not be on the disk yet.
    opened: BTreeMap<ChunkId, LogIndex>,
    /// For open chunks, as far as this leader has seen it all.
    writers: BTreeMap<ChunkId, Writers>,
    /// Chunks that only a membership change has reopened. No client has had a write capability since they were finalized.
    reconfigured: BTreeSet<ChunkId>,
    /// Replicas that differed although every member called them whole, since this leader began.
    diverged: u64,
}

impl Closing {
    /// A chunk is closed, or gone.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        self.begin_anew(chunk);
        self.writers.remove(&chunk);
        self.awaited.forget(chunk);
        self.reconfigured.remove(&chunk);
    }

    fn begin_anew(&mut self, chunk: ChunkId) {
        self.idle.remove(chunk);
        self.jobs.remove(&chunk);
        self.tried.remove(&chunk);
        self.noted_wrong.remove(&chunk);
    }

    /// What the members of a closed chunk keep of its file is old. Whether there is room to remember it.
    pub(crate) fn tell_anew(&mut self, chunk: ChunkId, now: Micros) -> bool {
        let added = self.idle.add(chunk, now);
        if added {
            self.noted_wrong.insert(chunk);
        }
        added
    }

    /// All that was ever written to the chunk is on its members' disks.
    pub(super) fn all_is_synced(&mut self, chunk: ChunkId) {
        self.writers.insert(chunk, Writers::Nobody);
    }

    /// Whether others than `session` may have written to an open chunk what is not on its members' disks.
    #[must_use]
    pub(crate) fn others_wrote(&self, chunk: ChunkId, session: SessionId) -> bool {
        match self.writers.get(&chunk) {
            Some(Writers::Nobody) => false,
            Some(Writers::One(writer)) => *writer != session,
            Some(Writers::Several) | None => true,
        }
    }

    /// The record at `index` has opened the chunk anew: its members refuse nothing.
    pub(crate) fn opened(&mut self, chunk: ChunkId, index: LogIndex) {
        self.begin_anew(chunk);
        self.opened.insert(chunk, index);
    }

    /// The record at `index` has opened the chunk anew, if it was closed.
    pub(super) fn may_be_opened(&mut self, chunk: ChunkId, index: LogIndex) {
        self.opened.insert(chunk, index);
    }

    /// Somebody is about to write it.
    pub(super) fn touched(&mut self, chunk: ChunkId, session: SessionId) {
        self.idle.remove(chunk);
        self.reconfigured.remove(&chunk);
        if let Some(writers) = self.writers.get_mut(&chunk) {
            *writers = match *writers {
                Writers::Nobody => Writers::One(session),
                Writers::One(writer) if writer == session => Writers::One(session),
                Writers::One(_) | Writers::Several => Writers::Several,
            };
        }
    }

    /// Whether members may refuse writes of the opening that the log names.
    fn is_refused(&self, chunk: ChunkId) -> bool {
        self.tried.contains(&chunk)
    }

    /// Nobody writes the chunk now. Whether there is room to remember it.
    pub(super) fn seen_idle(&mut self, chunk: ChunkId, due: Micros) -> bool {
        self.idle.add(chunk, due)
    }

    /// Nobody writes the chunk, and it is to be closed with the next ones.
    fn hurry(&mut self, chunk: ChunkId, now: Micros) {
        self.idle.remove(chunk);
        self.idle.add(chunk, now);
    }

    #[must_use]
    pub(crate) fn is_closing(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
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
    /// Whether nobody writes the chunk, or could without asking first.
    pub(crate) fn is_idle(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.can_close(chunk, meta)
            && (!self.coherence.grants().is_written(meta.ino) || self.state.is_immutable(chunk, meta))
    }

    /// Whether the chunk can be closed now, though somebody may have to ask for another opening of it then.
    pub(crate) fn can_close(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        meta.open
            && meta.is_active()
            && meta.learners.is_empty()
            && meta.leaving.is_none()
            && self.may_hold_bytes(chunk, meta)
            && !self.replication.finalizer.is_closing(chunk)
            && !self.replication.recovery.is_running(chunk)
            && self.coherence.sessions().all_spoke()
            && self.state.ns.intent(meta.ino).is_none()
    }

    /// Whether something may have been written to an open chunk that its file has. Of all that writers have put between two
    /// commits of a size, the log calls only the last chunk written.
    pub(crate) fn may_hold_bytes(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        meta.synced || meta.written || self.state.is_committed(chunk, meta)
    }

    /// Returns whether a client may have a valid write capability for an open chunk, or unsynced writes in it.
    pub(crate) fn may_be_written(&self, chunk: ChunkId) -> bool {
        let closing = &self.replication.finalizer;
        closing.writers.get(&chunk) != Some(&Writers::Nobody) && !closing.reconfigured.contains(&chunk)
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

    /// A writer needs another opening of the chunk.
    pub(crate) fn must_reopen(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        !meta.open || self.replication.finalizer.is_refused(chunk)
    }

    /// What a capability to write has to wait for.
    pub(crate) fn after_opening(&self, chunk: ChunkId) -> After {
        self.replication.finalizer.opened.get(&chunk).map_or(After::Now, |index| self.after_durable(*index))
    }

    pub(crate) fn close_tick(&mut self) {
        let durable = self.engine.log().durable;
        self.replication.finalizer.opened.retain(|_, index| *index > durable);
        self.replication.finalizer.awaited.expire(self.now.mono);
        // Those that a mount waits for do not keep a wave of others from beginning.
        let under_way =
            self.replication.finalizer.jobs.values().any(|job| matches!(job.why, Why::Idle | Why::Noted));
        if self.engine.hold().stands() || under_way {
            return;
        }
        let now = self.now.mono;
        if now < self.replication.finalizer.next {
            return;
        }
        let busy =
            self.cluster.servers().iter().any(|(_, live)| live.load.utilisation_permille > BUSY_PERMILLE);
        let most = if busy { JOBS_WHILE_BUSY } else { JOBS_MAX };
        let idle = &mut self.replication.finalizer.idle;
        let due: Vec<ChunkId> = std::iter::from_fn(|| idle.take_due(now)).take(most).collect();
        if due.is_empty() {
            return;
        }
        if busy || due.len() < JOBS_MAX {
            self.replication.finalizer.next = now.plus_ms(GATHER_MS);
        }
        let mut asks: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        for chunk in due {
            let Some(meta) = self.state.chunks.get(chunk) else { continue };
            let Some(why) = self.why_to_close(chunk, &meta) else { continue };
            match self.begin_close(chunk, &meta, why) {
                Some(primary) => asks.entry(primary).or_default().push(chunk),
                None => {
                    self.replication.finalizer.seen_idle(chunk, now.plus_ms(AGAIN_MS));
                }
            }
        }
        self.ask_to_close(asks);
    }

    fn why_to_close(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<Why> {
        let noted_wrong = !meta.open && self.replication.finalizer.noted_wrong.contains(&chunk);
        if noted_wrong { Some(Why::Noted) } else { self.is_idle(chunk, meta).then_some(Why::Idle) }
    }

    /// The primary, which is to be asked first, if all members are there to be asked.
    pub(crate) fn begin_close(&mut self, chunk: ChunkId, meta: &ChunkMeta, why: Why) -> Option<ServerNum> {
        let primary = meta.layout.replicas().primary().filter(|_| self.all_serve(chunk, meta, None))?;
        let of = Opening { version: meta.version, open_num: meta.open_num };
        let job = Job {
            of,
            since: self.now.mono,
            waits: meta.layout.replicas().iter().collect(),
            spread: false,
            held: None,
            why,
        };
        self.replication.finalizer.jobs.insert(chunk, job);
        Some(primary)
    }

    /// Starts to finalize chunks although they may have writers. Starts a recovery where one must come first.
    pub(crate) fn finalize_now(&mut self, chunks: impl IntoIterator<Item = ChunkId>) {
        let mut asks: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        for chunk in chunks {
            let Some(meta) = self.state.chunks.get(chunk).filter(|_| !self.engine.hold().stands()) else {
                continue;
            };
            match self
                .can_close(chunk, &meta)
                .then(|| self.begin_close(chunk, &meta, Why::Demanded))
                .flatten()
            {
                Some(primary) => asks.entry(primary).or_default().push(chunk),
                None => self.recover_on_demand(chunk, &meta),
            }
        }
        self.ask_to_close(asks);
    }

    pub(crate) fn ask_to_close(&mut self, asks: BTreeMap<ServerNum, Vec<ChunkId>>) {
        let term = self.term();
        for (server, all) in asks {
            for part in all.chunks(COMMAND_BATCH) {
                let mut named: Vec<(ChunkId, Opening)> = Vec::with_capacity(part.len());
                let mut chunks = Vec::with_capacity(part.len());
                for chunk in part {
                    let Some(Job { of, held, why, .. }) = self.replication.finalizer.jobs.get(chunk) else {
                        continue;
                    };
                    let (of, seq, anew) = (*of, held.map(|(_, seq)| seq), *why == Why::Noted);
                    let ino = self.state.chunks.get(*chunk).map(|meta| meta.ino);
                    let note = ino.and_then(|ino| self.note_of(ino));
                    if !anew {
                        self.replication.finalizer.tried.insert(*chunk);
                    }
                    let Opening { version, open_num } = of;
                    chunks.push(CloseChunk { chunk: *chunk, version, open_num, seq, note, anew });
                    named.push((*chunk, of));
                }
                let request = Close { term, chunks };
                let asked = Asked::Close { server, chunks: named.clone() };
                if !self.call(server, &request, asked, COMMAND_DEADLINE_MS, self.state.applied) {
                    named.iter().for_each(|(chunk, _)| self.close_failed(*chunk));
                }
            }
        }
    }

    /// A close under way is in vain.
    pub(super) fn end_close(&mut self, chunk: ChunkId) {
        if self.replication.finalizer.jobs.contains_key(&chunk) {
            self.close_failed(chunk);
        }
    }

    /// Members may have closed it; the scan finds it again.
    pub(crate) fn close_failed(&mut self, chunk: ChunkId) {
        self.replication.finalizer.jobs.remove(&chunk);
        let due = self.now.mono.plus_ms(AGAIN_MS);
        self.replication.finalizer.seen_idle(chunk, due);
    }

    pub(crate) fn closed(
        &mut self,
        server: ServerNum,
        chunks: &[(ChunkId, Opening)],
        result: Result<Closed, Status>,
    ) {
        let failure = result.as_ref().err().copied();
        let mut answers = result.map(|closed| closed.answers).unwrap_or_default().into_iter();
        let mut asks: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        let (mut done, mut holes, mut counts) = (Vec::new(), Vec::new(), Vec::new());
        for (chunk, of) in chunks {
            let answer = answers.next();
            let Some(job) = self.replication.finalizer.jobs.get_mut(chunk).filter(|job| job.of == *of) else {
                continue;
            };
            let Some(CloseAnswer::Closed { digest, seq, blocks }) = answer else {
                log::debug!("chunk {chunk}: {server} refused to finalize it: {answer:?}");
                self.close_failed(*chunk);
                match (answer, failure) {
                    // The log calls it written, by a size that reaches there: nobody else may ever ask for it.
                    (Some(CloseAnswer::Refused(Status::NoChunk)), _) => self.missing(*chunk, server),
                    (Some(CloseAnswer::Refused(status)), _) | (_, Some(status)) => {
                        self.member_failed_to_finalize(*chunk, server, status);
                    }
                    _ => {}
                }
                continue;
            };
            let held = *job.held.get_or_insert((digest, seq));
            let (why, empty) = (job.why, is_of_nothing(digest));
            job.waits.remove(&server);
            if held.1 != seq {
                log::warn!(
                    chunk:%, server:%;
                    "a replica was finalized at write {seq} but its primary at {}; starting recovery", held.1
                );
                self.close_failed(*chunk);
            } else if held.0 != digest {
                self.replicas_differ(*chunk, server);
            } else if why == Why::Hole && !empty {
                self.close_failed(*chunk);
            } else if job.waits.is_empty() {
                let all = CloseDone { chunk: *chunk, version: of.version, open_num: of.open_num, digest };
                match why {
                    Why::Unsettled if empty => {
                        // It would go if it were closed, but somebody may be about to repeat a write. All members
                        // refuse what was sent before, which is what matters here.
                        self.coherence.settle_chunk(*chunk);
                        self.close_failed(*chunk);
                    }
                    Why::Noted => self.replication.finalizer.forget(*chunk),
                    Why::Hole => holes.push(all),
                    Why::Idle if empty && self.becomes_hole(*chunk) => holes.push(all),
                    Why::Idle | Why::Unsettled | Why::Demanded => {
                        // A replica that was never written has no file, and reports no count.
                        let blocks = blocks.or((empty && why == Why::Demanded).then_some(0));
                        counts.extend(blocks.map(|blocks| BlockCount {
                            chunk: *chunk,
                            open_num: of.open_num,
                            blocks,
                        }));
                        done.push(all);
                    }
                }
            } else if !job.spread {
                job.spread = true;
                for other in &job.waits {
                    asks.entry(*other).or_default().push(*chunk);
                }
            }
        }
        self.ask_to_close(asks);
        self.log_counts(counts);
        if !done.is_empty() && !self.propose_own(Command::CloseChunks { chunks: done.clone() }) {
            done.iter().for_each(|done| self.close_failed(done.chunk));
        }
        if !holes.is_empty() && !self.propose_own(Command::DropHoles { chunks: holes.clone() }) {
            holes.iter().for_each(|hole| self.close_failed(hole.chunk));
        }
    }

    /// Whether an empty chunk is so because its writers made it so, and is in one place alone.
    fn becomes_hole(&self, chunk: ChunkId) -> bool {
        let meta = self.state.chunks.get(chunk);
        meta.is_some_and(|meta| meta.lossy == ChunkVersion(0) && !self.state.is_immutable(chunk, &meta))
    }

    /// Members that have the same writes have not the same bytes.
    fn replicas_differ(&mut self, chunk: ChunkId, server: ServerNum) {
        self.replication.finalizer.diverged += 1;
        log::error!(
            chunk:%, server:%;
            "a replica differs from its primary although both applied every write; starting recovery"
        );
        self.close_failed(chunk);
        if let Some(meta) = self.state.chunks.get(chunk) {
            self.recover_anyway(chunk, &meta);
        }
    }

    /// Chunks are closed in the log.
    pub(crate) fn close_applied(&mut self, chunks: &[CloseDone]) {
        for done in chunks {
            let meta = self.state.chunks.get(done.chunk);
            if meta.is_some_and(|meta| !meta.open && meta.open_num == done.open_num) {
                self.replication.finalizer.forget(done.chunk);
                self.coherence.settle_chunk(done.chunk);
            } else {
                self.close_failed(done.chunk);
            }
        }
    }

    /// Logs those that change something. Where the log takes none, files go on counting holes as blocks.
    pub(crate) fn log_counts(&mut self, counts: impl IntoIterator<Item = BlockCount>) {
        let news = counts.into_iter().filter(|count| !self.state.miscounted(count).is_empty());
        let chunks: Vec<BlockCount> = news.collect();
        if !chunks.is_empty() {
            self.propose_own(Command::CountBlocks { chunks });
        }
    }
}
