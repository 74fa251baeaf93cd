//! Returns a grant that the master has recalled or has not renewed.
//!
//! The order is:
//! 1. New writes wait.
//! 2. Dirty data is written and committed.
//! 3. Reads and writes switch to the uncached path.
//! 4. The kernel drops its pages.
//! 5. The master is told.

use std::sync::Arc;

use dfs_proto::ids::{GrantId, Ino};
use dfs_proto::meta::{GrantBack, GrantKind};
use dfs_proto::planted;

use crate::deadline::Until;
use crate::file::Files;
use crate::inode::{Gate, Inode, State};
use crate::mutex::lock;
use crate::net::Net;
use crate::rpc::{Refused, Scope};

/// A grant that goes back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Back {
    pub(crate) ino: Ino,
    pub(crate) grant: GrantId,
    /// The count of writes given up, if the master has not heard of them all.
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
            lock(&self.returns).refuse(ino, id);
        }

        self.drain_grant(&inode, &mut state, Some(id));
    }

    /// A grant of an inode that is not open here: it went back already, or an open under way is about to bring it. Nothing
    /// waits for that open, which may itself wait for a grant that another mount keeps until this one is back.
    fn recalled_unknown(self: &Arc<Self>, ino: Ino, id: GrantId) {
        // The message that says so, with what it says of writes, may still be under way.
        let left = lock(&self.returns).refuse(ino, id).left;
        if self.inodes.get(ino).is_some() {
            // An open has just taken its answer in, maybe without having seen that.
            self.recalled(ino, id);
            return;
        }
        let files = Arc::clone(self);
        let incarnation = self.session.incarnation();
        self.env
            .spawn(async move { files.send_back(vec![Back { ino, grant: id, left }], incarnation).await });
    }

    /// Starts returning a grant that was recalled (`id`) or has lapsed. A truncation in progress finishes first.
    pub(super) fn drain_grant(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, id: Option<GrantId>) {
        state.grant.begin_drain();
        let (files, inode) = (Arc::clone(self), Arc::clone(inode));
        self.env.spawn(async move {
            inode
                .until(|state| {
                    // A truncation under way may itself wait for this. There is nothing to write, also where another open
                    // of ours was answered meanwhile that no grant stands any more.
                    let clean = state.grant.kind() != GrantKind::Write && state.is_settled();
                    (state.is_dead() || state.grant.gate() != Gate::Cutting || clean).then_some(())
                })
                .await;
            files.hand_back(&inode, id).await;
        });
    }

    /// Returns a grant in the order that the module describes. The gate is closed, or there is nothing to write.
    async fn hand_back(self: &Arc<Self>, inode: &Arc<Inode>, id: Option<GrantId>) {
        let clean = inode.lock().is_settled() || planted!(GrantBackUnflushed);
        let settled = if clean { Ok(()) } else { self.io.settle(inode, self.env.patience()).await };
        if let Err(error) = settled {
            log::error!(ino:% = inode.ino; "flush on grant recall failed: {error}; buffered writes are lost");
            self.env.memory.free(inode.lock().lose_dirty());
            inode.changed.notify_waiters();
            // Whoever has the file next writes over nothing that comes later.
            inode.until(|state| (state.is_dead() || state.buffer.flights() == 0).then_some(())).await;
        }
        let (left, unused) = {
            let mut state = inode.lock();
            let left = state.ops.unreported();
            if let Some(id) = id {
                self.note_given(inode.ino, id, left);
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
            self.send_back(vec![Back { ino: inode.ino, grant: id, left }], inode.incarnation).await;
            inode.lock().grant.end_return(id);
        }
    }

    /// An open may still be answered with this grant. One that was given up later stays noted.
    pub(super) fn note_given(&self, ino: Ino, id: GrantId, left: Option<u64>) {
        lock(&self.returns).refuse(ino, id).left = left;
    }

    /// Whether this grant, or one that came after it, was given up.
    pub(super) fn is_on_its_way_back(&self, ino: Ino, id: GrantId) -> bool {
        lock(&self.returns).is_refused(ino, id)
    }

    /// Tells the master that grants are given up.
    pub(super) async fn send_back(&self, back: Vec<Back>, incarnation: u64) {
        let left: Vec<_> = back.iter().filter_map(|back| back.left.map(|left| (back.ino, left))).collect();
        let request = GrantBack {
            grants: back.iter().map(|back| (back.ino, back.grant)).collect(),
            unsettled: left.iter().map(|(ino, _)| *ino).collect(),
        };
        match self.rpc.ask_in(&request, Scope::Session(incarnation), Until::NEVER).await {
            Ok(_) => self.master_knows_of(left),
            Err(Refused::SessionLost) => {}
            Err(error) => log::warn!("cannot release {} grants: {error}", request.grants.len()),
        }
        let mut returns = lock(&self.returns);
        request.grants.iter().for_each(|(ino, grant)| returns.taken(*ino, *grant));
    }
}
