//! HOLD: a chunk server has seen a newer history than this log has. Then the log was lost or rolled back, and
//! whatever the master did next could be wrong for good: ids would be given twice, files deleted that a later
//! record had kept. So it only answers questions, until its log is back or an operator accepts the loss (I20).
//!
//! The same when this state is not the one that the log's own numbers speak of (I25).

use std::collections::BTreeMap;

use dfs_proto::admin::{Recover, RecoverReport, ServerAhead, Severity};
use dfs_proto::control::Register;
use dfs_proto::ids::{Generation, GrantId, Ino, LogIndex, ServerId, ServerNum, SessionId};
use dfs_proto::meta::{Grant, GrantKind, Opened};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::reply::Caller;
use crate::core::Core;
use crate::core::dispatch::Then;
use crate::core::fs::open::OpenFlow;
use crate::core::io::Effect;
use crate::core::state::command::Command;

/// Session ids that no log gives out.
const LOOK_ONLY: u64 = 1 << 63;
/// A refused server counts as waiting for this long. It retries about once a second.
const WAITING_MS: u64 = 5_000;

/// Returns the id after which a new generation numbers its sessions, above those of all earlier generations.
pub(crate) fn session_base(generation: Generation) -> SessionId {
    SessionId(u64::from(generation.0) << u32::BITS)
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hold {
    why: Option<String>,
    ahead: BTreeMap<ServerId, ServerAhead>,
    /// When each server of the registry last tried to register during a hold.
    attempts: BTreeMap<ServerNum, Micros>,
}

impl Hold {
    pub(crate) fn stands(&self) -> bool {
        self.why.is_some()
    }

    pub(crate) fn why(&self) -> Option<&str> {
        self.why.as_deref()
    }

    /// A server was refused for having seen more.
    pub(crate) fn ahead(&mut self, server: &Register, why: String) {
        let ahead = ServerAhead {
            name: server.name.clone(),
            why,
            generation: server.generation,
            term: server.max_term,
            index: server.max_meta_index,
            max_chunk: server.max_chunk,
            replicas: server.disks.iter().map(|disk| disk.replicas).sum(),
        };
        self.ahead.insert(server.server, ahead);
    }

    pub(crate) fn note_attempt(&mut self, server: ServerNum, now: Micros) {
        if self.stands() {
            self.attempts.insert(server, now);
        }
    }

    pub(crate) fn note_heartbeat(&mut self, server: ServerNum) {
        self.attempts.remove(&server);
    }

    fn newest_generation(&self) -> Option<Generation> {
        self.ahead.values().map(|server| server.generation).max()
    }
}

/// What of the log may be copied by servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Copyable {
    pub generation: Generation,
    /// The last checkpoint that was read back.
    pub checkpoint: LogIndex,
}

impl Core {
    pub(crate) fn enter_hold(&mut self, why: String) {
        if !self.hold.stands() {
            self.event(Severity::Error, "hold", &format!("the master is on hold: {why}; run `dfs recover`"));
            self.hold.why = Some(why);
        }
    }

    /// Returns whether only the hold keeps the server from being up. Servers get time for a first attempt.
    pub(crate) fn is_waiting(&self, server: ServerNum) -> bool {
        let first = self.hold.stands().then_some(self.soft.elected);
        let attempt = self.hold.attempts.get(&server).copied().or(first);
        attempt.is_some_and(|at| self.now.mono.ms_since(at) < WAITING_MS)
            && !self.soft.servers.is_up(server, self.now.mono)
    }

    /// `None` on hold: a server's copy may be the better log, and must not follow this one.
    #[must_use]
    pub fn copyable(&self) -> Option<Copyable> {
        (!self.hold.stands())
            .then(|| Copyable { generation: self.generation(), checkpoint: self.log.checkpoint })
    }

    /// Raised by each acceptance of a loss; the high bits of every new chunk id.
    pub(crate) fn generation(&self) -> Generation {
        self.state.cluster.map_or(self.config.generation, |cluster| cluster.generation)
    }

    /// Servers that came in before the new generation would go on counting its records as those of the one before, which
    /// mean nothing to it: a log that lost some would not be noticed.
    pub(crate) fn register_anew(&mut self) {
        self.end_look_only_sessions();
        let conns: Vec<_> = self.soft.servers.iter().filter_map(|(_, live)| live.conn).collect();
        for conn in conns {
            self.disconnected(conn);
            self.effects.push(Effect::CloseConn { conn });
        }
    }

    /// Sessions that are in no log end with the hold that they were opened on.
    pub(crate) fn end_look_only_sessions(&mut self) {
        let all: Vec<SessionId> = self.soft.sessions.iter().map(|(session, _)| session).collect();
        for session in all.into_iter().filter(|session| self.state.sessions.get(*session).is_none()) {
            self.soft.sessions.remove(session);
            for link in self.links.values_mut().filter(|link| link.session == Some(session)) {
                link.session = None;
            }
        }
    }

    /// A client that is to read on hold has a session that no record makes: the log is to stay as it is.
    pub(crate) fn look_only_session(&mut self, caller: Caller) {
        let session = SessionId(LOOK_ONLY | caller.conn.0);
        if let Some(link) = self.links.get_mut(&caller.conn) {
            link.session = Some(session);
        }
        self.soft.sessions.opened(session, caller.conn, self.now.mono);
        let opened = self.opened(session);
        self.reply(caller, &opened);
    }

    /// On hold what is known may be old, so nobody is told but who asked to be; to all others it is as if no master were
    /// there.
    pub(crate) fn check_hold(&self, caller: Caller) -> Result<(), Status> {
        let looks = self.links.get(&caller.conn).is_some_and(|link| link.recover);
        match caller.op {
            _ if !self.hold.stands() => Ok(()),
            Op::KeepAlive | Op::Release | Op::GrantBack | Op::Suspect => Ok(()),
            Op::Lookup
            | Op::Getattr
            | Op::Readlink
            | Op::Getxattr
            | Op::Listxattr
            | Op::Readdir
            | Op::Statfs
            | Op::Open
            | Op::MapRead
                if looks =>
            {
                Ok(())
            }
            _ => Err(Status::Hold),
        }
    }

    /// No grant: nothing is cached of what may be old.
    pub(crate) fn open_to_look(&mut self, flow: &OpenFlow, ino: Ino) -> Result<(), Status> {
        if flow.writes() {
            return Err(Status::Hold);
        }
        let attr = self.state.ns.getattr(ino)?;
        self.state.ns.access(ino, flow.rights(), flow.by())?;
        self.reply(
            flow.caller(),
            &Opened { attr, grant: Grant { id: GrantId(0), kind: GrantKind::None }, first: None },
        );
        Ok(())
    }

    pub(crate) fn hold_if_it_differs(&mut self) {
        if let Some(index) = self.state.trail.differs() {
            self.enter_hold(format!(
                "state hash mismatch at record {index}: this build replays the log differently, or memory is faulty"
            ));
        }
    }

    pub(crate) fn recover_report(&self) -> RecoverReport {
        RecoverReport {
            generation: self.generation(),
            hold: self.hold.why.clone(),
            last_index: self.raft.last(),
            ids_below: self.state.cluster.map_or(0, |cluster| cluster.ids_below),
            ahead: self.hold.ahead.values().cloned().collect(),
        }
    }

    pub(crate) fn recover(&mut self, caller: Caller, request: Recover) -> Result<(), Status> {
        let Some(accepted) = request.accept else {
            let report = self.recover_report();
            self.reply(caller, &report);
            return Ok(());
        };
        // The operator says which log: not one that changed since the screen was read.
        if !self.hold.stands() || accepted != self.raft.last() {
            return Err(Status::Invalid);
        }
        let newest = self.hold.newest_generation().unwrap_or_default().max(self.generation());
        let generation = Generation(newest.0.checked_add(1).ok_or(Status::TooBig)?);
        let attempts = self.hold.attempts.clone();
        let was = std::mem::replace(&mut self.hold, Hold { attempts, ..Hold::default() });
        // This record comes first, so that no crash leaves the new generation without it.
        let passed =
            self.propose(None, Command::PassSessions { last: session_base(generation) }, Then::Nothing);
        match passed
            .and_then(|_| self.propose(None, Command::NewGeneration { generation }, Then::Recovered(caller)))
        {
            Ok(index) => {
                self.soft.sessions.begin_anew(self.now.mono);
                log::warn!(
                    "metadata loss after record {accepted} was accepted; generation {generation} starts at record {index}"
                );
                Ok(())
            }
            Err(status) => {
                self.hold = was;
                Err(status)
            }
        }
    }
}
