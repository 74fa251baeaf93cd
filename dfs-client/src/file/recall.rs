//! Returns a grant that the master has recalled or has not renewed.
//!
//! The order is:
//! 1. New writes wait.
//! 2. Dirty data is written and committed.
//! 3. Reads and writes switch to the uncached path.
//! 4. The kernel drops its pages.
//! 5. Local locks are reported.
//! 6. The master is notified.

use std::sync::Arc;

use dfs_proto::ids::{GrantId, Ino};
use dfs_proto::meta::{GrantBack, GrantKind};
use dfs_proto::planted;

use crate::deadline::Until;
use crate::file::Files;
use crate::inode::{Gate, Inode, State};
use crate::net::Net;
use crate::rpc::{Refused, Scope};

/// A grant that is being returned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantReturn {
    pub(crate) ino: Ino,
    pub(crate) grant: GrantId,
    /// The number of abandoned writes, if some are not reported to the master yet.
    pub(crate) left: Option<u64>,
}

impl<N: Net> Files<N> {
    /// Handles the master's recall of a grant.
    pub(crate) fn recalled(self: &Arc<Self>, ino: Ino, id: GrantId) {
        let Some(inode) = self.inodes.get(ino) else {
            self.recalled_unknown(ino, id);
            return;
        };
        let mut state = inode.lock();
        if !state.grant.begin_return(id) {
            return;
        }
        if id > state.grant.last_id() {
            self.returns.lock().refuse(ino, id);
        }

        self.drain_grant(&inode, &mut state, Some(id));
    }

    /// Handles a recall for an inode that is not in the table. Either the grant was already returned, or an open in
    /// flight is about to deliver it. The return does not wait for that open, which may itself wait for a grant that
    /// another client keeps until this one is returned.
    fn recalled_unknown(self: &Arc<Self>, ino: Ino, id: GrantId) {
        // An earlier return, with its report of abandoned writes, may still be in flight.
        let left = self.returns.lock().refuse(ino, id).left;
        if self.inodes.get(ino).is_some() {
            // An open has just installed its reply, possibly before the grant was voided.
            self.recalled(ino, id);
            return;
        }
        let files = Arc::clone(self);
        let incarnation = self.session.incarnation();
        self.env.spawn(async move {
            files.send_returns(vec![GrantReturn { ino, grant: id, left }], incarnation).await
        });
    }

    /// Starts returning a grant that was recalled (`id`) or has lapsed. A truncation in progress finishes first.
    pub(super) fn drain_grant(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, id: Option<GrantId>) {
        state.grant.begin_drain();
        let (files, inode) = (Arc::clone(self), Arc::clone(inode));
        self.env.spawn(async move {
            inode
                .until(|state| {
                    // A truncation in progress may itself wait for this return. There is nothing to write then, even if
                    // the reply to another local open has meanwhile shown that no grant is held.
                    let clean = state.grant.kind() != GrantKind::Write && state.is_flushed();
                    (state.is_dead() || state.grant.gate() != Gate::Truncating || clean).then_some(())
                })
                .await;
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
            inode
                .until(|state| (state.is_dead() || state.buffer.batches_in_flight() == 0).then_some(()))
                .await;
        }
        let (left, unused) = {
            let mut state = inode.lock();
            let left = state.ops.unreported();
            if let Some(id) = id {
                self.note_returned(inode.ino, id, left);
            }
            let unused = state.locations.take_unused();
            self.env.memory.free(state.end_drain(id));
            (left, unused)
        };
        inode.changed.notify_waiters();
        self.cache.invalidate(inode.ino).await;
        self.release_closed(inode).await;
        self.drop_unused(inode, unused).await;
        if let Some(id) = id {
            if !planted!(LockNotReported) {
                self.locks.report_before_return(inode).await;
            }
            self.send_returns(vec![GrantReturn { ino: inode.ino, grant: id, left }], inode.incarnation).await;
            inode.lock().grant.end_return(id);
        }
    }

    /// Voids a returned grant, which the reply to an open may still carry. A later returned grant stays recorded.
    pub(super) fn note_returned(&self, ino: Ino, id: GrantId, left: Option<u64>) {
        self.returns.lock().refuse(ino, id).left = left;
    }

    /// Returns whether this grant or a later one was returned.
    pub(super) fn is_returned(&self, ino: Ino, id: GrantId) -> bool {
        self.returns.lock().is_refused(ino, id)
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
        request.grants.iter().for_each(|(ino, grant)| returns.taken(*ino, *grant));
    }
}
