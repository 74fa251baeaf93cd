//! Defers non-blocking lock requests while the conflicting lock is being closed.
//!
//! A client learns of a file's last close only after close(2) has returned, so its unlock can arrive after another client's
//! request. It does see every close beforehand, and announces it ([`CancelLock::CLOSING`]). A request that conflicts only with
//! announced locks is answered when they are released, or when the announcements that preceded it expire.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::locks::{Locked, Range};
use dfs_proto::meta::{CancelLock, TestLock};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Owner;
use crate::core::Core;
use crate::core::engine::request::Caller;

/// Deferred requests. Further ones are answered immediately.
const DEFERRED_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct Closing {
    /// When each announcement expires. Only lock holders get an entry.
    announced: BTreeMap<(Ino, Owner), Micros>,
    deferred: Vec<Deferred>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Query {
    Set,
    Test(TestLock),
}

#[derive(Clone, Copy, Debug)]
struct Deferred {
    caller: Caller,
    ino: Ino,
    wanted: Locked<Owner>,
    query: Query,
    deadline: Micros,
}

impl Core {
    pub(super) fn note_closing(&mut self, ino: Ino, owner: Owner) {
        let locks = &mut self.coherence.locks;
        if locks.inodes.get(&ino).is_some_and(|inode| inode.held.has_any(owner, Range::ALL)) {
            locks.closing.announced.insert((ino, owner), self.now.mono.plus_ms(CancelLock::CLOSING_MS));
        }
    }

    /// Returns whether the request was deferred.
    pub(super) fn defer_for_close(
        &mut self,
        caller: Caller,
        ino: Ino,
        wanted: Locked<Owner>,
        query: Query,
    ) -> bool {
        let locks = &mut self.coherence.locks;
        let mut deadline = self.now.mono;
        for held in locks.blockers(ino, wanted) {
            match locks.closing.announced.get(&(ino, held.owner)) {
                // A client waits for its own closes before it asks.
                Some(expiry) if held.owner.session != wanted.owner.session => {
                    deadline = deadline.max(*expiry)
                }
                Some(_) | None => return false,
            }
        }
        let defers = deadline > self.now.mono && locks.closing.deferred.len() < DEFERRED_MAX;
        if defers {
            locks.closing.deferred.push(Deferred { caller, ino, wanted, query, deadline });
        }
        defers
    }

    pub(super) fn serve_deferred_locks(&mut self) {
        for request in std::mem::take(&mut self.coherence.locks.closing.deferred) {
            let Deferred { caller, ino, wanted, query, deadline } = request;
            let blocked = self.coherence.locks.blockers(ino, wanted).next().is_some();
            match query {
                _ if blocked && self.now.mono < deadline => {
                    self.coherence.locks.closing.deferred.push(request)
                }
                Query::Set if blocked => self.fail(caller, Status::Locked),
                // The client retries. Granting the lock here could overtake its later requests.
                Query::Set => self.fail(caller, Status::Recalling),
                Query::Test(lock_request) => {
                    let tested = self.coherence.locks.test(wanted.owner.session, &lock_request);
                    self.reply(caller, &tested);
                }
            }
        }
    }

    pub(crate) fn closing_locks_tick(&mut self) {
        self.coherence.locks.closing.announced.retain(|_, expiry| self.now.mono < *expiry);
        self.serve_deferred_locks();
    }
}
