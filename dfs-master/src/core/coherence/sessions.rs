//! A session's life: opened, taken up again, kept alive, closed, expired.

use dfs_proto::admin::EvictSession;
use dfs_proto::control::ServerEvent;
use dfs_proto::ids::{ChunkId, Ino, LogIndex, SessionId, Term};
use dfs_proto::meta::Done;
use dfs_proto::meta::{
    Alive, CloseSession, Grant, GrantBack, GrantKind, KeepAlive, OpenSession, Release, ResumeSession,
    SessionOpened, SessionResumed,
};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::dispatch::{Client, Then};
use crate::core::engine::lease;
use crate::core::engine::reply::{Caller, low_half};
use crate::core::state::command::{Answer, Command, Unused};

impl Core {
    pub(crate) fn open_session(&mut self, caller: Caller, request: &OpenSession) -> Result<(), Status> {
        let OpenSession { name, os_boot, recover, promises, seen_term, seen_index } = request.clone();
        if let Some(link) = self.links.get_mut(&caller.conn) {
            (link.recover, link.promises) = (recover, promises);
        }
        if recover && self.hold.stands() {
            self.look_only_session(caller);
            return Ok(());
        }
        let then = Then::OpenSession { caller, tail_kept: !self.lost_tail(seen_term, seen_index) };
        self.propose(None, Command::OpenSession { name, os_boot }, then)?;
        Ok(())
    }

    /// Answers once the record is on the disk: a session number that a power cut takes back could be
    /// given to another client. All records before it are there then, too.
    pub(crate) fn session_opened(
        &mut self,
        caller: Caller,
        tail_kept: bool,
        answer: &Answer,
        index: LogIndex,
    ) {
        let Answer::Session(session) = answer else { return self.fail(caller, Status::NoSession) };
        let Some(link) = self.links.get_mut(&caller.conn) else {
            // Nobody will ever use it.
            self.propose_own(Command::EndSession { session: *session });
            return;
        };
        link.session = Some(*session);
        let promises = link.promises;
        self.soft.sessions.opened(*session, caller.conn, self.now.mono);
        self.listens(*session, promises);
        let after = self.after_durable(index);
        self.reply_at(caller, &SessionOpened { tail_kept, ..self.opened(*session) }, index, after);
    }

    pub(crate) fn opened(&self, session: SessionId) -> SessionOpened {
        SessionOpened {
            session,
            cluster: self.config.cluster,
            generation: self.generation(),
            term: self.term(),
            chunk_size: self.state.ns.chunk_size(),
            goal: u8::try_from(self.state.goal()).unwrap_or(u8::MAX),
            lease_ms: self.config.session_lease_ms,
            server_lease_ms: self.config.server_lease_ms,
            promise_ms: self.config.promise_ms,
            tail_kept: false,
            servers: self.state.servers.directory(),
        }
    }

    pub(crate) fn resume_session(&mut self, caller: Caller, request: ResumeSession) -> Result<(), Status> {
        let session = request.session;
        if self.may_be_of_a_later_log(session) && !request.recover {
            return Err(Status::Hold);
        }
        let logged = self.state.sessions.get(session).ok_or(Status::NoSession)?;
        let is_theirs = request.name.is_empty() || logged.is_of(&request.name, request.os_boot);
        if !is_theirs {
            return Err(Status::NoSession);
        }
        self.check_newest(session, caller)?;
        let resumed = self.soft.sessions.resumed(session, caller.conn, self.now.mono);
        let first = resumed.ok_or(Status::NoSession)?;
        if let Some(link) = self.links.get_mut(&caller.conn) {
            (link.session, link.recover) = (Some(session), request.recover);
        }
        self.listens(session, request.promises);
        let grants = if first { self.claim(session, &request) } else { self.reclaim(session, &request) };
        self.claim_locks(session, &request.locks)?;
        let resumed = SessionResumed {
            term: self.term(),
            lease_ms: self.config.session_lease_ms,
            tail_lost: self.lost_tail(request.seen_term, request.seen_index),
            grants,
            servers: self.state.servers.directory(),
        };
        self.reply(caller, &resumed);
        self.reader_resumed(session);
        Ok(())
    }

    /// Whether a newer log may know of the session what this one does not. Its client would drop all that it has when
    /// it heard that there is no such session. So it waits as long as the hold stands, and one that no record gave, until
    /// servers had time to say that this log is an old one.
    fn may_be_of_a_later_log(&self, session: SessionId) -> bool {
        let was_never_given = session > self.state.sessions.last();
        let servers_come = lease::surely_over(self.soft.elected, self.config.server_lease_ms);
        self.hold.stands() || (was_never_given && self.now.mono < servers_come)
    }

    /// What was delayed on a connection that the client has given up is not done: a change that was answered since over a newer
    /// one would be made again, and what it has opened and locked since would be forgotten.
    ///
    /// # Errors
    /// `Overloaded`, which nobody hears.
    pub(crate) fn check_newest(&self, session: SessionId, caller: Caller) -> Result<(), Status> {
        let late = self.soft.sessions.get(session).is_some_and(|live| live.last_conn > caller.conn);
        if late { Err(Status::Overloaded) } else { Ok(()) }
    }

    /// Takes up what a session held under the leader before.
    fn claim(&mut self, session: SessionId, request: &ResumeSession) -> Vec<(Ino, Grant)> {
        for open in &request.opens {
            // An inode that the log lost with its tail can't be open.
            if self.state.ns.getattr(open.ino).is_ok() {
                self.soft.grants.claim(session, *open);
            }
        }
        self.held_grants(session, request)
    }

    /// A session whose connection broke, with this leader all along: what the client names is open, what
    /// it does not name it has closed, and grants are as this leader knows them.
    fn reclaim(&mut self, session: SessionId, request: &ResumeSession) -> Vec<(Ino, Grant)> {
        for ino in self.soft.grants.keep_opens(session, &request.opens) {
            // What it said of their writes when it closed them was lost with the connection.
            self.unsettle(ino);
        }
        self.held_grants(session, request)
    }

    fn held_grants(&self, session: SessionId, request: &ResumeSession) -> Vec<(Ino, Grant)> {
        let mut inos: Vec<Ino> = request.opens.iter().map(|open| open.ino).collect();
        inos.sort_unstable();
        inos.dedup();
        let held = inos.into_iter().map(|ino| (ino, self.soft.grants.held(ino, session)));
        held.filter(|(_, grant)| grant.kind != GrantKind::None).collect()
    }

    /// Whether the client saw a record that this log does not have.
    fn lost_tail(&self, term: Term, index: LogIndex) -> bool {
        // What the leader of that term had there is there still, unless a later one has put something else in its
        // place, whose term is higher. Of terms that are forgotten, only that they are not higher than the first known.
        index > self.raft.last()
            || low_half(self.log.term_at(index).0) > low_half(term.0)
            || !self.log.may_have_had(term)
    }

    pub(crate) fn close_session(&mut self, client: &Client, request: CloseSession) -> Result<(), Status> {
        let session = client.session;
        self.propose(None, Command::EndSession { session }, Then::CloseSession(client.caller))?;
        if let Some(live) = self.soft.sessions.get_mut(session) {
            (live.ending, live.settled) = (true, request.settled);
        }
        Ok(())
    }

    pub(crate) fn keep_alive(&mut self, client: &Client, request: &KeepAlive) -> Result<(), Status> {
        let servers_changed = request.servers_epoch != self.state.servers.epoch();
        self.reply(client.caller, &Alive { servers_changed });
        Ok(())
    }

    pub(crate) fn release(&mut self, client: &Client, request: &Release) -> Result<(), Status> {
        let mut given = Vec::new();
        request.unsettled.iter().for_each(|ino| self.unsettle(*ino));
        for (ino, handle) in &request.handles {
            self.soft.grants.release(*ino, client.session, *handle);
            if !self.soft.grants.is_open(*ino, client.session, false) {
                self.soft.locks.closed(*ino, client.session, &mut given);
            }
        }
        self.locks_given(given);
        self.reply(client.caller, &Done {});
        Ok(())
    }

    pub(crate) fn grant_back(&mut self, client: &Client, request: &GrantBack) -> Result<(), Status> {
        request.unsettled.iter().for_each(|ino| self.unsettle(*ino));
        for (ino, grant) in &request.grants {
            self.soft.grants.give_back(*ino, client.session, *grant);
        }
        self.reply(client.caller, &Done {});
        Ok(())
    }

    /// A request of several records may outlive its session: what it would still be given, nobody would ever
    /// give back.
    ///
    /// # Errors
    /// `NoSession` when it has ended.
    pub(crate) fn session_goes_on(&self, session: SessionId) -> Result<(), Status> {
        self.soft.sessions.get(session).map(|_| ()).ok_or(Status::NoSession)
    }

    /// An operator has a session end: it hears no answer from here on, so that its lease runs out.
    pub(crate) fn evict_session(&mut self, caller: Caller, request: EvictSession) -> Result<(), Status> {
        let session = request.session;
        let live = self.soft.sessions.get_mut(session).ok_or(Status::NotFound)?;
        live.evicted = true;
        log::info!("session {session} was evicted and ends when its lease expires");
        self.reply(caller, &Done {});
        Ok(())
    }

    /// Ends sessions whose lease has run out, a few with each tick: what a mount had open takes milliseconds to end, and
    /// a switch that dies takes very many mounts with it.
    pub(crate) fn expire_sessions(&mut self) {
        const AT_ONCE: usize = 8;
        let expired = self.soft.sessions.expired(self.now.mono, self.config.session_lease_ms);
        for session in expired.into_iter().take(AT_ONCE) {
            if self.state.sessions.get(session).is_none() {
                self.soft.sessions.remove(session);
                continue;
            }
            if !self.propose_own(Command::EndSession { session }) {
                return;
            }
            log::info!("session {session} expired: the client did not renew its lease");
            if let Some(live) = self.soft.sessions.get_mut(session) {
                live.ending = true;
            }
        }
    }

    /// A session's end is in the log: what it had ends with it.
    pub(crate) fn session_ended(&mut self, index: LogIndex, session: SessionId) {
        let live = self.soft.sessions.remove(session);
        if !live.as_ref().is_some_and(|live| live.settled) {
            self.unsettle_all_of(session);
        }
        self.soft.grants.end_session(session);
        let free = self.soft.promises.gone(session);
        self.effects.extend(free);
        let mut given = Vec::new();
        self.soft.locks.end_session(session, &mut given);
        self.locks_given(given);
        for link in self.links.values_mut().filter(|link| link.session == Some(session)) {
            link.session = None;
        }
        let servers: Vec<_> = self.soft.servers.iter().map(|(server, _)| server).collect();
        for server in servers {
            self.soft.servers.tell(server, index, ServerEvent::SessionEnded { session });
        }
        let fresh = live.map(|live| live.fresh).unwrap_or_default();
        let chunks: Vec<Unused> =
            fresh.into_values().filter(|unused| self.is_unused(unused, session)).collect();
        if !chunks.is_empty() {
            let dropping: Vec<ChunkId> = chunks.iter().map(|unused| unused.chunk).collect();
            if self.propose_own(Command::DropUnused { chunks }) {
                self.soft.dropping.extend(dropping);
            }
        }
    }

    /// Whether nobody can have put, or put later, bytes that count into an allocation.
    pub(crate) fn is_unused(&self, unused: &Unused, session: SessionId) -> bool {
        !self.soft.seen.contains(unused.chunk.0)
            && !self.soft.grants.is_open_by_other_writer(unused.ino, session)
            // A write grant outlives the last close, and places are remembered under it.
            && !self.soft.grants.kinds(unused.ino).iter().any(|(holder, kind)| {
                *holder != session && *kind == GrantKind::Write
            })
            && self.state.ns.intent(unused.ino).is_none()
    }
}
