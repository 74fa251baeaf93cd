//! Queues requests that are blocked by a truncation, and serves them in arrival order when it ends. If they were
//! refused and retried, an application that truncates in a loop would starve them.
//!
//! A write is valid only if no truncation occurs between its chunk location request and its commit. A client that
//! received a location here, or lost a write, therefore gets a turn: other clients' truncations wait for it. All other
//! requests overtake those truncations.
//!
//! Queueing is equivalent to network delay: a request is validated again when it is served, including its session and
//! id. However, a truncation is never served after a later commit from the same client.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dfs_proto::ids::{Ino, LogIndex, RequestId, SessionId};
use dfs_proto::meta::{Commit, Create, MapWrite, Open, Setattr};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::request::{Caller, Client, Deferred, decode};

/// After this long a queued request is refused and retried, well before its client would consider the master
/// unresponsive. This also bounds the queue's length.
const WAIT_MAX_MS: u64 = 1_000;
/// The longest turn for writers between two truncations. A writer may have nothing to commit, or may be gone.
const TURN_MAX_MS: u64 = 200;

/// The queues of the files that are being truncated, or whose writers have a turn.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues(BTreeMap<Ino, Queue>);

#[derive(Clone, Debug, Default)]
struct Queue {
    /// The first record of the newest truncation.
    intent: LogIndex,
    /// In arrival order.
    waiting: VecDeque<Waiting>,
    /// The sessions that have a turn. A commit ends a session's turn.
    writers: BTreeSet<SessionId>,
    /// When the first of them got its turn.
    turn_began: Micros,
}

#[derive(Clone, Debug)]
struct Waiting {
    arrived: Micros,
    session: SessionId,
    truncates: bool,
    request: Deferred,
}

impl Queue {
    /// Returns whether a truncation must wait for another client's turn. It never waits for its own client's, whose
    /// commit may be waiting for the truncation.
    fn holds_back(&self, session: SessionId, truncates: bool) -> bool {
        truncates && self.writers.iter().any(|writer| *writer != session)
    }

    fn give_turn(&mut self, session: SessionId, now: Micros) {
        if self.writers.is_empty() {
            self.turn_began = now;
        }
        self.writers.insert(session);
    }

    /// Removes and returns the first request that may be served between two truncations.
    fn next(&mut self) -> Option<Deferred> {
        let at = self.waiting.iter().position(|next| !self.holds_back(next.session, next.truncates))?;
        self.waiting.remove(at).map(|next| next.request)
    }

    /// Removes the truncations that the session requested before `rid`, and returns their callers.
    fn overtaken(&mut self, session: SessionId, rid: RequestId) -> Vec<Caller> {
        let mut callers = Vec::new();
        self.waiting.retain(|older| {
            let overtaken = older.session == session && older.truncates && older.request.rid < rid;
            callers.extend(overtaken.then_some(older.request.caller));
            !overtaken
        });
        callers
    }
}

impl Queues {
    pub(super) fn begin_truncation(&mut self, ino: Ino, intent: LogIndex) {
        let queue = self.0.entry(ino).or_default();
        queue.intent = intent;
        queue.writers.clear();
    }
}

impl Core {
    /// Queues a request that a truncation or a turn blocks, or refuses it if the zeroing is deferred. Returns false if
    /// it can be served now.
    pub(crate) fn queue_behind_truncation(&mut self, client: &Client, body: &[u8]) -> bool {
        if self.fs.truncations.queues.0.is_empty() && self.fs.truncations.delays.is_empty() {
            return false;
        }
        let (Client { caller, session, origin }, now) = (*client, self.now.mono);
        let Some((ino, truncates)) = self.file_to_write(caller.op, body) else { return false };
        if let Some(status) = self.zeroing_obstacle(ino) {
            self.fail(caller, status);
            return true;
        }
        let is_being_truncated = self.is_being_truncated(ino);
        let Some(queue) = self.fs.truncations.queues.0.get_mut(&ino) else { return false };
        if is_being_truncated || queue.holds_back(session, truncates) {
            let done = origin.map(|origin| origin.done).unwrap_or_default();
            let request = Deferred { caller, rid: caller.rid, done, body: Bytes::copy_from_slice(body) };
            queue.waiting.push_back(Waiting { arrived: now, session, truncates, request });
            return true;
        }
        if caller.op == Op::MapWrite {
            queue.give_turn(session, now);
        } else if caller.op == Op::Commit {
            // A soft mount may have abandoned these truncations, and they would destroy its later writes. Otherwise the
            // client retries them.
            let overtaken = queue.overtaken(session, caller.rid);
            overtaken.into_iter().for_each(|caller| self.fail(caller, Status::Recovering));
        }
        false
    }

    /// Gives the session a turn, because a truncation has invalidated a write that it will repeat.
    pub(in crate::core::fs) fn give_writer_turn(&mut self, ino: Ino, session: SessionId) {
        self.fs.truncations.queues.0.entry(ino).or_default().give_turn(session, self.now.mono);
    }

    /// Ends the session's turn, because it commits in the file's current size epoch.
    pub(in crate::core::fs) fn end_writer_turn(&mut self, ino: Ino, session: SessionId) {
        if let Some(queue) = self.fs.truncations.queues.0.get_mut(&ino) {
            queue.writers.remove(&session);
        }
    }

    /// For a request that a truncation blocks, returns its file and whether it truncates that file itself.
    fn file_to_write(&self, op: Op, body: &[u8]) -> Option<(Ino, bool)> {
        match op {
            Op::Open => {
                let Open { ino, access, truncate, .. } = decode(body).ok()?;
                (access.write || truncate).then_some((ino, truncate))
            }
            Op::Create => {
                let Create { parent, name, exclusive, access, truncate, .. } = decode(body).ok()?;
                let (ino, _) = self.state.ns.child(parent, &name)?;
                (!exclusive && (access.write || truncate)).then_some((ino, truncate))
            }
            Op::Setattr => decode(body).ok().and_then(|set: Setattr| set.size.map(|_| (set.ino, true))),
            Op::MapWrite => decode(body).ok().map(|map: MapWrite| (map.ino, false)),
            Op::Commit => decode(body).ok().map(|commit: Commit| (commit.ino, false)),
            _ => None,
        }
    }

    /// Returns whether a truncation's first record is proposed and its last is not applied yet.
    pub(in crate::core::fs) fn is_being_truncated(&self, ino: Ino) -> bool {
        let queue = self.fs.truncations.queues.0.get(&ino);
        queue.is_some_and(|queue| self.state.applied < queue.intent || self.state.ns.intent(ino).is_some())
    }

    /// Serves the requests that waited for a finished truncation or turn, until one starts the next truncation.
    pub(crate) fn serve_truncation_queues(&mut self) {
        let inos: Vec<Ino> = self.fs.truncations.queues.0.keys().copied().collect();
        for ino in inos {
            while !self.is_being_truncated(ino) {
                let Entry::Occupied(mut queue) = self.fs.truncations.queues.0.entry(ino) else { break };
                let Some(next) = queue.get_mut().next() else {
                    if queue.get().writers.is_empty() {
                        queue.remove();
                    }
                    break;
                };
                self.request(next.caller, next.rid, next.done, &next.body);
            }
        }
    }

    /// Ends the expired turns and refuses the overdue requests.
    pub(super) fn queues_tick(&mut self) {
        let now = self.now.mono;
        let mut overdue = Vec::new();
        for queue in self.fs.truncations.queues.0.values_mut() {
            if now.ms_since(queue.turn_began) >= TURN_MAX_MS {
                queue.writers.clear();
            }
            let count = queue.waiting.partition_point(|next| now.ms_since(next.arrived) >= WAIT_MAX_MS);
            overdue.extend(queue.waiting.drain(..count).map(|next| next.request.caller));
        }
        overdue.into_iter().for_each(|caller| self.fail(caller, Status::Recovering));
    }
}
