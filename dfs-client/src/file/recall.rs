//! Returns a grant that the master has recalled or has not renewed.
//!
//! A client that is appending first continues for up to [`TURN_MAX`]. The order is then:
//! 1. New writes wait.
//! 2. Dirty data is written and committed.
//! 3. Reads and writes switch to the uncached path.
//! 4. The kernel drops its pages, and an append in progress ends.
//! 5. Local locks are reported.
//! 6. The master is notified.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{GrantId, Ino, LogIndex};
use dfs_proto::meta::GrantBack;
use dfs_proto::planted;
use tokio::time::{Instant, sleep};

use crate::deadline::Until;
use crate::file::Files;
use crate::inode::{Inode, State};
use crate::net::Net;
use crate::rpc::{Refused, Scope};

/// How long appends continue after a recall. A hand-over takes about eight round trips, in which nobody appends.
const TURN_MAX: Duration = Duration::from_millis(20);
/// The time limit of the append that asked for the turn, which may need a few round trips. `TURN_MAX` begins after that append.
const FIRST_APPEND_MAX: Duration = Duration::from_millis(500);
/// A turn ends early after this time without an append.
const TURN_IDLE: Duration = Duration::from_millis(4);

/// A grant that is being returned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantReturn {
    pub(crate) ino: Ino,
    pub(crate) grant: GrantId,
    /// The number of abandoned writes, if some are not reported to the master yet.
    pub(crate) left: Option<u64>,
}

/// Decides whether a new grant is void. The master can hold the reply to an open, and the inode may not be in the table meanwhile.
#[derive(Debug, Default)]
pub(super) struct Returns {
    /// The returns that the master has not confirmed yet.
    in_progress: BTreeSet<(Ino, GrantId)>,
    /// The newest grant that was returned. A leader numbers its grants in order.
    newest: GrantId,
    /// The log index of the newest size that no inode in the table has.
    forgotten: LogIndex,
}

impl Returns {
    /// Records a return. Returns false if it is in progress already.
    pub(super) fn begin(&mut self, ino: Ino, id: GrantId) -> bool {
        self.newest = self.newest.max(id);
        self.in_progress.insert((ino, id))
    }

    pub(super) fn forget_size(&mut self, index: LogIndex) {
        self.forgotten = self.forgotten.max(index);
    }

    /// Returns whether a grant from the reply at `index` may have been returned, or may have an outdated size.
    pub(super) fn voids(&self, id: GrantId, index: LogIndex) -> bool {
        id <= self.newest || index < self.forgotten
    }
}

impl<N: Net> Files<N> {
    /// Handles the master's recall of a grant. The return does not wait for an open whose reply has that grant: the open may itself wait
    /// for a grant that another client keeps until this one is returned.
    pub(crate) fn recalled(self: &Arc<Self>, ino: Ino, id: GrantId) {
        self.session.assert_in_step();
        if let Some(inode) = self.inodes.get(ino) {
            let mut state = inode.lock();
            if state.grant().id != id || !state.handles.has_appender() {
                self.give_back(&inode, &mut state, id);
            } else if self.returns.lock().begin(ino, id) {
                self.env.spawn(Arc::clone(self).end_turn(Arc::clone(&inode), id));
            }
        } else if self.returns.lock().begin(ino, id) {
            let (files, incarnation) = (Arc::clone(self), self.session.incarnation());
            let back = vec![GrantReturn { ino, grant: id, left: None }];
            self.env.spawn(async move { files.send_returns(back, incarnation).await });
        }
    }

    /// Starts to return a recalled grant once its appenders pause, or their time is up.
    async fn end_turn(self: Arc<Self>, inode: Arc<Inode>, id: GrantId) {
        let (recalled, mut writes) = (Instant::now(), inode.lock().writeback.writes());
        let (mut active, mut began) = (recalled, recalled);
        loop {
            sleep(TURN_IDLE / 4).await;
            let (mut state, now) = (inode.lock(), Instant::now());
            if std::mem::replace(&mut writes, state.writeback.writes()) != writes
                || state.handles.appending > 0
            {
                active = now;
            }
            if state.handles.beginning_turn > 0 {
                began = now.min(recalled + FIRST_APPEND_MAX);
            }
            if now >= (active + TURN_IDLE).min(began + TURN_MAX) {
                return self.drain_grant(&inode, &mut state, Some(id));
            }
        }
    }

    /// Starts to return a grant, unless that is in progress.
    pub(super) fn give_back(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, id: GrantId) {
        if self.returns.lock().begin(inode.ino, id) {
            self.drain_grant(inode, state, Some(id));
        }
    }

    /// Starts returning a grant that was recalled (`id`) or has lapsed. A truncation in progress finishes first.
    pub(super) fn drain_grant(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, id: Option<GrantId>) {
        state.gate.begin_drain();
        let (files, inode) = (Arc::clone(self), Arc::clone(inode));
        self.env.spawn(async move {
            // Any other truncation may itself wait for this return. There is nothing to write then.
            inode.until(|state| (!state.is_truncating_own_data()).then_some(())).await;
            files.return_grant(&inode, id).await;
        });
    }

    /// Returns a grant in the order that the module describes. The gate is closed, or there is nothing to write.
    async fn return_grant(self: &Arc<Self>, inode: &Arc<Inode>, id: Option<GrantId>) {
        let clean = inode.lock().is_flushed() || planted!(GrantBackUnflushed);
        let flushed = if clean { Ok(()) } else { self.io.flush(inode, self.env.default_deadline()).await };
        if let Err(error) = flushed {
            log::error!(ino:% = inode.ino; "flush on grant recall failed: {error}; buffered writes are lost");
            self.env.memory.free(inode.lock().lose_dirty());
            inode.changed.notify_waiters();
            // No late write may overwrite the data of the file's next writer.
            inode.until_batches_end().await;
        }
        let (left, unused) = {
            let mut state = inode.lock();
            let unused = state.locations_mut().take_unused();
            self.env.memory.free(state.end_drain(id));
            (state.ops.unreported(), unused)
        };
        inode.changed.notify_waiters();
        self.cache.invalidate(inode.ino).await;
        if let Some(call) = id.and_then(|_| self.env.upcalls.grant_ends(inode.ino)) {
            call.await;
        }
        self.release_closed(inode).await;
        self.drop_unused(inode, unused).await;
        if let Some(id) = id {
            if !planted!(LockNotReported) {
                self.locks.report_before_return(inode).await;
            }
            self.send_returns(vec![GrantReturn { ino: inode.ino, grant: id, left }], inode.incarnation).await;
        }
    }

    /// Sends returned grants to the master.
    pub(super) async fn send_returns(&self, back: Vec<GrantReturn>, incarnation: u64) {
        let left: Vec<_> = back.iter().filter_map(|back| back.left.map(|left| (back.ino, left))).collect();
        let request = GrantBack {
            grants: back.iter().map(|back| (back.ino, back.grant)).collect(),
            unsettled: left.iter().map(|(ino, _)| *ino).collect(),
        };
        match self.rpc.call_in(&request, Scope::Session(incarnation), Until::NEVER).await {
            Ok(_) => self.note_reported(left),
            Err(Refused::SessionLost) => {}
            Err(error) => self
                .rpc
                .warn_unless_closed(format_args!("cannot release {} grants: {error}", request.grants.len())),
        }
        let mut returns = self.returns.lock();
        request.grants.iter().for_each(|grant| _ = returns.in_progress.remove(grant));
    }
}
