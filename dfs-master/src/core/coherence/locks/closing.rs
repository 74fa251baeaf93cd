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

use super::{FileLocks, Owner};
use crate::core::Core;
use crate::core::engine::request::{Caller, Deferred};
use crate::core::engine::waiting::{LockQuery, Reason, Wait, Waiter};

/// When each announcement expires. Only lock holders get an entry.
pub(super) type Closing = BTreeMap<(Ino, Owner), Micros>;

impl FileLocks {
    pub(super) fn note_closing(&mut self, ino: Ino, owner: Owner, now: Micros) {
        if self.inodes.get(&ino).is_some_and(|inode| inode.held.has_any(owner, Range::ALL)) {
            self.closing.insert((ino, owner), now.plus_ms(CancelLock::CLOSING_MS));
        }
    }

    /// Returns when the announcements of all conflicting locks expire, or `None` if the request should not wait.
    fn closed_by(&self, ino: Ino, wanted: Locked<Owner>, now: Micros) -> Option<Micros> {
        let mut until = now;
        for held in self.blockers(ino, wanted) {
            // A client waits for its own closes before it asks.
            let expiry =
                self.closing.get(&(ino, held.owner)).filter(|_| held.owner.session != wanted.owner.session);
            until = until.max(*expiry?);
        }
        (until > now).then_some(until)
    }

    fn blocks(&self, &LockQuery { ino, session, wanted, .. }: &LockQuery) -> bool {
        let Locked { owner, pid, range, kind } = wanted;
        self.blockers(ino, Locked { owner: Owner { session, owner }, pid, range, kind }).next().is_some()
    }
}

impl Core {
    /// Returns whether the request was deferred. Beyond the table's bound, it is answered immediately.
    pub(super) fn defer_for_close(
        &mut self,
        caller: Caller,
        ino: Ino,
        wanted: Locked<Owner>,
        test: Option<TestLock>,
    ) -> bool {
        let Some(until) = self.coherence.locks.closed_by(ino, wanted, self.now.mono) else { return false };
        let Locked { owner: Owner { session, owner }, pid, range, kind } = wanted;
        let query = LockQuery { ino, session, wanted: Locked { owner, pid, range, kind }, test, until };
        let (request, wait) = (Deferred::reply_to(caller), Wait::ClosingLock(query));
        self.engine.waiting().park(request, wait, self.now.mono).is_ok()
    }

    pub(super) fn serve_deferred_locks(&mut self) {
        let (locks, now) = (&self.coherence.locks, self.now.mono);
        let is_due = |waiter: &mut Waiter| {
            waiter.is_overdue(now) || matches!(&waiter.wait, Wait::ClosingLock(query) if !locks.blocks(query))
        };
        for Waiter { request, wait, .. } in self.engine.waiting().take(Reason::ClosingLock, is_due) {
            let Wait::ClosingLock(query) = wait else { continue };
            match query.test {
                Some(test) => self.reply(request.caller, &self.coherence.locks.test(query.session, &test)),
                None if self.coherence.locks.blocks(&query) => self.fail(request.caller, Status::Locked),
                // The client retries. Granting the lock here could overtake its later requests.
                None => self.fail(request.caller, Status::Recalling),
            }
        }
    }

    pub(crate) fn closing_locks_tick(&mut self) {
        self.coherence.locks.closing.retain(|_, expiry| self.now.mono < *expiry);
        self.serve_deferred_locks();
    }
}
