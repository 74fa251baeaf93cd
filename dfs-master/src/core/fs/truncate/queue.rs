//! Queues requests that are blocked by a truncation, and serves them in arrival order when it ends. If they were
//! refused and retried, an application that truncates in a loop would starve them.
//!
//! A write is valid only if no truncation occurs between its chunk location request and its commit. A client that
//! received a location here, or lost a write, therefore gets a turn: other clients' truncations wait for it. All other
//! requests overtake those truncations.
//!
//! Queueing is equivalent to network delay: a request is validated again when it is served, including its session and
//! id. However, a truncation is never served after a later commit from the same client.

use std::collections::BTreeSet;

use dfs_proto::ids::{Ino, LogIndex, SessionId};
use dfs_proto::meta::{Commit, Create, MapWrite, Open, Setattr};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Truncations;
use crate::core::Core;
use crate::core::engine::request::{Client, Deferred, decode};
use crate::core::engine::waiting::{Reason, Wait, Waiter, Waiting};
use crate::core::state::State;

/// The longest turn for writers between two truncations. A writer may have nothing to commit, or may be gone.
const TURN_MAX_MS: u64 = 200;

/// The state of a file that is being truncated, or whose writers have a turn.
#[derive(Clone, Debug, Default)]
pub(super) struct Turns {
    /// The first record of the newest truncation.
    intent: LogIndex,
    /// The sessions that have a turn. A commit ends a session's turn.
    writers: BTreeSet<SessionId>,
    /// When the first of them got its turn.
    began: Micros,
}

impl Turns {
    /// Returns whether a truncation must wait for another client's turn. It never waits for its own client's, whose
    /// commit may be waiting for the truncation.
    fn holds_back(&self, session: SessionId, truncates: bool) -> bool {
        truncates && self.writers.iter().any(|writer| *writer != session)
    }
}

enum Admission {
    Serve,
    /// Serve it, and refuse the session's earlier truncations of this file.
    Overtake(Ino),
    Park(Wait),
    Refuse(Status),
}

/// For a request that a truncation blocks, returns its file and whether it truncates that file itself.
fn file_to_write(state: &State, op: Op, body: &[u8]) -> Option<(Ino, bool)> {
    match op {
        Op::Open => {
            let Open { ino, access, truncate, .. } = decode(body).ok()?;
            (access.write || truncate).then_some((ino, truncate))
        }
        Op::Create => {
            let Create { parent, name, exclusive, access, truncate, .. } = decode(body).ok()?;
            let (ino, _) = state.ns.child(parent, &name)?;
            (!exclusive && (access.write || truncate)).then_some((ino, truncate))
        }
        Op::Setattr => decode(body).ok().and_then(|set: Setattr| set.size.map(|_| (set.ino, true))),
        Op::MapWrite => decode(body).ok().map(|map: MapWrite| (map.ino, false)),
        Op::Commit => decode(body).ok().map(|commit: Commit| (commit.ino, false)),
        _ => None,
    }
}

impl Truncations {
    /// Notes the proposal of a truncation's first record.
    pub(super) fn begin(&mut self, ino: Ino, intent: LogIndex) {
        let earlier = self.turns.insert(ino, Turns { intent, ..Turns::default() });
        assert!(
            earlier.is_none_or(|turns| turns.intent < intent),
            "the truncations of {ino} are out of order"
        );
    }

    /// Gives the session a turn. Call it when a truncation has invalidated a write that the session will repeat.
    pub(in crate::core::fs) fn give_turn(&mut self, ino: Ino, session: SessionId, now: Micros) {
        let turns = self.turns.entry(ino).or_default();
        if turns.writers.is_empty() {
            turns.began = now;
        }
        turns.writers.insert(session);
    }

    /// Ends the session's turn, because it commits in the file's current size epoch.
    pub(in crate::core::fs) fn end_turn(&mut self, ino: Ino, session: SessionId) {
        if let Some(turns) = self.turns.get_mut(&ino) {
            turns.writers.remove(&session);
        }
    }

    pub(super) fn expire_turns(&mut self, now: Micros) {
        let expired = self.turns.values_mut().filter(|turns| now.ms_since(turns.began) >= TURN_MAX_MS);
        expired.for_each(|turns| turns.writers.clear());
    }

    /// Returns whether a truncation's first record is proposed and its last is not applied yet.
    pub(in crate::core::fs) fn is_running(&self, state: &State, ino: Ino) -> bool {
        let turns = self.turns.get(&ino);
        turns.is_some_and(|turns| state.applied < turns.intent || state.ns.intent(ino).is_some())
    }

    fn admit(&mut self, state: &State, client: &Client, body: &[u8], now: Micros) -> Admission {
        if self.turns.is_empty() && self.delays.is_empty() {
            return Admission::Serve;
        }
        let (op, session) = (client.caller.op, client.session);
        let Some((ino, truncates)) = file_to_write(state, op, body) else { return Admission::Serve };
        if let Some(status) = self.zeroing_obstacle(state, ino) {
            return Admission::Refuse(status);
        }
        let Some(turns) = self.turns.get(&ino) else { return Admission::Serve };
        if self.is_running(state, ino) || turns.holds_back(session, truncates) {
            return Admission::Park(Wait::Truncation { ino, session, truncates });
        }
        if op == Op::MapWrite {
            self.give_turn(ino, session, now);
        }
        if op == Op::Commit { Admission::Overtake(ino) } else { Admission::Serve }
    }

    /// Removes and returns the file's first request that may be served between two truncations.
    fn next_request(&mut self, state: &State, waiting: &mut Waiting, ino: Ino) -> Option<Deferred> {
        let turns = self.turns.get(&ino).filter(|_| !self.is_running(state, ino))?;
        let is_free = |waiter: &mut Waiter| matches!(waiter.wait, Wait::Truncation { session, truncates, .. } if !turns.holds_back(session, truncates));
        let next = waiting.take_for(Reason::Truncation, ino.0, is_free).next();
        if next.is_none() && turns.writers.is_empty() {
            self.turns.remove(&ino);
        }
        next.map(|waiter| waiter.request)
    }
}

impl Core {
    /// Queues a request that a truncation or a turn blocks, or refuses it if the zeroing is deferred. Returns false if
    /// it can be served now.
    pub(crate) fn queue_behind_truncation(&mut self, client: &Client, body: &[u8]) -> bool {
        let Client { caller, session: own, origin } = *client;
        match self.fs.truncations.admit(&self.state, client, body, self.now.mono) {
            Admission::Serve => return false,
            Admission::Overtake(ino) => {
                // A soft mount may have abandoned these truncations, and they would destroy its later writes. Otherwise
                // the client retries them.
                let is_overtaken = |older: &mut Waiter| {
                    older.request.rid < caller.rid
                        && matches!(older.wait, Wait::Truncation { session, truncates: true, .. } if session == own)
                };
                let overtaken: Vec<_> =
                    self.engine.waiting().take_for(Reason::Truncation, ino.0, is_overtaken).collect();
                overtaken.into_iter().for_each(|older| self.fail(older.request.caller, Status::Recovering));
                return false;
            }
            Admission::Park(wait) => {
                let done = origin.map(|origin| origin.done).unwrap_or_default();
                self.park(Deferred::new(caller, done, body), wait);
            }
            Admission::Refuse(status) => self.fail(caller, status),
        }
        true
    }

    /// Serves the requests that waited for a finished truncation or turn, until one starts the next truncation.
    pub(crate) fn serve_truncation_queues(&mut self) {
        for ino in Vec::from_iter(self.fs.truncations.turns.keys().copied()) {
            while let Some(next) = self.fs.truncations.next_request(&self.state, self.engine.waiting(), ino) {
                self.route(&next);
            }
        }
    }
}
