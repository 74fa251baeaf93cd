//! File locks. The master arbitrates them. The client also records its own, so that it can claim them after a master
//! restart, and so that closing a file without locks needs no request. Under a write grant it arbitrates them itself: see `local`.
//!
//! Ordering:
//! - An unlock takes effect locally first, and a lock takes effect locally last. The claims of a resumed session
//!   therefore never exceed the granted locks. A request whose reply was lost takes effect when it is repeated.
//! - One lock request per inode is in flight at a time. A queued request is not in flight: the master notifies it.
//!
//! Owns the users' lock quotas and each inode's `LockState`. May use `inode` and the folders below it.

mod closing;
mod local;
mod reserved;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::locks::{LockClass, LockKind, Locked, Range};
use dfs_proto::meta::{CancelLock, LockGiven, LockHeld, LockSet, SetLock, TestLock};
use scopeguard::{ScopeGuard, guard};
use tokio::sync::Semaphore;

use crate::deadline::Until;
use crate::env::Env;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, Inode, InodeTable, LockQuotas, OpenFile};
use crate::net::Net;
use crate::rpc::{Refused, Rpc};
use crate::session::Session;

pub(crate) use self::reserved::Reserved;

/// The interval at which a waiting request is repeated, because the master's notification can be lost with a
/// connection.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an interrupted request waits for the reply to its cancellation. The lock may have been granted by then.
const CANCEL_WAIT: Duration = Duration::from_millis(50);

/// A lock request. Its `owner` is the kernel's lock owner: a process's file table, or an open file description. Its `pid` is
/// reported by F_GETLK. Tag that with [`LockClass::Fcntl`] to make the lock independent of [`crate::Client::flock`].
pub type LockAsk = Locked<u64>;

/// The folders that this one uses, and its own state.
pub(crate) struct Locks<N: Net> {
    env: Arc<Env<N>>,
    session: Arc<Session>,
    inodes: Arc<InodeTable>,
    rpc: Arc<Rpc<N>>,

    pub(crate) quotas: LockQuotas,
    /// One permit for each file with local locks.
    local_slots: Arc<Semaphore>,
}

impl<N: Net> Locks<N> {
    pub(crate) fn new(rpc: &Arc<Rpc<N>>, inodes: &Arc<InodeTable>) -> Arc<Locks<N>> {
        Arc::new(Locks {
            env: Arc::clone(&rpc.env),
            session: Arc::clone(&rpc.session),
            inodes: Arc::clone(inodes),
            rpc: Arc::clone(rpc),
            quotas: LockQuotas::default(),
            local_slots: Arc::new(Semaphore::new(local::FILES_MAX)),
        })
    }

    /// Acquires a lock within one session. `interrupted` makes the request wait for conflicting locks.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        wanted: LockAsk,
        interrupted: Option<impl Future<Output = ()>>,
    ) -> Result<()> {
        let inode = &file.inode;
        let LockAsk { owner, pid, range, kind } = wanted;
        file.await_closes(wanted, interrupted.is_some()).await;
        if let Some(result) = self.lock_locally(file, wanted, interrupted.is_some()) {
            return result;
        }
        let wait = interrupted.is_some().then(|| self.env.number());
        let request = SetLock { ino: inode.ino, owner, pid, range, kind: Some(kind), wait };
        // Registered before the request, because the notification can overtake the reply.
        let _waiter = wait.map(|number| {
            inode.lock().locks.begin_wait(number);
            guard(number, |number| inode.lock().locks.end_wait(number))
        });
        // A request that is dropped or times out is withdrawn, because the master may have granted or queued it.
        let unanswered = guard(request, |request| self.withdraw(file, request));
        let result = self.acquire(file, request, interrupted).await;
        if result != Err(Error::TimedOut) {
            ScopeGuard::into_inner(unanswered);
        }
        result
    }

    async fn acquire(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        request: SetLock,
        interrupted: Option<impl Future<Output = ()>>,
    ) -> Result<()> {
        let inode = &file.inode;
        let SetLock { owner, range, kind, wait, .. } = request;
        let (Some(number), Some(interrupted)) = (wait, interrupted) else {
            let is_held = self.set_lock(file, &request, self.env.default_deadline()).await?;
            return if is_held { Ok(()) } else { Err(Error::Locked) };
        };
        // A downgrade takes effect locally before it is sent, so it must not be reported as interrupted.
        let downgrades = kind == Some(LockKind::Read) && inode.lock().locks.has_any(owner, range);
        if downgrades && self.set_lock(file, &request, self.env.default_deadline()).await? {
            return Ok(());
        }
        let acquire = async {
            // Each attempt has its own timeout: on a soft mount, contention is not a server failure.
            while !self.set_lock(file, &request, self.env.default_deadline()).await? {
                let granted =
                    inode.until(|state| (state.is_dead() || state.locks.take_granted(number)).then_some(()));
                let _ = tokio::time::timeout(POLL_INTERVAL, granted).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            result = acquire => result,
            () = interrupted => self.cancel_wait(file, &request, number).await,
        }
    }

    /// Sends one lock or unlock request. Returns whether the lock is held; otherwise it conflicts or is queued.
    async fn set_lock(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        request: &SetLock,
        until: Until,
    ) -> Result<bool> {
        let inode = &file.inode;
        let _turn = inode.lock_turn.lock().await;
        let SetLock { owner, pid, range, kind, .. } = *request;
        {
            let mut state = inode.lock();
            state.locks.end_local();
            match kind {
                _ if state.is_dead() => return Err(Error::Stale),
                Some(kind) => state.locks.weaken(owner, range, kind),
                None => state.locks.unlock(owner, range),
            };
        }
        if kind.is_some() {
            Box::pin(self.update_master(inode, until)).await?;
        }
        loop {
            // No step records the lock: a caller that is cancelled must not get it.
            let reply = match self.rpc.apply(request, inode.scope(), until, |reply| reply).await {
                Ok(reply) => reply,
                Err(refused) => {
                    if kind.is_none() && refused == Refused::Final(Error::TimedOut) {
                        // The unlock has taken effect locally and must still reach the master.
                        self.withdraw(file, *request);
                    }
                    return Err(if refused == Refused::SessionLost { Error::Stale } else { refused.into() });
                }
            };
            let mut state = inode.lock();
            if state.is_dead() {
                return Err(Error::Stale);
            }
            // Checked under the inode's lock, which a resume also takes. A resume since the reply did not claim this
            // lock.
            if self.session.view().link != Some(reply.link) {
                continue;
            }
            let LockSet { held } = reply.body;
            if held && let Some(kind) = kind {
                state.locks.lock(file.id, Locked { owner, pid, range, kind });
            }
            return Ok(held);
        }
    }

    pub(crate) async fn unlock(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        owner: u64,
        range: Range,
        until: Until,
    ) -> Result<()> {
        let inode = &file.inode;
        {
            let mut state = inode.lock();
            if local::unlock(&mut state, owner, range) {
                return Ok(());
            }
            // An unlock does not cover a request that another thread of the owner has in flight.
            if !state.locks.has_any(owner, range) && !state.locks.has_waiters() {
                return Ok(());
            }
        }
        let request = SetLock { ino: inode.ino, owner, pid: 0, range, kind: None, wait: None };
        self.set_lock(file, &request, until).await.map(|_held| ())
    }

    /// Cancels a waiting request after a signal.
    async fn cancel_wait(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        request: &SetLock,
        number: u64,
    ) -> Result<()> {
        let SetLock { ino, owner, range, kind, .. } = *request;
        let Some(kind) = kind else { return Err(Error::Invalid) };
        let cancel = CancelLock { ino, owner, range, kind, wait: number };
        let inode = &file.inode;
        let until = Until::within(CANCEL_WAIT);
        let cancelled = async {
            let _turn = until.bound(inode.lock_turn.lock()).await?;
            self.rpc.call_in(&cancel, inode.scope(), until).await
        };
        match cancelled.await {
            Ok(reply) if !reply.held => {}
            // The lock was granted together with the signal. Repeating the request records it locally.
            Ok(_) => {
                let confirm = SetLock { wait: None, ..*request };
                if until.bound(self.set_lock(file, &confirm, until)).await == Ok(Ok(true)) {
                    return Ok(());
                }
                self.withdraw(file, confirm);
            }
            Err(Refused::SessionLost) => {}
            Err(_) => self.withdraw(file, *request),
        }
        Err(Error::Interrupted)
    }

    /// Withdraws an abandoned request in the background: removes it from the master's queue, and resets the owner's locks in its
    /// range to those recorded here.
    fn withdraw(self: &Arc<Self>, file: &Arc<OpenFile>, request: SetLock) {
        let (locks, inode) = (Arc::clone(self), Arc::clone(&file.inode));
        let withdraw = async move {
            if let SetLock { ino, owner, range, kind: Some(kind), wait: Some(wait), .. } = request {
                let cancel = CancelLock { ino, owner, range, kind, wait };
                locks.rpc.call_in(&cancel, inode.scope(), Until::NEVER).await?;
            }
            locks.send_parts(&inode, request).await
        };
        self.env.spawn(async move {
            if let Err(error) = withdraw.await {
                log::debug!(ino:% = request.ino; "cannot withdraw a lock request: {error}");
            }
        });
    }

    /// Sends the owner's local lock state in the request's range to the master, without a deadline. After an unlock, it
    /// sends only the unlocked parts: the master already knows of later locks.
    async fn send_parts(&self, inode: &Inode, request: SetLock) -> Result<()> {
        let _turn = inode.lock_turn.lock().await;
        let parts = {
            let mut state = inode.lock();
            state.locks.end_local();
            state.locks.held().parts(request.owner, request.range)
        };
        for (range, kind) in parts.into_iter().filter(|(_, kind)| request.kind.is_some() || kind.is_none()) {
            let part = SetLock { range, kind, wait: None, ..request };
            self.rpc.call_in(&part, inode.scope(), Until::NEVER).await?;
        }
        Ok(())
    }

    /// Handles the master's notification that a waiting request was granted.
    pub(crate) fn lock_granted(&self, granted: &LockGiven) {
        let Some(inode) = self.inodes.get(granted.ino) else { return };
        let mut state = inode.lock();
        if state.locks.note_granted(granted.wait) {
            drop(state);
            inode.changed.notify_waiters();
        }
    }

    /// Tells the master that the owner has released all locks that it has not taken again since.
    pub(crate) async fn unlock_ended(self: &Arc<Self>, file: &FileHandle, owner: u64) -> Result<()> {
        let file = &file.open();
        if !file.inode.lock().locks.unlocks_due().contains(&owner) {
            return Ok(());
        }
        let send = async {
            let _turn = file.inode.lock_turn.lock().await;
            self.send_due_unlocks(&file.inode, Until::NEVER).await.map_err(Error::from)
        };
        let sent = self.env.default_deadline().bound(send).await;
        if sent == Err(Error::TimedOut) {
            let (locks, inode) = (Arc::clone(self), Arc::clone(&file.inode));
            self.env.spawn(async move { locks.unlock_released(&inode).await });
        }
        // The end of the session has released the locks too.
        sent?.or_else(|error| if file.inode.ended_with(error) { Ok(()) } else { Err(error) })
    }

    /// Finds a lock that conflicts with `wanted`.
    pub(crate) async fn test_lock(
        &self,
        open: &OpenFile,
        wanted: LockAsk,
        until: Until,
    ) -> Result<Option<LockHeld>> {
        let (inode, LockAsk { owner, range, kind, .. }) = (&open.inode, wanted);
        let wanted = LockAsk { pid: LockClass::Fcntl.tag(0), ..wanted };
        open.await_closes(wanted, false).await;
        let is_behind = {
            let state = inode.lock();
            if self.decides(&state, open, range) {
                return Ok(local::first_blocker(&state, wanted));
            }
            !state.locks.unlocks_due().is_empty() || !state.locks.is_reported()
        };
        if is_behind {
            let _turn = until.bound(inode.lock_turn.lock()).await?;
            self.update_master(inode, until).await?;
        }
        let request = TestLock { ino: inode.ino, owner, range, kind };
        let held = self.rpc.call_in(&request, inode.scope(), until).await?.held;
        Ok(held.map(|held| LockHeld { pid: LockClass::untag(held.pid), ..held }))
    }
}
