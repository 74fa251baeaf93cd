//! The session's state: its id, lease, link, request ids, and the known positions of the master's clock and log.
//!
//! Each session that the client opens is a new *incarnation*. Sends no requests and uses no other folder;
//! `dispatch::connection` drives it.

mod handover;
mod link_state;
mod master_clock;
mod releases;
mod request_ids;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::chunk::FreshLease;
use dfs_proto::header::Header;
use dfs_proto::ids::{Handle, LogIndex, RequestId, SessionId, Term};
use dfs_proto::meta::{SessionOpened, SessionResumed};
use dfs_proto::profile::ProfiledMutex;
use dfs_proto::request::Op;
use dfs_proto::units::{ChunkSize, MasterMs, Micros};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub(crate) use self::link_state::View;
pub(crate) use self::master_clock::Stamp;

use self::master_clock::{MasterClock, lease_until};
use self::releases::LazyReleases;
use self::request_ids::RequestIds;
use crate::clock::Clock;
use crate::deadline::wait_until;
use crate::net::LinkId;

/// The id of a client without a session.
const NO_SESSION: SessionId = SessionId(0);
/// The most request ids above the lowest unanswered one. The master's reply cache holds 65,536 replies per session.
const REQUESTS_MAX: u64 = 60_000;

/// The state of the current session.
#[derive(Debug)]
pub(crate) struct Session {
    state: ProfiledMutex<State>,
    view: Mutex<View>,
    view_changed: Notify,
    turn: Mutex<()>,
    releases: Mutex<LazyReleases>,
    local_clock: Arc<Clock>,
    /// The link went down, or is suspected.
    wake: Notify,
    id_retired: Notify,
}

#[derive(Debug, Default)]
struct State {
    id: SessionId,
    /// The session of a crashed predecessor, until it is ended.
    crashed: Option<SessionId>,
    clock: MasterClock,
    lease_until: Micros,
    /// The end of the cache lease, if the master grants one.
    cache_until: Micros,
    last_sent: Micros,
    /// On the monotonic clock, because a skip must not shorten a wait for capabilities to expire.
    last_received: Micros,
    facts: Facts,
    term: Term,
    seen: LogIndex,
    durable: LogIndex,
    requests: RequestIds,
    next_handle: u64,
    /// An upper bound on the operation ids of chunks whose counters were evicted.
    op_floor: u64,
    suspected: bool,
}

/// The parameters that the master sent when the session was opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    pub(crate) chunk_size: ChunkSize,
    pub(crate) lease_ms: u64,
    pub(crate) server_lease_ms: u64,
    /// The cache lease, or 0 if caches last as long as the session.
    pub(crate) cache_ms: u64,
    /// The metadata lease, before the cache lease limits it.
    promise_ms: u64,
}

impl Default for Facts {
    fn default() -> Facts {
        Facts { chunk_size: ChunkSize::DEFAULT, lease_ms: 0, server_lease_ms: 0, cache_ms: 0, promise_ms: 0 }
    }
}

impl Facts {
    /// Returns how long a metadata lease lasts.
    pub(crate) fn metadata_lease_ms(&self) -> u64 {
        if self.cache_ms == 0 { self.promise_ms } else { self.promise_ms.min(self.cache_ms) }
    }
}

impl State {
    /// Adopts the term of the session's master, even if a higher one was seen: the master may run on an older log.
    fn follow(&mut self, term: Term) {
        self.term = term;
        self.clock.follow(term);
    }
}

impl Session {
    /// Returns the id that the master assigned.
    pub(crate) fn id(&self) -> SessionId {
        self.state.lock().id
    }

    pub(crate) fn new(local_clock: Arc<Clock>) -> Session {
        Session {
            state: ProfiledMutex::new("session", State { id: NO_SESSION, ..State::default() }),
            view: Mutex::default(),
            view_changed: Notify::new(),
            turn: Mutex::default(),
            releases: Mutex::default(),
            local_clock,
            wake: Notify::new(),
            id_retired: Notify::new(),
        }
    }

    pub(crate) fn facts(&self) -> Facts {
        self.state.lock().facts
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.view().incarnation
    }

    pub(crate) fn handle(&self) -> Handle {
        self.handles(1)
    }

    /// Returns the first of `count` new, consecutive handles.
    pub(crate) fn handles(&self, count: u8) -> Handle {
        let mut state = self.state.lock();
        let first = Handle(state.next_handle + 1);
        state.next_handle += u64::from(count);
        first
    }

    /// Returns the remaining time of the session's lease, or zero if it may have expired.
    pub(crate) fn lease_left(&self, now: Micros) -> Duration {
        Duration::from_micros(self.state.lock().lease_until.0.saturating_sub(now.0))
    }

    /// Returns how much longer grants are valid. In a group this is shorter than the session's lease, so that a new leader
    /// need not wait long for a dead client.
    pub(crate) fn cache_left(&self, now: Micros) -> Duration {
        let State { facts, lease_until, cache_until, .. } = *self.state.lock();
        let until = if facts.cache_ms == 0 { lease_until } else { lease_until.min(cache_until) };
        Duration::from_micros(until.0.saturating_sub(now.0))
    }

    /// Returns whether the session's lease and its cache lease are certain to hold. Grants are valid only then.
    pub(crate) fn lease_is_valid(&self, now: Micros) -> bool {
        !self.cache_left(now).is_zero()
    }

    /// Starts the cache lease of a resumed session. The grants that the master did not confirm must have been dropped.
    pub(crate) fn confirm_caches(&self, cache_ms: u64, sent: Micros) {
        let mut state = self.state.lock();
        state.facts.cache_ms = cache_ms;
        state.cache_until = lease_until(sent, cache_ms);
    }

    /// Returns the time on the monotonic clock by which every capability received so far has expired: one lease after it was
    /// issued, plus a margin for clock drift.
    pub(crate) fn capabilities_expire(&self) -> Micros {
        let state = self.state.lock();
        let lease_ms = state.facts.lease_ms;
        state.last_received.plus_ms(lease_ms.saturating_add(lease_ms / 16))
    }

    /// Returns an upper bound on the master's clock.
    pub(crate) fn master_now(&self, now: Micros) -> Option<MasterMs> {
        self.state.lock().clock.upper(now)
    }

    pub(crate) fn stamp(&self, term: u32, granted: MasterMs, now: Micros) -> Stamp {
        let state = self.state.lock();
        state.clock.stamp(term, granted, state.facts.server_lease_ms, now)
    }

    pub(crate) fn fresh_lease(&self, now: Micros) -> Option<FreshLease> {
        let state = self.state.lock();
        state.clock.fresh_lease(state.facts.server_lease_ms, now)
    }

    pub(crate) fn op_floor(&self) -> u64 {
        self.state.lock().op_floor
    }

    pub(crate) fn raise_op_floor(&self, used: u64) {
        let mut state = self.state.lock();
        state.op_floor = state.op_floor.max(used);
    }

    /// Returns the highest log index that a reply reflected, and the highest known to be durable.
    pub(crate) fn log_seen(&self) -> (LogIndex, LogIndex) {
        let state = self.state.lock();
        (state.seen, state.durable)
    }

    /// Returns the highest term, followed by [`Session::log_seen`].
    pub(crate) fn last_seen(&self) -> (Term, LogIndex, LogIndex) {
        let state = self.state.lock();
        (state.term, state.seen, state.durable)
    }

    /// Updates the leases, the clock and the log positions from the reply to a request sent at `sent`.
    pub(crate) fn note_reply(&self, header: &Header, sent: Micros, received: Micros) {
        let words = header.words;
        let mut state = self.state.lock();
        let monotonic = Micros(received.0.saturating_sub(self.local_clock.skipped_us()));
        state.last_received = state.last_received.max(monotonic);
        if let Some(paused_us) = state.clock.detect_pause(words.word2, MasterMs(words.word1), received) {
            self.local_clock.skip(paused_us);
        }
        state.clock.observe(words.word2, MasterMs(words.word1), sent);
        state.lease_until = state.lease_until.max(lease_until(sent, state.facts.lease_ms));
        state.last_sent = state.last_sent.max(sent);
        if matches!(header.op, Op::OpenSession | Op::ResumeSession) {
            // This master's log may differ from the one seen so far. Nothing more counts as durable until the reply is
            // applied.
            return;
        }
        state.cache_until = state.cache_until.max(lease_until(sent, state.facts.cache_ms));
        let high = state.term.0 >> 32 << 32;
        state.term = state.term.max(Term(high | u64::from(words.word2)));
        state.seen = state.seen.max(LogIndex(words.word0));
        let durable = LogIndex(words.word0.saturating_sub(u64::from(words.word3)));
        state.durable = state.durable.max(durable);
    }

    pub(crate) async fn take_request_id(&self) -> Ticket<'_> {
        let take = || {
            let requests = &mut self.state.lock().requests;
            (requests.next().0 < requests.lowest_unanswered().0 + REQUESTS_MAX).then(|| requests.take())
        };
        Ticket { session: self, id: wait_until(&self.id_retired, take).await }
    }

    pub(crate) fn lowest_unanswered(&self) -> RequestId {
        self.state.lock().requests.lowest_unanswered()
    }

    /// Begins a step: the application of one message of the master, or of the link's loss. No other lock may be held.
    pub(crate) fn begin_step(&self) -> MutexGuard<'_, ()> {
        self.turn.lock()
    }

    /// Asserts that a step is in progress.
    #[track_caller]
    pub(crate) fn assert_in_step(&self) {
        assert!(self.turn.is_locked(), "a message of the master was applied outside its step");
    }

    pub(crate) fn link_down(&self) {
        self.assert_in_step();
        self.modify_view(|view| view.link = None);
        self.wake.notify_one();
    }

    /// Makes the connection task probe the link.
    pub(crate) fn suspect_link(&self) {
        self.state.lock().suspected = true;
        self.wake.notify_one();
    }

    /// Fails all requests that wait for a link, and ends the lease, so that nothing is served from a cache or buffered.
    pub(crate) fn deny(&self) {
        self.state.lock().lease_until = Micros(0);
        self.modify_view(|view| view.denied = true);
    }

    /// Lets requests wait for a link again, after [`Session::deny`].
    pub(crate) fn admit(&self) {
        self.modify_view(|view| view.denied = false);
    }

    pub(crate) fn close(&self) {
        self.modify_view(|view| view.closed = true);
        self.wake.notify_one();
    }

    /// Ends the session permanently, even if the master loses the record of its end and would resume it. New requests
    /// would then reuse the ids of old ones, and would not be applied.
    pub(crate) fn ended(&self) {
        self.state.lock().id = NO_SESSION;
    }

    pub(crate) fn opened(&self, opened: &SessionOpened, sent: Micros) {
        self.releases.lock().are_taken = opened.takes_releases;
        let mut state = self.state.lock();
        state.id = opened.session;
        let SessionOpened { chunk_size, lease_ms, server_lease_ms, cache_ms, promise_ms, .. } = *opened;
        state.facts = Facts { chunk_size, lease_ms, server_lease_ms, cache_ms, promise_ms };
        self.local_clock.cover(opened.lease_ms.max(opened.promise_ms));
        state.follow(opened.term);
        state.lease_until = lease_until(sent, opened.lease_ms);
        state.cache_until = lease_until(sent, opened.cache_ms);
        // Another master's log may be numbered differently, and a new session has seen no record.
        state.seen = LogIndex(0);
        state.durable = LogIndex(0);
        state.op_floor = 0;
    }

    pub(crate) fn resumed(&self, resumed: &SessionResumed, sent: Micros) {
        self.releases.lock().are_taken = resumed.takes_releases;
        let mut state = self.state.lock();
        state.follow(resumed.term);
        state.facts.lease_ms = resumed.lease_ms;
        self.local_clock.cover(resumed.lease_ms.max(state.facts.promise_ms));
        // Another leader may grant a shorter lease than the previous one.
        state.lease_until = lease_until(sent, resumed.lease_ms);
        if resumed.server_lease_ms > 0 {
            state.facts.server_lease_ms = resumed.server_lease_ms;
        }
        if resumed.tail_lost {
            state.seen = LogIndex(0);
            state.durable = LogIndex(0);
        }
    }

    /// Returns the session's id, unless the master has ended it.
    pub(crate) fn resumable(&self) -> Option<SessionId> {
        Some(self.id()).filter(|id| *id != NO_SESSION)
    }

    /// Returns the time since the last request that got a reply was sent.
    pub(crate) fn idle_for(&self, now: Micros) -> Duration {
        Duration::from_micros(now.0.saturating_sub(self.state.lock().last_sent.0))
    }

    /// Makes the link available to requests. A new session begins its incarnation.
    pub(crate) fn publish(&self, link: LinkId, is_new: bool) {
        self.assert_in_step();
        self.modify_view(|view| {
            assert!(view.link.replace(link).is_none(), "a second link was published");
            view.incarnation += u64::from(is_new);
            view.denied = false;
        });
    }

    /// Returns whether the link came under suspicion since the last call.
    pub(crate) fn take_suspected(&self) -> bool {
        std::mem::take(&mut self.state.lock().suspected)
    }

    /// Waits until the link goes down, comes under suspicion or is closed.
    pub(crate) fn woken(&self) -> impl Future<Output = ()> {
        self.wake.notified()
    }
}

/// A mutation's id, unanswered until this is dropped.
#[derive(Debug)]
pub(crate) struct Ticket<'a> {
    session: &'a Session,
    pub(crate) id: RequestId,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.session.state.lock().requests.retire(self.id);
        self.session.id_retired.notify_waiters();
    }
}
