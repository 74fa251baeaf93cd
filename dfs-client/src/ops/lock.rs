//! The client's operations that take, test and release fcntl and flock locks.

use std::sync::Arc;

use dfs_proto::locks::{LockClass, LockKind, Range};
use dfs_proto::meta::LockHeld;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, Inode, OpenFile};
use crate::lock::LockAsk;
use crate::net::Net;

impl<N: Net> Client<N> {
    /// Charges the handle's future locks to a user, so that one user cannot take all locks of the session. A request beyond the
    /// user's half of them fails with [`Error::NoLocks`]. Root has no such limit. Only the first user of a handle counts.
    pub fn charge_locks_to(&self, file: &FileHandle, uid: u32) {
        if uid != 0 {
            file.0.lock_quota.get_or_init(|| self.shared.locks.quotas.of(uid));
        }
    }

    /// Returns the owners on this client that have locked a part of `range`. Sends no request.
    #[must_use]
    pub fn lock_owners(&self, file: &FileHandle, range: Range) -> Vec<u64> {
        let open = file.open();
        let state = open.inode.lock();
        state.locks.held().overlapping(range, LockKind::Read).map(|held| held.owner).collect()
    }

    /// Locks a range, replacing the owner's locks in it (F_SETLK, F_SETLKW). With `interrupted`, it waits for
    /// conflicting locks until that future resolves. Without it, a conflict is [`Error::Locked`].
    ///
    /// Locks end with the session. A handle that held one then fails permanently; a request that only waited is
    /// repeated.
    ///
    /// Dropping the future withdraws the request. Locks that the owner already held stay, but a downgrade may have
    /// taken effect.
    pub async fn lock(
        &self,
        file: &FileHandle,
        ask: LockAsk,
        interrupted: Option<impl Future<Output = ()>>,
    ) -> Result<()> {
        let shared = &self.shared;
        if file.is_unregistered() {
            Box::pin(shared.files.ensure_open(file, shared.env.default_deadline())).await?;
        }
        let mut interrupted = std::pin::pin!(interrupted);
        // A waiting request counts as a lock, even if it is a conversion.
        let adds_lock = interrupted.is_some()
            || !file.open().inode.lock().locks.held().would_replace(ask.owner, ask.range, ask.kind);
        let reserved = if adds_lock { file.reserve_lock()? } else { None };
        loop {
            let open = file.open();
            let Err(error) = shared.locks.lock(&open, ask, interrupted.as_mut().as_pin_mut()).await else {
                if let Some(reserved) = reserved {
                    open.inode.lock().locks.charge(ask.owner, reserved);
                }
                return Ok(());
            };
            let recovered = Box::pin(shared.files.recover(file, &open, error, shared.env.default_deadline()));
            match interrupted.as_mut().as_pin_mut() {
                Some(signal) => tokio::select! {
                    biased;
                    result = recovered => result?,
                    () = signal => return Err(Error::Interrupted),
                },
                None => recovered.await?,
            }
        }
    }

    /// Locks the whole file as flock(2) does. The lock belongs to the handle. `interrupted` is as in [`Client::lock`].
    ///
    /// As on Linux, an upgrade that meets a conflict releases the shared lock, even if it then fails.
    pub async fn flock(
        &self,
        file: &FileHandle,
        pid: u32,
        kind: LockKind,
        interrupted: Option<impl Future<Output = ()>>,
    ) -> Result<()> {
        let ask =
            LockAsk { owner: flock_owner(file), pid: LockClass::Flock.tag(pid), range: Range::ALL, kind };
        if self.has_locked(file, ask.owner) {
            match self.lock(file, ask, None::<std::future::Pending<()>>).await {
                Err(Error::Locked) => self.funlock(file).await?,
                converted => return converted,
            }
        }
        self.lock(file, ask, interrupted).await
    }

    /// Releases the lock of [`Client::flock`].
    pub async fn funlock(&self, file: &FileHandle) -> Result<()> {
        self.unlock(file, flock_owner(file), Range::ALL).await
    }

    /// Unlocks a range (F_UNLCK). Needs no request if the owner holds none of it and no request waits.
    pub async fn unlock(&self, file: &FileHandle, owner: u64, range: Range) -> Result<()> {
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        let splits = file.open().inode.lock().locks.held().would_split(owner, range);
        let _reserved = if splits { file.reserve_lock()? } else { None };
        let unlock = |open| async move { shared.locks.unlock(&open, owner, range, until).await };
        shared.files.across_sessions(file, until, unlock).await
    }

    /// Returns a lock that conflicts with `ask`, if there is one (F_GETLK).
    pub async fn test_lock(&self, file: &FileHandle, ask: LockAsk) -> Result<Option<LockHeld>> {
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        let test = |open: Arc<OpenFile>| async move { shared.locks.test_lock(&open, ask, until).await };
        shared.files.across_sessions(file, until, test).await
    }

    /// Returns whether the owner holds a lock on the file through this client.
    #[must_use]
    pub fn has_locked(&self, file: &FileHandle, owner: u64) -> bool {
        self.inode_with_locks(file).lock().locks.has_any(owner, Range::ALL)
    }

    /// Drops the owner's locks locally, because its process has closed a descriptor of the file. Returns whether it had
    /// any. If so, call [`Client::unlock_ended`].
    pub fn end_locks(&self, file: &FileHandle, owner: u64) -> bool {
        self.inode_with_locks(file).lock().locks.end_owner(owner)
    }

    /// Reports [`Client::end_locks`] to the master. Ranges that were locked again under the same owner number stay
    /// locked; the kernel may have given that number to another process.
    pub async fn unlock_ended(&self, file: &FileHandle, owner: u64) -> Result<()> {
        if file.is_unregistered() {
            Box::pin(self.shared.files.ensure_open(file, self.shared.env.default_deadline())).await?;
        }
        self.shared.locks.unlock_ended(file, owner).await
    }

    /// Returns the inode that has the locks which were taken through any handle of the file.
    fn inode_with_locks(&self, file: &FileHandle) -> Arc<Inode> {
        let shared = file.is_unregistered().then(|| self.shared.inodes.get(file.ino())).flatten();
        shared.unwrap_or_else(|| Arc::clone(&file.open().inode))
    }

    /// Returns whether a lock that was taken through this handle is held.
    #[must_use]
    pub fn holds_locks(&self, file: &FileHandle) -> bool {
        file.open().holds_locks()
    }

    /// Announces that [`Client::release`] may follow shortly. Non-blocking requests of any client that conflict with the
    /// handle's locks wait briefly for that release.
    pub async fn announce_close(&self, file: &FileHandle) {
        self.shared.locks.announce_close(file).await;
    }
}

/// Returns the owner of a handle's flock. The kernel's number is not used, because it also owns the handle's OFD locks.
fn flock_owner(file: &FileHandle) -> u64 {
    0xf10c << 48 | file.0.first_id.0
}
