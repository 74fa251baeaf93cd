//! Grants that end: recalled by the master, not given again after its restart, or lost with the session.
//!
//! Order of a recall: no write enters the buffer, what is dirty is written and committed, reads and writes
//! go through, the kernel's pages go, and only then the master hears of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::frame::Frame;
use dfs_proto::ids::{ChunkId, GrantId, Ino, LogIndex};
use dfs_proto::meta::{
    AskSize, Callback, Grant, GrantBack, GrantKind, LocationsChanged, LockGiven, Recall, SessionResumed,
};
use dfs_proto::planted;
use dfs_proto::request::Op;
use tokio::sync::mpsc;

use crate::client::Client;
use crate::config::Ack;
use crate::inode::{Gate, Inode, State};
use crate::net::{Net, Notice};
use crate::rpc::{Refused, Scope};
use crate::session::View;
use crate::shared::{Shared, Until, lock};

/// A grant that goes back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Back {
    pub(crate) ino: Ino,
    pub(crate) grant: GrantId,
    /// The count of writes given up, if the master has not heard of them all.
    pub(crate) left: Option<u64>,
}

impl<N: Net> Client<N> {
    /// Has the kernel drop the pages that it has of the file, after something was written around them.
    pub async fn forget_pages(&self, ino: Ino) {
        self.shared.invalidate(ino).await;
    }
}

impl<N: Net> Shared<N> {
    /// Serves what the master sends unasked, until the network is gone.
    pub(crate) async fn serve_notices(self: Arc<Self>, mut notices: mpsc::Receiver<Notice>) {
        while let Some(notice) = notices.recv().await {
            match notice {
                Notice::Closed(link) => {
                    self.drop_link(link);
                }
                Notice::Frame(link, frame) => {
                    // It can come right behind the answer that takes the session up, before that was taken in. A callback is sent
                    // once, and somebody's change waits for it.
                    let up = |view: &View| (view.closed || view.link.is_some()).then_some(view.link);
                    if self.session.wait_for(up).await == Some(link) {
                        self.notice(&frame);
                    }
                }
            }
            if self.session.view().closed {
                return;
            }
        }
    }

    fn notice(self: &Arc<Self>, frame: &Frame) {
        match frame.header.op {
            Op::Recall => match frame.decode::<Recall>() {
                Ok(recall) => self.recalled(recall.ino, recall.grant),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::LockGiven => match frame.decode::<LockGiven>() {
                Ok(given) => self.lock_given(&given),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Callback => match frame.decode::<Callback>() {
                Ok(callback) => self.called_back(callback),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::AskSize => match frame.decode::<AskSize>() {
                Ok(question) => self.size_asked(question),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::LocationsChanged => match frame.decode::<LocationsChanged>() {
                Ok(changed) => self.relocated(&changed.chunks),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            other => log::debug!("ignoring an unexpected {other:?} message from the master"),
        }
    }

    /// Places of these chunks are old; a hint, so that only those who write learn it the hard way.
    fn relocated(&self, chunks: &[ChunkId]) {
        let inodes: Vec<_> = lock(&self.inodes).values().cloned().collect();
        for inode in inodes {
            inode.lock().locations.invalidate_moved(chunks);
        }
    }

    /// The master wants a grant back.
    fn recalled(self: &Arc<Self>, ino: Ino, id: GrantId) {
        let Some(inode) = self.inode(ino) else {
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
        if self.inode(ino).is_some() {
            // An open has just taken its answer in, maybe without having seen that.
            self.recalled(ino, id);
            return;
        }
        let shared = Arc::clone(self);
        let incarnation = self.session.incarnation();
        self.spawn(async move { shared.send_back(vec![Back { ino, grant: id, left }], incarnation).await });
    }

    /// Gives a grant up, by its recall or because it ended by itself, as soon as no truncation is under way.
    pub(super) fn drain_grant(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, id: Option<GrantId>) {
        state.grant.begin_drain();
        let (shared, inode) = (Arc::clone(self), Arc::clone(inode));
        self.spawn(async move {
            inode
                .until(|state| {
                    // A truncation under way may itself wait for this. There is nothing to write, also where another open
                    // of ours was answered meanwhile that no grant stands any more.
                    let clean = state.grant.kind() != GrantKind::Write && state.is_settled();
                    (state.is_dead() || state.grant.gate() != Gate::Cutting || clean).then_some(())
                })
                .await;
            shared.hand_back(&inode, id).await;
        });
    }

    /// See the module. The gate is closed, or there is nothing to write.
    async fn hand_back(self: &Arc<Self>, inode: &Arc<Inode>, id: Option<GrantId>) {
        let clean = inode.lock().is_settled() || planted!(GrantBackUnflushed);
        let settled = if clean { Ok(()) } else { self.settle(inode, self.patience()).await };
        if let Err(error) = settled {
            log::error!(ino:% = inode.ino; "flush on grant recall failed: {error}; buffered writes are lost");
            self.memory.free(inode.lock().lose_dirty());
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
            self.memory.free(state.end_drain(id));
            (left, unused)
        };
        inode.changed.notify_waiters();
        self.invalidate(inode.ino).await;
        self.release_closed(inode).await;
        self.drop_unused(inode, unused).await;
        if let Some(id) = id {
            self.send_back(vec![Back { ino: inode.ino, grant: id, left }], inode.incarnation).await;
            inode.lock().grant.end_return(id);
        }
    }

    /// Has the kernel's pages dropped, and waits for it: no longer than the session's lease, behind which
    /// the kernel was told to believe nothing.
    pub(crate) async fn invalidate(&self, ino: Ino) {
        let (ack, done) = Ack::new();
        self.upcalls.invalidate(ino, ack);
        let limit = Duration::from_millis(self.session.facts().lease_ms);
        if tokio::time::timeout(limit, done).await.is_err() {
            log::error!(ino:%; "page cache invalidation timed out");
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
        match self.ask_in(&request, Scope::Session(incarnation), Until::NEVER).await {
            Ok(_) => self.master_knows_of(left),
            Err(Refused::SessionLost) => {}
            Err(error) => log::warn!("cannot release {} grants: {error}", request.grants.len()),
        }
        let mut returns = lock(&self.returns);
        request.grants.iter().for_each(|(ino, grant)| returns.taken(*ino, *grant));
    }

    /// The session goes on with another master, or the same one restarted. `durable`: what was known to
    /// be on its disk.
    pub(crate) fn take_up(self: &Arc<Self>, resumed: &SessionResumed, durable: LogIndex, new_term: bool) {
        let grants: BTreeMap<Ino, Grant> = resumed.grants.iter().copied().collect();
        let inodes: Vec<_> = lock(&self.inodes).values().cloned().collect();
        for inode in inodes {
            let mut state = inode.lock();
            if new_term || resumed.tail_lost {
                state.change_master();
            }
            if resumed.tail_lost {
                self.memory.free(state.lose_tail(durable));
            }
            // The master answered before it had heard that a grant is given back.
            match grants.get(&inode.ino).filter(|grant| !self.is_on_its_way_back(inode.ino, grant.id)) {
                Some(grant) if grant.kind >= state.grant.kind() => state.grant.take(*grant),
                Some(_) | None if state.grant.kind() == GrantKind::None => {}
                Some(_) | None => {
                    state.grant.lapse();
                    // During a truncation what is buffered is cut, or leaves afterwards.
                    self.drain_grant(&inode, &mut state, None);
                }
            }
        }
    }

    /// Drops all inodes of a session that the master has ended. The next session learns whether their last changes survived.
    pub(crate) fn lose_everything(&self) {
        let inodes = std::mem::take(&mut *lock(&self.inodes));
        lock(&self.dirty).clear();
        lock(&self.idle).clear();
        let durable = self.session.log_seen().1;
        lock(&self.returns).forget_all();
        for inode in inodes.values() {
            let mut state = inode.lock();
            state.drop_flushed_mtime();
            self.suspend_handles(inode.ino, &mut state);
            let freed = state.end_session(self.session.capabilities_expire());
            lock(&self.owed).keep(inode.ino, &mut state, durable);
            drop(state);
            self.memory.free(freed);
            inode.changed.notify_waiters();
            let (ack, _) = Ack::new();
            self.upcalls.invalidate(inode.ino, ack);
        }
    }
}
