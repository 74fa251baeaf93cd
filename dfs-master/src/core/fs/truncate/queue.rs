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

/// Then a request is refused and its client asks again, long before it would take the master for silent. It also bounds how many wait.
const WAIT_MAX_MS: u64 = 1_000;
/// Of the writers' turn between two truncations: some have nothing to commit, or are gone.
const TURN_MAX_MS: u64 = 200;

/// Of the files that are being cut, or whose writers have a turn.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues(BTreeMap<Ino, Queue>);

#[derive(Clone, Debug, Default)]
struct Queue {
    /// The record that begins the newest cut.
    intent: LogIndex,
    /// The oldest first.
    waiting: VecDeque<Waiting>,
    /// Who has a turn, until its commit.
    writers: BTreeSet<SessionId>,
    /// For the first of them.
    turn_began: Micros,
}

#[derive(Clone, Debug)]
struct Waiting {
    came: Micros,
    session: SessionId,
    truncates: bool,
    request: Deferred,
}

impl Queue {
    /// Whether a request waits although no cut is under way. Not for its own mount's turn, whose commit may wait for it.
    fn holds_back(&self, session: SessionId, truncates: bool) -> bool {
        truncates && self.writers.iter().any(|writer| *writer != session)
    }

    fn give_turn(&mut self, session: SessionId, now: Micros) {
        if self.writers.is_empty() {
            self.turn_began = now;
        }
        self.writers.insert(session);
    }

    /// Takes out the first that may be served between two cuts.
    fn next(&mut self) -> Option<Deferred> {
        let at = self.waiting.iter().position(|next| !self.holds_back(next.session, next.truncates))?;
        self.waiting.remove(at).map(|next| next.request)
    }

    /// Takes out the truncations that the session has asked for before the request `rid`.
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
    pub(super) fn cut_begins(&mut self, ino: Ino, intent: LogIndex) {
        let queue = self.0.entry(ino).or_default();
        queue.intent = intent;
        queue.writers.clear();
    }
}

impl Core {
    /// Keeps the request for later if a cut or a turn is in its way. Whether it does.
    pub(crate) fn waits_for_cut(&mut self, client: &Client, body: &[u8]) -> bool {
        if self.fs.truncations.queues.0.is_empty() && self.fs.truncations.delays.is_empty() {
            return false;
        }
        let (Client { caller, session, origin }, now) = (*client, self.now.mono);
        let Some((ino, truncates)) = self.file_to_write(caller.op, body) else { return false };
        if let Some(status) = self.zeroing_obstacle(ino) {
            self.fail(caller, status);
            return true;
        }
        let is_being_cut = self.is_being_cut(ino);
        let Some(queue) = self.fs.truncations.queues.0.get_mut(&ino) else { return false };
        if is_being_cut || queue.holds_back(session, truncates) {
            let done = origin.map(|origin| origin.done).unwrap_or_default();
            let request = Deferred { caller, rid: caller.rid, done, body: Bytes::copy_from_slice(body) };
            queue.waiting.push_back(Waiting { came: now, session, truncates, request });
            return true;
        }
        if caller.op == Op::MapWrite {
            queue.give_turn(session, now);
        } else if caller.op == Op::Commit {
            // A soft mount may have given them up, and they would cut what it has written since. If not, it asks again.
            let overtaken = queue.overtaken(session, caller.rid);
            overtaken.into_iter().for_each(|caller| self.fail(caller, Status::Recovering));
        }
        false
    }

    /// A truncation has made a write of the session void, which is going to be written again.
    pub(in crate::core::fs) fn write_is_lost(&mut self, ino: Ino, session: SessionId) {
        self.fs.truncations.queues.0.entry(ino).or_default().give_turn(session, self.now.mono);
    }

    /// The session commits under the file's epoch.
    pub(in crate::core::fs) fn write_counts(&mut self, ino: Ino, session: SessionId) {
        if let Some(queue) = self.fs.truncations.queues.0.get_mut(&ino) {
            queue.writers.remove(&session);
        }
    }

    /// The file of a request that is not served while that is cut, and whether the request truncates it.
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

    /// From the proposal of a cut's first record until its last is applied.
    fn is_being_cut(&self, ino: Ino) -> bool {
        let queue = self.fs.truncations.queues.0.get(&ino);
        queue.is_some_and(|queue| self.state.applied < queue.intent || self.state.ns.intent(ino).is_some())
    }

    /// Serves who waited for a cut or a turn that is over, up to the one that begins the next cut.
    pub(crate) fn serve_behind_cuts(&mut self) {
        let inos: Vec<Ino> = self.fs.truncations.queues.0.keys().copied().collect();
        for ino in inos {
            while !self.is_being_cut(ino) {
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

    /// Ends the turns and refuses the requests that have had their time.
    pub(super) fn queues_tick(&mut self) {
        let now = self.now.mono;
        let mut overdue = Vec::new();
        for queue in self.fs.truncations.queues.0.values_mut() {
            if now.ms_since(queue.turn_began) >= TURN_MAX_MS {
                queue.writers.clear();
            }
            let count = queue.waiting.partition_point(|next| now.ms_since(next.came) >= WAIT_MAX_MS);
            overdue.extend(queue.waiting.drain(..count).map(|next| next.request.caller));
        }
        overdue.into_iter().for_each(|caller| self.fail(caller, Status::Recovering));
    }
}
