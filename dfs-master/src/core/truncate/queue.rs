//! Requests that a cut is in the way of wait for its end here, and are served in the order in which they came. Refused and asked
//! again, they would find the next cut of a program that truncates in a loop, every time.
//!
//! A write counts only if no cut comes between its place and its commit. So who was given a place here has a turn, and the next cut
//! waits for that.
//!
//! To wait here is to be slow on the wire: a request is looked at anew when its turn comes, its session and its id too.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dfs_proto::ids::{Ino, LogIndex, SessionId};
use dfs_proto::meta::{Commit, Create, MapWrite, Open, Setattr};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::dispatch::{Client, decode};
use crate::core::{Core, Deferred};

/// Then a request is refused and its client asks again, long before it would take the master for silent. It also bounds how many wait.
const WAIT_MAX_MS: u64 = 1_000;
/// Of the writers' turn between two cuts: some have nothing to commit, or are gone.
const TURN_MAX_MS: u64 = 200;

/// Of the files that are being cut.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues(BTreeMap<Ino, Queue>);

#[derive(Clone, Debug, Default)]
struct Queue {
    /// The record that begins the newest cut.
    intent: LogIndex,
    /// With when each came.
    waiting: VecDeque<(Micros, Deferred)>,
    /// Who has asked for a place since the last cut, and has not committed.
    writers: BTreeSet<SessionId>,
    /// When the first of them asked.
    turn_began: Micros,
}

impl Queue {
    /// Whether a request waits although no cut is under way.
    fn holds_back(&self, op: Op) -> bool {
        op == Op::Setattr && !self.writers.is_empty()
    }

    /// A request is served between two cuts.
    fn passes(&mut self, op: Op, session: SessionId, now: Micros) {
        if op == Op::MapWrite {
            if self.writers.is_empty() {
                self.turn_began = now;
            }
            self.writers.insert(session);
        } else if op == Op::Commit {
            self.writers.remove(&session);
        }
    }

    /// The first that waits, if it may be served between two cuts.
    fn next(&mut self) -> Option<Deferred> {
        self.waiting.front().filter(|(_, request)| !self.holds_back(request.caller.op))?;
        self.waiting.pop_front().map(|(_, request)| request)
    }
}

impl Queues {
    pub(super) fn cut_begins(&mut self, ino: Ino, intent: LogIndex) {
        self.0.entry(ino).or_default().intent = intent;
    }
}

impl Core {
    /// Keeps the request for later if a cut is in its way. Whether it does.
    pub(in crate::core) fn waits_for_cut(&mut self, client: &Client, body: &[u8]) -> bool {
        if self.soft.truncate.queues.0.is_empty() {
            return false;
        }
        let (Client { caller, session, origin }, now) = (*client, self.now.mono);
        let Some(ino) = self.file_to_write(caller.op, body) else { return false };
        let is_being_cut = self.is_being_cut(ino);
        let Some(queue) = self.soft.truncate.queues.0.get_mut(&ino) else { return false };
        if !is_being_cut && !queue.holds_back(caller.op) {
            queue.passes(caller.op, session, now);
            return false;
        }
        let done = origin.map(|origin| origin.done).unwrap_or_default();
        let request = Deferred { caller, rid: caller.rid, done, body: Bytes::copy_from_slice(body) };
        queue.waiting.push_back((now, request));
        true
    }

    /// The file of a request that is not served while that is cut.
    fn file_to_write(&self, op: Op, body: &[u8]) -> Option<Ino> {
        match op {
            Op::Open => decode(body)
                .ok()
                .filter(|open: &Open| open.access.write || open.truncate)
                .map(|open| open.ino),
            Op::Create => {
                let create: Create = decode(body).ok()?;
                let (ino, _) = self.state.ns.child(create.parent, &create.name)?;
                (!create.exclusive && (create.access.write || create.truncate)).then_some(ino)
            }
            Op::Setattr => decode(body).ok().and_then(|set: Setattr| set.size.map(|_| set.ino)),
            Op::MapWrite => decode(body).ok().map(|map: MapWrite| map.ino),
            Op::Commit => decode(body).ok().map(|commit: Commit| commit.ino),
            _ => None,
        }
    }

    /// From the proposal of a cut's first record until its last is applied.
    fn is_being_cut(&self, ino: Ino) -> bool {
        let queue = self.soft.truncate.queues.0.get(&ino);
        queue.is_some_and(|queue| self.state.applied < queue.intent || self.state.ns.intent(ino).is_some())
    }

    /// Serves who waited for a cut that is over, up to the one that begins the next.
    pub(in crate::core) fn serve_behind_cuts(&mut self) {
        let inos: Vec<Ino> = self.soft.truncate.queues.0.keys().copied().collect();
        for ino in inos {
            while !self.is_being_cut(ino) {
                let Entry::Occupied(mut queue) = self.soft.truncate.queues.0.entry(ino) else { break };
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
        for queue in self.soft.truncate.queues.0.values_mut() {
            if now.ms_since(queue.turn_began) >= TURN_MAX_MS {
                queue.writers.clear();
            }
            let count = queue.waiting.partition_point(|(came, _)| now.ms_since(*came) >= WAIT_MAX_MS);
            overdue.extend(queue.waiting.drain(..count).map(|(_, request)| request.caller));
        }
        overdue.into_iter().for_each(|caller| self.fail(caller, Status::Recovering));
    }
}
