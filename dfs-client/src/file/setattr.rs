//! Sends attribute changes and truncations, ordered with the file's buffered writes.

use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Attr, Getattr, Setattr};

use crate::cache::has_nothing_to_lose;
use crate::config::{Caller, SetAttrs};
use crate::deadline::Until;
use crate::error::Result;
use crate::file::Files;
use crate::inode::Inode;
use crate::io::Barrier;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

/// An inode that is ready for a change, with the number of its writes that precede the change.
pub(crate) struct Prepared<N: Net> {
    inode: Arc<Inode>,
    writes: u64,
    /// Keeps the gate closed until the reply to a truncation is applied, even if its caller is cancelled.
    _barrier: Option<Barrier<N>>,
}

impl<N: Net> Files<N> {
    /// Returns whether an unanswered truncation of an ended session may have been applied. Repeating it could then delete data
    /// that other clients have written since.
    pub(crate) async fn may_have_truncated(&self, inode: &Inode, until: Until) -> Result<bool> {
        let attr = self.rpc.call_in(&Getattr { ino: inode.ino }, Scope::Any, until).await?;
        let state = inode.lock();
        Ok((attr.size_epoch, attr.size) != (state.size.epoch(), state.size.committed()))
    }

    /// Sends a change, and applies its reply to the inode that is in the table by then. `known` is the one from before the request. Returns
    /// `None` if another inode was written to during a truncation, in unknown order. The caller then repeats it.
    pub(crate) async fn send_setattr(
        self: &Arc<Self>,
        (ino, handle): (Ino, Option<Handle>),
        set: SetAttrs,
        known: Option<Arc<Prepared<N>>>,
        caller: Caller,
        until: Until,
    ) -> Result<Option<Attr>> {
        let SetAttrs { mode, uid, gid, size, atime, mtime } = set;
        let make = |creds| Setattr { ino, handle, mode, uid, gid, size, atime, mtime, creds };
        let scope = known.as_ref().map_or(Scope::Any, |known| known.inode.scope());
        let (files, bare) = (Arc::clone(self), self.cache.stays_bare(ino, self.cache.bare_lease(ino)));
        let step = move |reply: Reply<Attr>| {
            files.io.note_applied(ino, reply.index);
            files.cache.changed_but_bare(ino, bare.filter(|_| has_nothing_to_lose(&reply.body)));
            let inodes = files.inodes.lock();
            let Some(inode) = inodes.get(&ino) else {
                size.iter().for_each(|_| files.returns.lock().forget_size(reply.index));
                return Some(reply.body);
            };
            let known = known.as_ref().filter(|known| Arc::ptr_eq(&known.inode, inode));
            let mut state = inode.lock();
            state.attrs.note_mtime(mtime);
            let is_undisturbed = state.writeback.writes() == known.map_or(0, |known| known.writes);
            if (mtime.is_some() || size.is_some()) && is_undisturbed {
                // This mtime wins, even if earlier buffered writes are sent after it.
                state.attrs.clear_touched();
            }
            let is_ordered = size.is_none() || known.is_some() || is_undisturbed;
            if let Some(size) = size.filter(|_| is_ordered) {
                // Only after the reply: until the master has truncated the file, readers see the buffered data, and a
                // refusal loses nothing.
                files.env.memory.free(state.truncate_to(size, files.session.facts().chunk_size));
            }
            state.take_reply(&reply);
            is_ordered.then(|| state.show(reply.body))
        };
        self.rpc.apply_as(caller, scope, until, make, step).await
    }

    /// Works like [`Files::send_setattr`] for an inode in the table.
    pub(crate) async fn setattr_open(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        handle: Option<Handle>,
        set: SetAttrs,
        caller: Caller,
        until: Until,
    ) -> Result<Option<Attr>> {
        if let Some((shown, write)) = self.io.defer_setattr(inode, &set, caller) {
            if let Some(write) = write {
                self.env.spawn(write);
            }
            return Ok(Some(shown));
        }
        self.io.commit_deferred(inode.ino, until).await?;
        let writes_before_commit = inode.lock().writeback.writes();
        if set.mtime.is_some() && set.size.is_none() {
            // Otherwise the master would not learn that the contents have changed, and would keep the data version.
            self.io.commit_writes(inode, until).await?;
        }
        if (set.uid.is_some() || set.gid.is_some()) && inode.lock().budget.has_owner_quotas() {
            // The new owner's quota is checked against the committed size.
            Box::pin(self.io.flush_detached(inode, until)).await?;
        }
        let barrier = match set.size {
            Some(_) => Some(self.io.begin_truncate(inode, until).await?),
            None => None,
        };
        let _turn = inode.turn.lock().await;
        let writes = if set.size.is_some() { inode.lock().writeback.writes() } else { writes_before_commit };
        let known = Arc::new(Prepared { inode: Arc::clone(inode), writes, _barrier: barrier });
        self.send_setattr((inode.ino, handle), set, Some(known), caller, until).await
    }
}
