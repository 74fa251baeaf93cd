//! Requests that a cut is in the way of wait for its end here, and are served in the order in which they came. Refused and asked
//! again, they would find the next cut of a program that truncates in a loop, every time.
//!
//! To wait here is to be slow on the wire: a request is looked at anew when its turn comes, its session and its id too.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{Commit, Create, MapWrite, Open, Setattr};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::dispatch::{Client, decode};
use crate::core::{Core, Deferred};

/// Then a request is refused and its client asks again, long before it would take the master for silent. It also bounds how many wait.
const WAIT_MAX_MS: u64 = 1_000;

/// Of the files that are being cut.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues(BTreeMap<Ino, Queue>);

#[derive(Clone, Debug, Default)]
struct Queue {
    /// The record that begins the newest cut.
    intent: LogIndex,
    /// With when each came.
    waiting: VecDeque<(Micros, Deferred)>,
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
        let (Client { caller, origin, .. }, now) = (*client, self.now.mono);
        let ino = self.file_to_write(caller.op, body).filter(|ino| self.is_being_cut(*ino));
        let Some(queue) = ino.and_then(|ino| self.soft.truncate.queues.0.get_mut(&ino)) else { return false };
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
                let queues = &mut self.soft.truncate.queues.0;
                let Some((_, next)) = queues.get_mut(&ino).and_then(|queue| queue.waiting.pop_front()) else {
                    queues.remove(&ino);
                    break;
                };
                self.request(next.caller, next.rid, next.done, &next.body);
            }
        }
    }

    pub(super) fn refuse_overdue(&mut self) {
        let now = self.now.mono;
        let mut overdue = Vec::new();
        for queue in self.soft.truncate.queues.0.values_mut() {
            let count = queue.waiting.partition_point(|(came, _)| now.ms_since(*came) >= WAIT_MAX_MS);
            overdue.extend(queue.waiting.drain(..count).map(|(_, request)| request.caller));
        }
        overdue.into_iter().for_each(|caller| self.fail(caller, Status::Recovering));
    }
}
