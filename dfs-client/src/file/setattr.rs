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
use crate::net::Net;
use crate::rpc::{Reply, Scope};

impl<N: Net> Files<N> {
    /// Returns whether an unanswered truncation of an ended session may have been applied. Repeating it could then delete data
    /// that other clients have written since.
    pub(crate) async fn may_have_truncated(&self, inode: &Inode, until: Until) -> Result<bool> {
        let attr = self.rpc.call_in(&Getattr { ino: inode.ino }, Scope::Any, until).await?.body;
        let state = inode.lock();
        Ok((attr.size_epoch, attr.size) != (state.size.epoch(), state.size.committed()))
    }

    pub(crate) async fn setattr_plain(
        &self,
        ino: Ino,
        handle: Option<Handle>,
        set: SetAttrs,
        caller: Caller,
        scope: Scope,
        until: Until,
    ) -> Result<Reply<Attr>> {
        let SetAttrs { mode, uid, gid, size, atime, mtime } = set;
        let make = |creds| Setattr { ino, handle, mode, uid, gid, size, atime, mtime, creds };
        let bare = self.cache.stays_bare(ino, self.cache.bare_lease(ino));
        let reply = self.rpc.call_as(caller, scope, until, make).await?;
        self.io.note_applied(ino, reply.index);
        self.cache.changed_but_bare(ino, bare.filter(|_| has_nothing_to_lose(&reply.body)));
        Ok(reply)
    }

    pub(crate) async fn setattr_open(
        &self,
        inode: &Arc<Inode>,
        handle: Option<Handle>,
        set: SetAttrs,
        caller: Caller,
        until: Until,
    ) -> Result<Attr> {
        if let Some((shown, write)) = self.io.defer_setattr(inode, &set, caller) {
            if let Some(write) = write {
                self.env.spawn(write);
            }
            return Ok(shown);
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
        let scope = Scope::Session(inode.incarnation);
        let writes = if set.size.is_some() { inode.lock().writeback.writes() } else { writes_before_commit };
        let reply = self.setattr_plain(inode.ino, handle, set, caller, scope, until).await?;
        let mut state = inode.lock();
        if (set.mtime.is_some() || set.size.is_some()) && state.writeback.writes() == writes {
            // This mtime wins, even if earlier buffered writes are sent after it.
            state.attrs.clear_touched();
        }
        if let Some(size) = set.size {
            // Only after the reply: until the master has truncated the file, readers see the buffered data, and a
            // refusal loses nothing.
            self.env.memory.free(state.buffer.truncate(size) + state.drop_ahead());
            state.truncate_to(size, self.session.facts().chunk_size);
        }
        if !state.is_dead() {
            state.take_reply(&reply);
        }
        let shown = state.show(reply.body);
        drop(state);
        drop(barrier);
        Ok(shown)
    }
}
