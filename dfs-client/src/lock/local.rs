//! Local locks: under a write grant, the client grants and releases a file's locks without a request. No other client can take
//! or test a lock before that grant is returned.
//!
//! The master learns of the local locks that are still held:
//! - before the grant is returned;
//! - with the claims of a resume, so a grant that lapses needs no report;
//! - before a lock request or test that goes to it, such as one that must wait. It thus sees every lock of a deadlock.
//!
//! From then on the file's locks go through the master, until none is left.

use std::sync::Arc;

use dfs_proto::locks::{LockClass, Locked, Range};
use dfs_proto::meta::{LockHeld, SetLock};
use tokio::time::Instant;

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, OpenFile, State};
use crate::lock::{LockAsk, Locks};
use crate::net::Net;
use crate::rpc::Refused;

/// The most files with local locks. The master cannot count these against the session's limit.
pub(super) const FILES_MAX: usize = 512;
/// From this many locked ranges on, a file's locks go to the master. Each delays a recall by a round trip.
const RANGES_MAX: usize = 32;

fn is_full(state: &State) -> bool {
    state.locks.held().len() >= RANGES_MAX
}

/// Releases local locks, which needs neither grant nor lease. Returns false if the master must be asked.
pub(super) fn unlock(state: &mut State, owner: u64, range: Range) -> bool {
    let is_local =
        state.locks.is_local() && !(is_full(state) && state.locks.held().would_split(owner, range));
    if is_local {
        state.locks.unlock(owner, range);
    }
    is_local
}

/// Returns the conflicting lock of this client that F_GETLK reports.
pub(super) fn first_blocker(state: &State, wanted: LockAsk) -> Option<LockHeld> {
    let first = state.locks.held().blockers(wanted).min_by_key(|held| held.range.start)?;
    Some(LockHeld { range: first.range, kind: first.kind, pid: LockClass::untag(first.pid) })
}

impl<N: Net> Locks<N> {
    /// Returns whether this client's table alone decides a request.
    pub(super) fn decides(&self, state: &State, file: &OpenFile, range: Range) -> bool {
        (state.locks.is_local() || state.locks.is_unused())
            && state.may_buffer()
            && state.gate.is_open()
            && state.handles.is_bound(file.id)
            && range.is_lockable()
            // Without a link, a resume may already have collected its claims.
            && self.session.view().link.is_some()
            && self.session.lease_is_valid(self.env.now())
    }

    /// Grants or refuses a lock without a request. Returns `None` if the master must be asked.
    pub(super) fn lock_locally(&self, file: &OpenFile, wanted: LockAsk, waits: bool) -> Option<Result<()>> {
        let mut state = file.inode.lock();
        if !self.decides(&state, file, wanted.range) || is_full(&state) {
            return None;
        }
        if first_blocker(&state, wanted).is_some() {
            return (!waits).then_some(Err(Error::Locked));
        }
        if !state.locks.is_local() {
            // A request in flight may still change the master's table.
            let _turn = file.inode.lock_turn.try_lock().ok()?;
            state.locks.begin_local(Arc::clone(&self.local_slots).try_acquire_owned().ok()?);
        }
        state.locks.lock(file.id, wanted);
        Some(Ok(()))
    }

    /// Sends the due unlocks, the unreported locks and their announced closes. The caller holds the inode's `lock_turn`.
    pub(super) async fn update_master(&self, inode: &Inode, until: Until) -> Result<(), Refused> {
        let unreported: Vec<Locked<u64>> = {
            let mut state = inode.lock();
            state.locks.end_local();
            if state.locks.is_reported() { Vec::new() } else { state.locks.held().iter().copied().collect() }
        };
        self.send_due_unlocks(inode, until).await?;
        if unreported.is_empty() {
            return Ok(());
        }
        for Locked { owner, pid, range, kind } in unreported {
            let request = SetLock { ino: inode.ino, owner, pid, range, kind: Some(kind), wait: None };
            let sent = self.rpc.call_in(&request, inode.scope(), until).await;
            // The file may have been closed meanwhile.
            if inode.lock().locks.has_any(owner, range) {
                sent?;
            }
        }
        let closing = inode.lock().locks.closing_owners(Instant::now());
        self.send_announcements(inode, closing).await;
        inode.lock().locks.note_reported();
        Ok(())
    }

    /// Ensures that the master has the file's locks before it receives any later request of this session.
    pub(crate) async fn report_before_return(&self, inode: &Inode) {
        if inode.lock().locks.is_reported() {
            return;
        }
        let _turn = inode.lock_turn.lock().await;
        let Err(error) = self.update_master(inode, Until::NEVER).await else { return };
        // The master can refuse a lock, for example at the session's limit, but it accepts the claims of a resume.
        if let Some(link) = self.session.view().link.filter(|_| !inode.lock().locks.is_reported()) {
            log::warn!(ino:% = inode.ino; "cannot report locks: {error}; reconnecting to claim them");
            self.rpc.drop_link(link);
        }
    }
}
