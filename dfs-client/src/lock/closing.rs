//! Orders lock requests after the closes that precede them.
//!
//! flock and open file description locks end at a file's last close. FUSE reports that close (RELEASE) after close(2) has
//! returned. It reports every close synchronously (FLUSH), but does not say whether it is the last. After each close of a handle
//! with locks, conflicting non-blocking requests therefore wait for the release, for at most [`CancelLock::CLOSING_MS`]. This
//! client's requests wait here, and other clients' requests wait at the master.

use std::time::Duration;

use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{CancelLock, SetLock};
use tokio::time::Instant;

use crate::deadline::Until;
use crate::error::Result;
use crate::inode::{FileHandle, Inode, OpenFile, State};
use crate::lock::{LockAsk, Locks};
use crate::net::Net;
use crate::rpc::Refused;

/// How long a close waits for the master to acknowledge its announcement.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

impl OpenFile {
    /// Waits for announced closes whose release would change the outcome of `wanted`.
    pub(super) async fn await_closes(&self, wanted: LockAsk, blocking: bool) {
        let awaited =
            |state: &State| state.locks.awaited_close(wanted, self.serial, blocking, Instant::now());
        let Some(expires) = awaited(&self.inode.lock()) else { return };
        let released = self.inode.until(|state| awaited(state).is_none().then_some(()));
        // A timeout means that the close was not the last one.
        let _ = tokio::time::timeout_at(expires, released).await;
    }

    pub(crate) fn holds_locks(&self) -> bool {
        let state = self.inode.lock();
        !state.is_dead() && state.locks.holds_through(self.id)
    }
}

impl<N: Net> Locks<N> {
    /// Sends the unlocks of closed descriptors. The caller holds the inode's `lock_turn`.
    pub(super) async fn send_due_unlocks(&self, inode: &Inode, until: Until) -> Result<(), Refused> {
        loop {
            let Some(owner) = inode.lock().locks.unlocks_due().first().copied() else { return Ok(()) };
            let parts = inode.lock().locks.held().parts(owner, Range::ALL);
            for &(range, _) in parts.iter().filter(|(_, kind)| kind.is_none()) {
                let request = SetLock { ino: inode.ino, owner, pid: 0, range, kind: None, wait: None };
                self.rpc.call_in(&request, inode.scope(), until).await?;
            }
            let mut state = inode.lock();
            // Another close may have released more meanwhile. Nothing is locked during the turn, so the loop ends.
            if state.locks.held().parts(owner, Range::ALL) == parts {
                state.locks.note_unlock_sent(owner);
            }
        }
    }

    /// Wakes the requests that wait for a release, and reports it to the master.
    pub(crate) async fn unlock_released(&self, inode: &Inode) {
        inode.changed.notify_waiters();
        let _turn = inode.lock_turn.lock().await;
        if let Err(error) = self.send_due_unlocks(inode, Until::NEVER).await {
            log::debug!(ino:% = inode.ino; "cannot unlock a closed file: {error}");
        }
    }

    /// Announces to the master that the handle's release may follow shortly.
    pub(crate) async fn announce_close(&self, file: &FileHandle) {
        let open = file.open();
        if !open.holds_locks() {
            return;
        }
        let note = |state: &mut State| {
            let expires = Instant::now() + Duration::from_millis(CancelLock::CLOSING_MS);
            let opens = state.handles.opens();
            state.locks.announce_close(open.id, expires, opens);
        };
        let owners = {
            let mut state = open.inode.lock();
            if !state.locks.is_reported() {
                // The announcement follows the report of the locks, if there is one in time.
                note(&mut state);
            }
            if state.locks.is_local() {
                return;
            }
            state.locks.owners_through(open.id).collect()
        };
        self.send_announcements(&open.inode, owners).await;
        note(&mut open.inode.lock());
    }

    pub(super) async fn send_announcements(&self, inode: &Inode, owners: Vec<u64>) {
        let until = Until::within(ANNOUNCE_TIMEOUT);
        for owner in owners {
            let (range, kind, wait) = (Range::ALL, LockKind::Read, CancelLock::CLOSING);
            let request = CancelLock { ino: inode.ino, owner, range, kind, wait };
            if let Err(error) = self.rpc.call_in(&request, inode.scope(), until).await {
                log::debug!(ino:% = inode.ino; "cannot announce a close to the master: {error}");
                break;
            }
        }
    }
}
