//! File locks across all clients, and their wait queues. A new leader learns the locks from the sessions that
//! resume, and waiters repeat their requests.
//!
//! A released range goes to the waiters in arrival order, as far as other locks allow. As on a local
//! filesystem, a new request without a conflict does not queue behind them.

mod closing;
mod databases;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::locks::{LockClass, LockKind, Locked, Range, RecordLocks, SESSION_LOCKS_MAX};
use dfs_proto::meta::{CancelLock, LockClaim, LockGiven, LockHeld, LockSet, LockTested, SetLock, TestLock};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::wal_index;

use self::closing::Closing;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;

/// The limit for unlocks that split a range. It is higher than that for locks, because the client has already dropped
/// the range: after a refusal it stays locked until the client closes the file.
const SESSION_SPLITS_MAX: usize = 2 * SESSION_LOCKS_MAX;

/// A lock owner, as identified by a client's kernel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Owner {
    session: SessionId,
    owner: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Waiting {
    number: u64,
    wanted: Locked<Owner>,
}

/// Returns the lock that F_GETLK asks about.
fn tested_lock(session: SessionId, lock_request: &TestLock) -> Locked<Owner> {
    let owner = Owner { session, owner: lock_request.owner };
    Locked { owner, pid: LockClass::Fcntl.tag(0), range: lock_request.range, kind: lock_request.kind }
}

#[derive(Clone, Debug, Default)]
struct Inode {
    held: RecordLocks<Owner>,
    /// In arrival order.
    waiting: Vec<Waiting>,
}

/// A lock that was granted to a waiter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GrantedLock {
    session: SessionId,
    notice: LockGiven,
}

/// The locks and waiters of all inodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileLocks {
    inodes: BTreeMap<Ino, Inode>,
    /// The number of locks and waiting requests of each session on each inode, unless it is zero.
    by_session: BTreeMap<(SessionId, Ino), usize>,
    /// The number of locks and waiting requests of each session, over all inodes.
    counts: BTreeMap<SessionId, usize>,
    closing: Closing,
    databases: databases::Databases,
}

impl FileLocks {
    /// Serves [`SetLock`]. Locks that this grants to waiters are appended to `granted`.
    fn set(
        &mut self,
        session: SessionId,
        lock_request: &SetLock,
        granted: &mut Vec<GrantedLock>,
    ) -> Result<LockSet, Status> {
        let SetLock { ino, owner, pid, range, kind, wait } = *lock_request;
        let owner = Owner { session, owner };
        let Some(kind) = kind else {
            if self.count(session) >= SESSION_SPLITS_MAX
                && self.inodes.get(&ino).is_some_and(|inode| inode.held.would_split(owner, range))
            {
                return Err(Status::NoLocks);
            }
            self.change(ino, session, granted, |inode| inode.held.unlock(owner, range));
            return Ok(LockSet { held: true });
        };
        let wanted = Locked { owner, pid, range, kind };
        if self.blockers(ino, wanted).next().is_some() {
            let new = Waiting { number: wait.ok_or(Status::Locked)?, wanted };
            if self.inodes.get(&ino).is_some_and(|inode| inode.waiting.contains(&new)) {
                return Ok(LockSet { held: false });
            }
            // As on Linux, flock has no deadlock detection.
            if LockClass::of(pid) != LockClass::Flock && self.would_deadlock(ino, wanted) {
                return Err(Status::Deadlock);
            }
            self.check_lock_limit(session)?;
            self.change(ino, session, granted, |inode| {
                inode.waiting.push(new);
                false
            });
            return Ok(LockSet { held: false });
        }
        if self.check_lock_limit(session).is_err()
            && !self.inodes.get(&ino).is_some_and(|inode| inode.held.would_replace(owner, range, kind))
        {
            return Err(Status::NoLocks);
        }
        self.change(ino, session, granted, |inode| {
            let weaker = kind == LockKind::Read && inode.held.has_any(owner, range);
            inode.held.lock(owner, pid, range, kind);
            inode.waiting.retain(|it| it.wanted.owner.session != session || Some(it.number) != wait);
            weaker
        });
        if range == wal_index::WRITER {
            self.outdate_connections(ino);
        }
        Ok(LockSet { held: true })
    }

    /// Serves [`CancelLock`].
    fn cancel(&mut self, session: SessionId, request: &CancelLock) -> LockSet {
        let owner = Owner { session, owner: request.owner };
        let mut held = false;
        self.change(request.ino, session, &mut Vec::new(), |inode| {
            let before = inode.waiting.len();
            inode.waiting.retain(|it| (it.wanted.owner.session, it.number) != (session, request.wait));
            held = inode.waiting.len() == before && inode.held.has(owner, request.range, request.kind);
            false
        });
        LockSet { held }
    }

    fn test(&self, session: SessionId, request: &TestLock) -> LockTested {
        let first =
            self.blockers(request.ino, tested_lock(session, request)).min_by_key(|held| held.range.start);
        let to_reply = |held: &Locked<Owner>| LockHeld {
            range: held.range,
            kind: held.kind,
            pid: if held.owner.session == session { held.pid } else { 0 },
        };
        LockTested { held: first.map(to_reply) }
    }

    /// Replaces the session's locks with those that it claims. Its waiters are dropped and repeat their requests.
    ///
    /// # Errors
    /// If a claim conflicts with another session's lock. The session must not continue as if it held the lock.
    fn claim(
        &mut self,
        session: SessionId,
        claims: &[LockClaim],
        granted: &mut Vec<GrantedLock>,
    ) -> Result<(), ()> {
        let had = self.inodes_of(session);
        for ino in &had {
            self.change(*ino, session, &mut Vec::new(), |inode| {
                inode.drop_session(session);
                false
            });
        }
        let wanted = |&LockClaim { ino, owner, pid, range, kind }: &LockClaim| {
            (ino, Locked { owner: Owner { session, owner }, pid, range, kind })
        };
        if claims.iter().map(wanted).any(|(ino, lock)| self.blockers(ino, lock).next().is_some()) {
            return Err(());
        }
        for (ino, Locked { owner, pid, range, kind }) in claims.iter().map(wanted) {
            self.change(ino, session, &mut Vec::new(), |inode| {
                inode.held.lock(owner, pid, range, kind);
                false
            });
        }
        self.inodes_of(session).into_iter().for_each(|ino| self.outdate_connections(ino));
        // Serve the waiters only now, because the session has held the claimed ranges throughout.
        for ino in had {
            self.change(ino, session, granted, |_| true);
        }
        Ok(())
    }

    /// Drops the session's locks and waiters on an inode that it has closed.
    pub(crate) fn closed(&mut self, ino: Ino, session: SessionId, granted: &mut Vec<GrantedLock>) {
        if self.has_any(ino, session) {
            self.change(ino, session, granted, |inode| inode.drop_session(session));
        }
    }

    /// Releases all locks of a session and drops its waiters.
    pub(super) fn end_session(&mut self, session: SessionId, granted: &mut Vec<GrantedLock>) {
        for ino in self.inodes_of(session) {
            self.closed(ino, session, granted);
        }
    }

    /// Returns the number of the session's locks and waiting requests.
    #[must_use]
    pub(crate) fn count(&self, session: SessionId) -> usize {
        self.counts.get(&session).copied().unwrap_or(0)
    }

    pub(super) fn has_any(&self, ino: Ino, session: SessionId) -> bool {
        self.by_session.contains_key(&(session, ino))
    }

    /// Returns whether any session but `except` holds or awaits a lock on the inode.
    pub(super) fn is_used(&self, ino: Ino, except: Option<SessionId>) -> bool {
        let own = except.and_then(|session| self.by_session.get(&(session, ino)));
        self.inodes.get(&ino).is_some_and(|inode| Some(&inode.len()) != own)
    }

    fn inodes_of(&self, session: SessionId) -> Vec<Ino> {
        let all = self.by_session.range((session, Ino(0))..=(session, Ino(u64::MAX)));
        all.map(|((_, ino), _)| *ino).collect()
    }

    fn check_lock_limit(&self, session: SessionId) -> Result<(), Status> {
        if self.count(session) < SESSION_LOCKS_MAX { Ok(()) } else { Err(Status::NoLocks) }
    }

    /// Applies `how` to the locks of `session` on an inode. If it returns true, a range may be free and the waiters are
    /// served.
    fn change(
        &mut self,
        ino: Ino,
        session: SessionId,
        granted: &mut Vec<GrantedLock>,
        how: impl FnOnce(&mut Inode) -> bool,
    ) {
        let inode = self.inodes.entry(ino).or_default();
        let before = inode.len();
        let freed = how(inode);
        let after = inode.len();
        self.note(ino, session, before, after);
        if freed {
            self.grant_to_waiters(ino, granted);
        }
        if self.inodes.get(&ino).is_some_and(|inode| inode.held.is_empty() && inode.waiting.is_empty()) {
            self.inodes.remove(&ino);
        }
    }

    /// Charges the session for a change in the number of the inode's locks and waiters.
    fn note(&mut self, ino: Ino, session: SessionId, before: usize, after: usize) {
        fn adjust<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K, before: usize, after: usize) {
            let count = counts.remove(&key).unwrap_or(0) + after - before;
            counts.extend((count > 0).then_some((key, count)));
        }
        adjust(&mut self.counts, session, before, after);
        adjust(&mut self.by_session, (session, ino), before, after);
    }

    fn grant_to_waiters(&mut self, ino: Ino, granted: &mut Vec<GrantedLock>) {
        loop {
            let Some(inode) = self.inodes.get_mut(&ino) else { return };
            let free = |next: &Waiting| inode.held.blockers(next.wanted).next().is_none();
            let Some(at) = inode.waiting.iter().position(free) else { return };
            let before = inode.len();
            let Waiting { number, wanted: Locked { owner, pid, range, kind } } = inode.waiting.remove(at);
            inode.held.lock(owner, pid, range, kind);
            let after = inode.len();
            self.note(ino, owner.session, before, after);
            granted.push(GrantedLock { session: owner.session, notice: LockGiven { ino, wait: number } });
        }
    }

    /// Returns whether the request would deadlock: its blockers wait, directly or indirectly, for its own owner.
    fn would_deadlock(&self, ino: Ino, new: Locked<Owner>) -> bool {
        let mut waits: BTreeMap<Owner, Vec<(Ino, Locked<Owner>)>> = BTreeMap::new();
        for (at, inode) in &self.inodes {
            for Waiting { wanted, .. } in &inode.waiting {
                waits.entry(wanted.owner).or_default().push((*at, *wanted));
            }
        }
        let blocking_owners = |&(ino, wanted): &(Ino, _)| self.blockers(ino, wanted).map(|held| held.owner);
        let (mut seen, mut next) = (BTreeSet::new(), Vec::from_iter(blocking_owners(&(ino, new))));
        while let Some(owner) = next.pop() {
            if owner == new.owner {
                return true;
            }
            if seen.insert(owner) {
                next.extend(waits.get(&owner).into_iter().flatten().flat_map(blocking_owners));
            }
        }
        false
    }

    fn blockers(&self, ino: Ino, wanted: Locked<Owner>) -> impl Iterator<Item = &Locked<Owner>> {
        self.inodes.get(&ino).into_iter().flat_map(move |inode| inode.held.blockers(wanted))
    }
}

impl Inode {
    fn len(&self) -> usize {
        self.held.len() + self.waiting.len()
    }

    /// Drops a session's waiters and locks. Returns whether it had a lock.
    fn drop_session(&mut self, session: SessionId) -> bool {
        self.waiting.retain(|waiting| waiting.wanted.owner.session != session);
        self.held.retain(|held| held.owner.session != session)
    }
}

impl Core {
    pub(crate) fn set_lock(&mut self, client: &Client, request: &SetLock) -> Result<(), Status> {
        self.may_lock(client, request.ino, request.range, request.kind.is_some())?;
        if let Some(claim) =
            self.missing_claim(client.session, request.ino).filter(|_| request.kind.is_some())
        {
            // The client retries. A deferred request could be overtaken by its own cancellation.
            self.propose(None, claim, Then::Nothing)?;
            return Err(Status::Recalling);
        }
        self.check_wal_lock(client.session, request)?;
        if let SetLock { ino, owner, pid, range, kind: Some(kind), wait: None } = *request {
            let wanted = Locked { owner: Owner { session: client.session, owner }, pid, range, kind };
            if self.defer_for_close(client.caller, ino, wanted, None) {
                return Ok(());
            }
        }
        let mut granted = Vec::new();
        let set = self.coherence.locks.set(client.session, request, &mut granted)?;
        if request.range == dfs_proto::wal_index::WRITER {
            self.log_outdated_connections();
        }
        self.notify_lock_waiters(granted);
        self.respond(client.caller, &set)
    }

    pub(crate) fn cancel_lock(&mut self, client: &Client, request: &CancelLock) -> Result<(), Status> {
        self.may_lock(client, request.ino, request.range, false)?;
        if request.wait == CancelLock::CLOSING {
            let owner = Owner { session: client.session, owner: request.owner };
            self.coherence.locks.note_closing(request.ino, owner, self.now.mono);
        }
        let set = self.coherence.locks.cancel(client.session, request);
        self.respond(client.caller, &set)
    }

    pub(crate) fn test_lock(&mut self, client: &Client, request: &TestLock) -> Result<(), Status> {
        self.may_lock(client, request.ino, request.range, true)?;
        let wanted = tested_lock(client.session, request);
        if self.defer_for_close(client.caller, request.ino, wanted, Some(*request)) {
            return Ok(());
        }
        let tested = self.coherence.locks.test(client.session, request);
        self.respond(client.caller, &tested)
    }

    /// Validates a lock request. `more`: the request acquires or tests a lock, so it depends on other sessions' locks.
    fn may_lock(&mut self, client: &Client, ino: Ino, range: Range, more: bool) -> Result<(), Status> {
        if !range.is_lockable() {
            return Err(Status::Invalid);
        }
        // A request from an earlier connection has since been retried or abandoned.
        let live = self.coherence.sessions.get(client.session).ok_or(Status::NoSession)?;
        if live.conn != Some(client.caller.conn) {
            return Err(Status::Overloaded);
        }
        if !more {
            return Ok(());
        }
        if !self.coherence.grants.is_open(ino, client.session, false) {
            return Err(Status::Stale);
        }
        // A session that has not resumed yet may hold a lock on any file that predates the election.
        if self.is_in_grace(ino) && !planted!(LockTooSoon) {
            return Err(Status::Recalling);
        }
        if !range.is_reserved() {
            self.coherence.grants.forbid_following(ino, client.session);
        }
        // A follower, an appender or a reader that resumed late, can have the file open beside a Write grant, whose holder grants locks itself.
        if self.coherence.grants.has_other_write_grant(ino, client.session) {
            self.clear_grants(ino, client.session, false)?;
        }
        self.coherence.end_grant_wait(ino, client.session, false);
        Ok(())
    }

    /// Restores the locks of a resuming session. Its opens must be restored first.
    ///
    /// # Errors
    /// `NoSession` if one of them conflicts with another session's lock.
    pub(super) fn claim_locks(&mut self, session: SessionId, claims: &[LockClaim]) -> Result<(), Status> {
        let open = |claim: &&LockClaim| {
            self.coherence.grants.is_open(claim.ino, session, false) && claim.range.is_lockable()
        };
        let claims: Vec<LockClaim> = claims.iter().filter(open).copied().collect();
        for claim in claims.iter().filter(|claim| !claim.range.is_reserved()) {
            self.coherence.grants.forbid_following(claim.ino, session);
        }
        let mut granted = Vec::new();
        let outdated = self.outdated_indexes(session);
        let claimed = self.coherence.locks.claim(session, &claims, &mut granted);
        outdated.into_iter().for_each(|ino| self.coherence.locks.keep_outdated(ino, session));
        self.notify_lock_waiters(granted);
        claimed.map_err(|()| {
            log::error!(session:%; "cannot resume a session: another session now holds one of its locks");
            Status::NoSession
        })
    }

    /// Notifies waiting and deferred requests after locks have changed.
    pub(super) fn notify_lock_waiters(&mut self, granted: Vec<GrantedLock>) {
        self.serve_deferred_locks();
        for GrantedLock { session, notice } in granted {
            self.notify_session(session, &notice);
        }
    }
}

#[cfg(test)]
mod tests;
