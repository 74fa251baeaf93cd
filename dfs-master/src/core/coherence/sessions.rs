//! The session life cycle: open, resume, renew, close, evict and expire. Also releases handles and grants.

use std::ops::Range;

use dfs_proto::admin::EvictSession;
use dfs_proto::ids::{Handle, Ino, LogIndex, SessionId, Term};
use dfs_proto::meta::{
    Alive, CloseSession, Done, Grant, GrantBack, GrantKind, KeepAlive, OpenSession, Release, ResumeSession,
    SessionOpened, SessionResumed,
};
use dfs_proto::status::Status;

use super::session_table::Resuming;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::lease;
use crate::core::engine::reply::low_half;
use crate::core::engine::request::{Caller, Client};
use crate::core::io::ConnId;
use crate::core::state::command::{Command, CommandResult, Unused};
use crate::core::state::group::GroupCommand;
use crate::core::state::security::SecurityCommand;

/// Marks the ids of recovery sessions. The log never assigns an id with this bit.
const RECOVERY_SESSION_BIT: u64 = 1 << 63;
/// Bounds a client's name, which listings of the trash repeat for each entry.
const NAME_MAX: usize = 1024;

/// The most that one resume may claim. A client's own limits are below half of these.
const CLAIMED_OPENS_MAX: usize = 1 << 24;
const CLAIMED_LOCKS_MAX: usize = 8 * dfs_proto::locks::SESSION_LOCKS_MAX;

impl Core {
    pub(crate) fn open_session(&mut self, caller: Caller, request: &OpenSession) -> Result<(), Status> {
        let OpenSession { mut name, os_boot, recover, promises, seen_term, seen_index, .. } = request.clone();
        self.check_not_deposed(seen_term)?;
        name.truncate(name.floor_char_boundary(NAME_MAX));
        self.engine.set_client_options(caller.conn, recover, promises);
        if recover && self.engine.hold().is_active() {
            self.open_recovery_session(caller);
            return Ok(());
        }
        let then = Then::OpenSession { caller, tail_kept: !self.lost_tail(seen_term, seen_index) };
        let command = match self.engine.link(caller.conn).and_then(|link| link.peer.authn.principal()) {
            Some(principal) => Command::Security(SecurityCommand::OpenSession { name, os_boot, principal }),
            None => Command::OpenSession { name, os_boot },
        };
        self.propose(None, command, then).map(drop)
    }

    /// Replies to an open once its record is durable. A power cut could otherwise lose the session id, and another
    /// client could receive it. All earlier records are then durable too.
    pub(crate) fn session_opened(
        &mut self,
        caller: Caller,
        tail_kept: bool,
        answer: &CommandResult,
        index: LogIndex,
    ) {
        let CommandResult::Session(session) = answer else { return self.fail(caller, Status::NoSession) };
        let Some(link) = self.engine.bind_session(caller.conn, *session) else {
            // The connection has closed, so no client will use the session.
            self.propose_own(Command::EndSession { session: *session });
            return;
        };

        let answers_callbacks = link.answers_callbacks;
        self.coherence.sessions.opened(*session, caller.conn, self.now.mono);
        self.set_listening(*session, answers_callbacks);
        let opened = SessionOpened { tail_kept, cache_ms: self.cache_lease_ms(), ..self.opened(*session) };
        self.reply_after(caller, &opened, index);
        self.schedule_tracking(*session, false);
    }

    fn opened(&self, session: SessionId) -> SessionOpened {
        SessionOpened {
            session,
            cluster: self.config.cluster,
            generation: self.generation(),
            term: self.term(),
            chunk_size: self.state.ns.chunk_size(),
            goal: u8::try_from(self.state.goal()).unwrap_or(u8::MAX),
            lease_ms: self.config.session_lease_ms,
            server_lease_ms: self.config.server_lease_ms,
            promise_ms: self.config.metadata_lease_ms,
            tail_kept: false,
            cache_ms: 0,
            takes_releases: true,
            servers: self.state.servers.directory(None),
            previous: Default::default(),
        }
    }

    /// Resumes a session on a new connection, or applies one part of its claims. `is_owner`: the caller's credential may use it.
    pub(crate) fn resume_session(
        &mut self,
        caller: Caller,
        request: ResumeSession,
        is_owner: bool,
    ) -> Result<(), Status> {
        let session = request.session;
        self.check_not_deposed(request.seen_term)?;
        if self.may_belong_to_newer_log(session) && !request.recover {
            return Err(Status::Hold);
        }
        let logged = self.state.sessions.get(session).ok_or(Status::NoSession)?;
        let is_same_client = request.name.is_empty() || logged.is_of(&request.name, request.os_boot);
        if !is_same_client || !is_owner {
            return Err(Status::NoSession);
        }
        self.check_newest(session, caller)?;
        let (first, Resuming { next, mut locks, opens }) =
            self.coherence.sessions.resumed(session, caller.conn, request.part, self.now.mono)?;
        let opens = opens + request.opens.len();
        if opens > CLAIMED_OPENS_MAX || locks.len() + request.locks.len() > CLAIMED_LOCKS_MAX {
            self.coherence.evict(session);
            return Err(Status::NoSession);
        }
        let is_last = !request.part.has_next;
        let listed = request.opens.iter().map(|open| (open.ino, Handle(open.handle.0.saturating_add(1))));
        let end = if is_last { (Ino(u64::MAX), Handle(u64::MAX)) } else { listed.fold(next, Ord::max) };
        // Without leases, the sender is about to close a dead client's session, and does not know its open files.
        if first || request.promises {
            self.reclaim(session, &request, next..end, first);
        }
        locks.extend(&request.locks);
        if is_last {
            self.engine.bind_resumed_session(caller.conn, session, request.recover);
            self.set_listening(session, request.promises);
            self.schedule_tracking(session, true);
            self.claim_locks(session, &locks)?;
        } else if let Some(live) = self.coherence.sessions.get_mut(session) {
            live.resuming = Resuming { next: end, locks, opens };
        }
        let resumed = SessionResumed {
            takes_releases: true,
            term: self.term(),
            lease_ms: self.config.session_lease_ms,
            tail_lost: self.lost_tail(request.seen_term, request.seen_index),
            grants: self.held_grants(session, &request),
            cache_ms: self.cache_lease_ms(),
            server_lease_ms: self.config.server_lease_ms,
            servers: self.state.servers.directory(request.known_servers),
            previous: Default::default(),
        };
        self.reply(caller, &resumed);
        if is_last {
            self.reader_resumed(session);
        }
        Ok(())
    }

    /// Returns whether the session may belong to a newer log than this one. `NoSession` would make its client drop all
    /// its state, so the client waits instead:
    /// - Any session waits while the master is on hold.
    /// - An id that this log never assigned waits until the servers have had time to report that the log is old.
    fn may_belong_to_newer_log(&self, session: SessionId) -> bool {
        let was_never_assigned = session > self.state.sessions.last();
        let servers_deadline = lease::expiry_bound(self.engine.elected(), self.config.server_lease_ms);
        self.engine.hold().is_active() || (was_never_assigned && self.now.mono < servers_deadline)
    }

    /// Refuses a request that was delayed on a connection which the client has replaced. Serving it could repeat a
    /// change that was answered on the newer connection, or drop the opens and locks acquired since.
    ///
    /// # Errors
    /// `Overloaded`. The client no longer reads that connection.
    pub(crate) fn check_newest(&self, session: SessionId, caller: Caller) -> Result<(), Status> {
        let late = self.coherence.sessions.get(session).is_some_and(|live| live.last_conn > caller.conn);
        if late { Err(Status::Overloaded) } else { Ok(()) }
    }

    /// Reconciles the session's handles among `keys`: those that the client lists are open and all others are closed. For grants,
    /// the leader's table is authoritative, unless this is the `first` resume with this leader.
    fn reclaim(
        &mut self,
        session: SessionId,
        request: &ResumeSession,
        keys: Range<(Ino, Handle)>,
        first: bool,
    ) {
        let written = self.coherence.grants.keep_opens(session, &request.opens, keys);
        if first {
            self.restore_opens(session, request);
        } else {
            request.opens.iter().for_each(|claim| self.coherence.grants.claim_unknown(session, *claim));
        }
        for ino in written {
            if !self.coherence.grants.is_open(ino, session, true) {
                // The release that reported the outcome of the file's writes was lost with the connection.
                self.mark_writes_in_doubt(ino);
            }
        }
    }

    fn held_grants(&self, session: SessionId, request: &ResumeSession) -> Vec<(Ino, Grant)> {
        let mut inos: Vec<Ino> = request.opens.iter().map(|open| open.ino).collect();
        inos.sort_unstable();
        inos.dedup();
        let held = inos.into_iter().map(|ino| (ino, self.coherence.grants.held(ino, session)));
        held.filter(|(_, grant)| grant.kind != GrantKind::None).collect()
    }

    /// Refuses a client that has seen a later leader. This one still trusts its lease if its machine was paused with its clock.
    /// A restored master, which is alone or on hold, is behind its clients for another reason.
    fn check_not_deposed(&self, seen: Term) -> Result<(), Status> {
        let is_alone = self.engine.raft().members().is_sole_voter(self.config.node);
        if seen > self.term() && !is_alone && !self.engine.hold().is_active() {
            return Err(Status::NotLeader);
        }
        Ok(())
    }

    /// Returns whether the client has seen a record that this log lacks.
    fn lost_tail(&self, term: Term, index: LogIndex) -> bool {
        // The record that the leader of `term` wrote at `index` is still there, unless a later leader replaced it with
        // one of a higher term. Compacted terms are only known not to exceed the first retained one.
        index > self.engine.raft().last()
            || low_half(self.engine.log().term_at(index).0) > low_half(term.0)
            || !self.engine.log().may_have_had(term)
    }

    pub(crate) fn close_session(&mut self, client: &Client, request: CloseSession) -> Result<(), Status> {
        let session = client.session;
        self.propose(None, Command::EndSession { session }, Then::CloseSession(client.caller))?;
        if let Some(live) = self.coherence.sessions.get_mut(session) {
            (live.ending, live.settled) = (true, request.settled);
        }
        Ok(())
    }

    pub(crate) fn keep_alive(&mut self, client: &Client, request: &KeepAlive) -> Result<(), Status> {
        let servers_changed = request.servers_epoch != self.state.servers.epoch();
        self.respond(client.caller, &Alive { servers_changed })
    }

    pub(crate) fn release(&mut self, client: &Client, request: &Release) -> Result<(), Status> {
        request.unsettled.iter().for_each(|ino| self.mark_writes_in_doubt(*ino));
        self.close_handles(client.session, &request.handles);
        self.respond(client.caller, &Done {})
    }

    /// Closes handles of a session. Those that are closed already change nothing.
    pub(crate) fn close_handles(&mut self, session: SessionId, handles: &[(Ino, Handle)]) {
        let mut granted = Vec::new();
        for (ino, handle) in handles {
            self.coherence.grants.release(*ino, session, *handle);
            if !self.coherence.grants.is_open(*ino, session, false) {
                self.coherence.locks.closed(*ino, session, &mut granted);
            }
        }
        self.notify_lock_waiters(granted);
    }

    pub(crate) fn grant_back(&mut self, client: &Client, request: &GrantBack) -> Result<(), Status> {
        request.unsettled.iter().for_each(|ino| self.mark_writes_in_doubt(*ino));
        for (ino, grant) in &request.grants {
            self.coherence.grants.return_grant(*ino, client.session, *grant);
        }
        self.respond(client.caller, &Done {})
    }

    /// Checks that the session still exists. A request that spans several records can outlive its session, and a handle
    /// or grant issued afterwards would never be released.
    ///
    /// # Errors
    /// `NoSession` if it has ended.
    pub(crate) fn check_session_exists(&self, session: SessionId) -> Result<(), Status> {
        self.coherence.sessions.get(session).map(|_| ()).ok_or(Status::NoSession)
    }

    /// Evicts a session at an operator's request. Its requests are refused from now on, so its lease expires.
    pub(crate) fn evict_session(&mut self, caller: Caller, request: EvictSession) -> Result<(), Status> {
        let session = request.session;
        self.coherence.sessions.get(session).ok_or(Status::NotFound)?;
        if self.state.group.is_replicated() && !self.engine.hold().is_active() {
            // A failover must not undo it.
            self.propose(None, Command::Group(GroupCommand::Evict { session }), Then::Reply(caller))?;
        } else {
            self.reply(caller, &Done {});
        }
        self.coherence.evict(session);
        log::info!("session {session} was evicted and ends when its lease expires");
        Ok(())
    }

    /// Ends expired sessions, a few per tick. Releasing a client's open files takes milliseconds, and a failed switch
    /// can disconnect very many clients at once.
    pub(crate) fn expire_sessions(&mut self) {
        const AT_ONCE: usize = 8;
        let expired = self.coherence.sessions.expired(self.now.mono, self.config.session_lease_ms);
        for session in expired.into_iter().take(AT_ONCE) {
            if self.state.sessions.get(session).is_none() {
                self.coherence.sessions.remove(session);
                continue;
            }
            if !self.propose_own(Command::EndSession { session }) {
                return;
            }
            log::info!("session {session} expired: the client did not renew its lease");
            if let Some(live) = self.coherence.sessions.get_mut(session) {
                live.ending = true;
            }
        }
    }

    /// Releases everything that an ended session held. Returns its allocations that are not known to be written.
    pub(crate) fn session_ended(&mut self, index: LogIndex, session: SessionId) -> Vec<Unused> {
        let live = self.coherence.sessions.remove(session);
        if !live.as_ref().is_some_and(|live| live.settled) {
            self.mark_session_writes_in_doubt(session);
        }
        self.coherence.grants.end_session(session);
        self.end_callbacks(session);
        let mut granted = Vec::new();
        self.coherence.locks.end_session(session, &mut granted);
        self.notify_lock_waiters(granted);
        self.engine.unbind_session(session);
        self.cluster.announce_session_end(session, index);
        live.map(|live| live.unwritten.into_values().collect()).unwrap_or_default()
    }

    /// Opens a session for a client that reads during a hold. It is not logged, because the log must not change.
    fn open_recovery_session(&mut self, caller: Caller) {
        let session = SessionId(RECOVERY_SESSION_BIT | caller.conn.0);
        self.engine.bind_session(caller.conn, session);
        self.coherence.sessions.opened(session, caller.conn, self.now.mono);
        self.reply(caller, &self.opened(session));
    }

    /// Ends the unlogged recovery sessions, which last only as long as their hold.
    pub(crate) fn end_recovery_sessions(&mut self) {
        let all: Vec<SessionId> = self.coherence.sessions.iter().map(|(session, _)| session).collect();
        for session in all.into_iter().filter(|session| self.state.sessions.get(*session).is_none()) {
            self.coherence.sessions.remove(session);
            self.engine.unbind_session(session);
        }
    }

    /// Renews the lease of a session that has sent a request.
    ///
    /// # Errors
    /// `NoSession` if the session is unknown, ending or evicted.
    pub(crate) fn renew_session(&mut self, session: SessionId) -> Result<(), Status> {
        self.coherence.sessions.active(session)?.heard = self.now.mono;
        self.coherence.leases.mark_responsive(session);
        Ok(())
    }

    /// Detaches a closed connection from its session.
    pub(crate) fn client_disconnected(&mut self, conn: ConnId, session: Option<SessionId>) {
        if let Some(live) = session.and_then(|session| self.coherence.sessions.get_mut(session)) {
            live.conn.take_if(|own| *own == conn);
        }
    }
}
