//! Makes a quota's usage exact before a request is refused for it. The request gets `Recovering` meanwhile.
//!
//! Three things make it inexact:
//! - Only chunk servers know a chunk's holes. Until it is finalized, a chunk counts in full up to the end of its file.
//! - Allowances may never be used.
//! - Files that come under the quota may have data that is not committed.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Ino, LogIndex, SessionId};
use dfs_proto::protect::{QuotaNotice, Subject};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, Micros};

use super::Fs;
use super::allowances::{Holder, send_notices};
use super::context::{Action, Context};
use crate::core::Core;
use crate::core::engine::request::Client;
use crate::core::io::ConnId;
use crate::core::state::State;
use crate::core::state::namespace::Namespace;

/// The chunks that one request has finalized at a time.
const CHUNKS_MAX: usize = 1024;
/// Complete scans for one request. Other writers can keep creating chunks.
const SCANS_MAX: u8 = 3;
/// The longest wait. It outlasts the session of a dead client.
const WAIT_MS: u64 = 40_000;
/// A request that knows only an upper bound of its size waits this long for allowances, and not for the last MiB.
const BOUND_WAIT_MS: u64 = 5_000;
const BOUND_SLACK: u64 = 1 << 20;
/// A wait ends when its request was not repeated for this long. Clients retry at least once a second.
const IDLE_MS: u64 = 1_500;
/// A flush is requested this often. A client that has not answered after two requests is taken for an older one, whose
/// background writeback has run by then.
const FLUSH_EVERY_MS: u64 = 1_000;

/// The source of a request, which stays the same when the request is repeated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Requester {
    Client(SessionId, Op),
    Tool(ConnId, Op),
    Leader,
}

impl From<&Client> for Requester {
    fn from(client: &Client) -> Requester {
        Requester::Client(client.session, client.caller.op)
    }
}

/// The bytes that a request needs under each quota.
#[derive(Debug)]
pub(crate) struct Demand {
    pub(crate) requester: Requester,
    pub(crate) bytes: BTreeMap<Subject, u64>,
    /// The files and trees whose usage `bytes` was computed from.
    pub(crate) sources: Vec<Ino>,
}

type Key = (Requester, Vec<Subject>, Option<Ino>);

impl Demand {
    /// Returns a demand that was computed from no file's usage.
    pub(super) fn new(requester: Requester, bytes: BTreeMap<Subject, u64>) -> Demand {
        Demand { requester, bytes, sources: Vec::new() }
    }

    fn key(&self) -> Key {
        (self.requester, self.bytes.keys().copied().collect(), self.sources.first().copied())
    }
}

/// The flushes that a request waits for.
#[derive(Debug, Default)]
struct Flushes {
    files: BTreeSet<(SessionId, Ino)>,
    responded: BTreeSet<SessionId>,
    last_sent: Option<Micros>,
}

/// A request that waits for exact usage.
#[derive(Debug, Default)]
struct Waiter {
    since: Micros,
    last_retry: Micros,
    /// The chunks that are or were finalized for it. A reopened chunk would count in full again, so their writers wait.
    chunks: BTreeSet<ChunkId>,
    /// One of them cannot be finalized now. The writers of the others do not wait for that.
    is_stuck: bool,
    scans: u8,
    /// The last record that was in flight when nothing was left to finalize. It may carry a block count, or free space.
    barrier: Option<LogIndex>,
    /// The quotas whose allowances it waits for.
    contended: BTreeSet<Subject>,
    flushes: Option<Flushes>,
}

#[derive(Debug, Default)]
pub(crate) struct Recounts(BTreeMap<Key, Waiter>);

impl Recounts {
    /// Returns the demand's waiter, and how long it has waited.
    fn waiter(&mut self, demand: &Demand, now: Micros) -> (&mut Waiter, u64) {
        let waiter = self.0.entry(demand.key()).or_insert_with(|| Waiter { since: now, ..Waiter::default() });
        waiter.last_retry = now;
        let waited_ms = now.ms_since(waiter.since);
        (waiter, waited_ms)
    }

    fn end(&mut self, demand: &Demand) {
        if !self.0.is_empty() {
            self.0.remove(&demand.key());
        }
    }

    /// Drops the waiters whose request is no longer repeated. Returns the others, each with its open chunks.
    fn expire(&mut self, state: &State, now: Micros) -> Vec<(Key, Vec<ChunkId>)> {
        self.0.retain(|_, waiter| now.ms_since(waiter.last_retry) < IDLE_MS);
        let is_open = |chunk: &ChunkId| state.chunks.get(*chunk).is_some_and(|meta| meta.open);
        let open = |waiter: &Waiter| waiter.chunks.iter().copied().filter(is_open).collect();
        self.0.iter().map(|(key, waiter)| (key.clone(), open(waiter))).collect()
    }

    fn note_finalizing(&mut self, key: &Key, open: &[ChunkId], is_finalizing: impl Fn(&ChunkId) -> bool) {
        let Some(waiter) = self.0.get_mut(key) else { return };
        if key.0 == Requester::Leader {
            // Nothing prevents their reopening, so each gets one attempt.
            waiter.chunks.retain(is_finalizing);
        } else {
            waiter.is_stuck = !open.iter().all(is_finalizing);
        }
    }

    pub(super) fn note_flushed(&mut self, session: SessionId, inos: &[Ino]) {
        let inos: BTreeSet<Ino> = inos.iter().copied().collect();
        for flushes in self.0.values_mut().filter_map(|waiter| waiter.flushes.as_mut()) {
            flushes.responded.insert(session);
            flushes.files.retain(|(writer, ino)| *writer != session || !inos.contains(ino));
        }
    }

    /// Like [`Fs::make_room`], but ignores the quota that other writers have reserved.
    pub(super) fn fit_alone(&mut self, cx: &mut Context<'_>, demand: &Demand) -> Result<u64, Status> {
        self.check_counted(cx, demand, 0)?;
        Ok(short_quotas(&cx.state.ns, demand, &BTreeMap::new()).1)
    }

    /// Checks a demand against the committed usage alone, with the limits raised by `slack`.
    pub(super) fn check_counted(
        &mut self,
        cx: &mut Context<'_>,
        demand: &Demand,
        slack: u64,
    ) -> Result<(), Status> {
        let ns = &cx.state.ns;
        let excess = |(subject, bytes): (&Subject, &u64)| {
            let limit = ns.limit(*subject).bytes.filter(|_| *bytes > 0)?.saturating_add(slack);
            let excess = ns.used_by(*subject).bytes.saturating_add(*bytes).saturating_sub(limit);
            (excess > 0).then_some((*subject, excess))
        };
        let over: BTreeMap<Subject, u64> = demand.bytes.iter().filter_map(excess).collect();
        let Some(excess) = over.values().copied().max() else {
            self.end(demand);
            return Ok(());
        };
        if !self.recount(cx, demand, &over.into_keys().collect(), excess) {
            return Err(Status::Recovering);
        }
        // After a timeout the waiter stays, so that the next refusal does not wait again.
        if self.waiter(demand, cx.now.mono).1 < WAIT_MS {
            self.end(demand);
        }
        Err(Status::Quota)
    }

    /// Returns whether a request waits for the allowances under one of these quotas.
    pub(super) fn is_contended(&self, subjects: &[Subject]) -> bool {
        let mut waiters = self.0.values();
        waiters.any(|waiter| subjects.iter().any(|subject| waiter.contended.contains(subject)))
    }

    /// Finalizes the chunks that count by estimate. Returns true when that is done, cannot free `excess` bytes, or has
    /// timed out.
    fn recount(
        &mut self,
        cx: &mut Context<'_>,
        demand: &Demand,
        over: &BTreeSet<Subject>,
        excess: u64,
    ) -> bool {
        let (waiter, waited_ms) = self.waiter(demand, cx.now.mono);
        waiter.contended.clear();
        if waited_ms >= WAIT_MS {
            waiter.chunks.clear();
            return true;
        }
        if waiter.chunks.iter().any(|chunk| cx.state.chunks.get(*chunk).is_some_and(|meta| meta.open)) {
            return false;
        }
        let (chunks, holes_max) = estimated_chunks(cx.state, over, &demand.sources);
        if chunks.is_empty() || holes_max < excess || waiter.scans >= SCANS_MAX {
            return *waiter.barrier.get_or_insert(cx.engine.last_proposal()) <= cx.state.applied;
        }
        waiter.scans += u8::from(chunks.len() < CHUNKS_MAX);
        waiter.chunks.extend(&chunks);
        cx.push(Action::Finalize(chunks));
        false
    }

    /// Recounts a quota that looks full, without delaying its writers. Returns true when that has ended.
    pub(crate) fn recount_once(&mut self, cx: &mut Context<'_>, subject: Subject) -> bool {
        let demand = Demand::new(Requester::Leader, BTreeMap::from([(subject, 1)]));
        let is_over = match self.0.get(&demand.key()) {
            Some(waiter) if waiter.chunks.is_empty() => true,
            _ => self.check_counted(cx, &demand, 0) != Err(Status::Recovering),
        };
        if is_over {
            self.end(&demand);
        }
        is_over
    }

    /// Fails with `Recovering` while a request depends on the chunk's block count.
    pub(super) fn check_not_recounted(&self, chunk: ChunkId) -> Result<(), Status> {
        let holds = |((requester, ..), waiter): (&Key, &Waiter)| {
            *requester != Requester::Leader && !waiter.is_stuck && waiter.chunks.contains(&chunk)
        };
        if self.0.iter().any(holds) { Err(Status::Recovering) } else { Ok(()) }
    }

    /// Has the files that `buffered` returns at a demand's first attempt flushed.
    ///
    /// # Errors
    /// `Recovering` until they are.
    pub(super) fn await_flushes(
        &mut self,
        cx: &mut Context<'_>,
        demand: &Demand,
        buffered: impl FnOnce(&Context<'_>) -> BTreeSet<(SessionId, Ino)>,
    ) -> Result<(), Status> {
        let (now, waiter) = (cx.now.mono, self.0.get(&demand.key()));
        let files =
            if waiter.is_some_and(|it| it.flushes.is_some()) { BTreeSet::new() } else { buffered(cx) };
        let (waiter, waited_ms) = self.waiter(demand, now);
        let Flushes { files, responded, last_sent } =
            waiter.flushes.get_or_insert(Flushes { files, ..Flushes::default() });
        files.retain(|(session, ino)| {
            let wait_ms = if responded.contains(session) { WAIT_MS } else { 2 * FLUSH_EVERY_MS };
            waited_ms < wait_ms && cx.coherence.grants().is_open(*ino, *session, true)
        });
        if files.is_empty() {
            return Ok(());
        }
        if last_sent.is_none_or(|at| now.ms_since(at) >= FLUSH_EVERY_MS) {
            *last_sent = Some(now);
            let mut notices: BTreeMap<SessionId, QuotaNotice> = BTreeMap::new();
            files.iter().for_each(|(session, ino)| notices.entry(*session).or_default().flush.push(*ino));
            send_notices(cx, notices);
        }
        Err(Status::Recovering)
    }
}

/// Returns the quotas that a demand exceeds beside the `reserved` bytes, and the smallest room that it leaves.
fn short_quotas(
    ns: &Namespace,
    demand: &Demand,
    reserved: &BTreeMap<Subject, u64>,
) -> (BTreeSet<Subject>, u64) {
    let (mut short, mut free) = (BTreeSet::new(), u64::MAX);
    for (subject, bytes) in &demand.bytes {
        let taken = bytes.saturating_add(reserved.get(subject).copied().unwrap_or(0));
        let room = ns.quota_left(*subject);
        if *bytes > 0 && taken > room {
            short.insert(*subject);
        }
        free = free.min(room.saturating_sub(taken));
    }
    (short, free)
}

/// Returns the first open chunks under these quotas or in these sources, and the most that all of them can be
/// overcounted.
fn estimated_chunks(state: &State, subjects: &BTreeSet<Subject>, sources: &[Ino]) -> (Vec<ChunkId>, u64) {
    let sources: BTreeSet<Ino> = sources.iter().copied().collect();
    let is_wanted = |subject| {
        subjects.contains(&subject) || matches!(subject, Subject::Directory(dir) if sources.contains(&dir))
    };
    let (mut chunks, mut holes_max) = (Vec::new(), 0_u64);
    for (chunk, meta) in state.chunks.open() {
        // A finalized chunk counts at least one block.
        let holes = state.chunk_bytes(&meta).div_ceil(BLOCK_SIZE.into()).saturating_sub(1);
        if holes > 0
            && state.may_hold_bytes(chunk, &meta)
            && (sources.contains(&meta.ino) || state.ns.counts_against(meta.ino, is_wanted))
        {
            holes_max = holes_max.saturating_add(holes * u64::from(BLOCK_SIZE));
            chunks.extend((chunks.len() < CHUNKS_MAX).then_some(chunk));
        }
    }
    (chunks, holes_max)
}

impl Fs {
    /// Returns whether a demand fits beside all allowances at once.
    pub(super) fn fits_now(&self, cx: &Context<'_>, demand: &Demand) -> bool {
        self.allowances.is_inherited
            && short_quotas(&cx.state.ns, demand, &self.allowances.reserved_bytes(cx, None)).0.is_empty()
    }

    /// Admits a demand beside the allowances of others than `own`. Returns the smallest room that it leaves.
    ///
    /// # Errors
    /// `Quota` if it does not fit by exact usage. `Recovering` until that is known.
    pub(super) fn make_room(
        &mut self,
        cx: &mut Context<'_>,
        demand: &Demand,
        own: Option<Holder>,
    ) -> Result<u64, Status> {
        let (short, free) = short_quotas(&cx.state.ns, demand, &self.allowances.reserved_bytes(cx, own));
        if short.is_empty() {
            self.recounts.end(demand);
            return Ok(free);
        }
        if short_quotas(&cx.state.ns, demand, &BTreeMap::new()).0.is_empty() {
            return Err(self.await_allowances(cx, demand, short, None, WAIT_MS));
        }
        if own.is_some_and(|own| self.allowances.has_uncommitted(own)) {
            // Its uncommitted bytes are an upper bound, and count twice while their commit is in flight.
            return Err(self.await_allowances(cx, demand, short, own, WAIT_MS));
        }
        self.recounts.check_counted(cx, demand, 0).map(|()| 0)
    }

    /// Like [`Fs::make_room`], for a demand that is only an upper bound. It never fails with `Quota`.
    pub(crate) fn prepare_room(&mut self, cx: &mut Context<'_>, demand: &Demand) -> Result<(), Status> {
        if demand.bytes.is_empty() {
            return Ok(());
        }
        self.allowances.inherit(cx)?;
        let reserved = self.allowances.reserved_bytes(cx, None);
        let (mut short, _) = short_quotas(&cx.state.ns, demand, &reserved);
        short.retain(|subject| reserved.get(subject).is_some_and(|bytes| *bytes > BOUND_SLACK));
        if !short.is_empty() && self.await_allowances(cx, demand, short, None, BOUND_WAIT_MS) != Status::Quota
        {
            return Err(Status::Recovering);
        }
        let (over, _) = short_quotas(&cx.state.ns, demand, &BTreeMap::new());
        if !over.is_empty() && !self.recounts.recount(cx, demand, &over, 0) {
            return Err(Status::Recovering);
        }
        self.recounts.end(demand);
        Ok(())
    }

    /// Recalls allowances. Returns `Recovering`, or `Quota` once the demand has waited for `wait_ms`.
    fn await_allowances(
        &mut self,
        cx: &mut Context<'_>,
        demand: &Demand,
        short: BTreeSet<Subject>,
        only: Option<Holder>,
        wait_ms: u64,
    ) -> Status {
        self.allowances.recall(cx, &short, only);
        let (waiter, waited_ms) = self.recounts.waiter(demand, cx.now.mono);
        if waited_ms >= wait_ms {
            waiter.contended.clear();
            return Status::Quota;
        }
        // The flushes may have to reopen them.
        waiter.chunks.clear();
        waiter.scans = 0;
        waiter.contended = if only.is_none() { short } else { BTreeSet::new() };
        Status::Recovering
    }
}

impl Core {
    pub(crate) fn recounts_tick(&mut self) {
        for (key, open) in self.fs.recounts.expire(&self.state, self.now.mono) {
            if key.0 != Requester::Leader {
                self.finalize_now(open.iter().copied());
            }
            let finalizer = self.replication.finalizer();
            self.fs.recounts.note_finalizing(&key, &open, |chunk| finalizer.is_finalizing(*chunk));
        }
    }
}
