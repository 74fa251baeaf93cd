//! Evicts idle inodes. An inode keeps its grant after the last close, so that the next open needs no recall, until more
//! than `Config::idle_grants` inodes are idle.

use std::sync::Arc;

use dfs_proto::ids::{ChunkId, GrantId};
use dfs_proto::meta::Commit;
use dfs_proto::units::ChunkIndex;
use futures_util::future::join_all;

use crate::error::Error;
use crate::file::Files;
use crate::file::recall::GrantReturn;
use crate::inode::Inode;
use crate::net::Net;

/// The most idle grants that accumulate for one return message.
const GRANTS_BACK_BATCH: usize = 64;

impl<N: Net> Files<N> {
    /// Returns the oldest grants beyond the limit, in batches. A message per closed file would cost as much as the
    /// close.
    pub(super) fn trim_idle(self: &Arc<Self>) {
        let most = self.env.config.idle_grants;
        let oldest = {
            let mut idle = self.idle.lock();
            if idle.len() < most + (most / 2).clamp(1, GRANTS_BACK_BATCH) {
                return;
            }
            let mut oldest = Vec::with_capacity(idle.len() - most);
            while idle.len() > most {
                oldest.extend(idle.pop_first());
            }
            oldest
        };
        let files = Arc::clone(self);
        self.env.spawn(async move { files.evict_all(oldest).await });
    }

    /// Evicts the inodes that are still idle under these numbers.
    pub(super) fn evict_idle(self: &Arc<Self>, numbers: &[u64]) {
        let inodes: Vec<_> = {
            let mut idle = self.idle.lock();
            numbers.iter().filter_map(|number| idle.remove_entry(number)).collect()
        };
        if !inodes.is_empty() {
            self.env.spawn(Arc::clone(self).evict_all(inodes));
        }
    }

    /// Evicts idle inodes and returns their grants. An inode that needs a flush gets its own task, so that it does not
    /// delay the others.
    async fn evict_all(self: Arc<Self>, idle: Vec<(u64, Arc<Inode>)>) {
        let incarnation = self.session.incarnation();
        let mut flushed = Vec::with_capacity(idle.len());
        for (number, inode) in idle {
            if inode.incarnation == incarnation && inode.lock().is_flushed() {
                flushed.push((number, inode));
                continue;
            }
            let files = Arc::clone(&self);
            self.env.spawn(async move {
                // A deleted file has nothing left to flush.
                let flushed = files.io.flush(&inode, files.env.default_deadline()).await;
                if matches!(flushed, Ok(()) | Err(Error::Stale))
                    && let Some(grant) = files.evict_if_idle(&inode, number).await
                {
                    files.send_returns(vec![grant], inode.incarnation).await;
                }
            });
        }
        // Side by side, because a recall of any of them waits for this return.
        let back = join_all(flushed.iter().map(|(number, inode)| self.evict_if_idle(inode, *number))).await;
        let back: Vec<_> = back.into_iter().flatten().collect();
        self.io.trim_unsynced();
        if !back.is_empty() {
            self.send_returns(back, incarnation).await;
        }
    }

    /// Evicts an inode if it is still idle and flushed. Returns the grant to give back.
    async fn evict_if_idle(&self, inode: &Inode, number: u64) -> Option<GrantReturn> {
        let (grant, left, unused) = {
            let mut inodes = self.inodes.lock();
            let mut state = inode.lock();
            let reopened = !state.handles.is_idle_as(number);
            if reopened || state.is_dead() || !state.is_flushed() || !state.gate.is_open() {
                return None;
            }
            let (grant, unused) = (state.grant().id, state.locations_mut().take_unused());
            // Any handle that is still held now sees a dead inode.
            self.env.memory.free(state.evict());
            inodes.remove(&inode.ino);
            self.pass_errors_to_suspended(inode.ino, &state);
            self.io.keep_unsynced(inode.ino, &mut state, self.session.log_seen().1);
            self.session.raise_op_floor(state.ops.clear());
            let mut returns = self.returns.lock();
            returns.forget_size(state.attrs.as_of());
            if grant != GrantId(0) {
                returns.begin(inode.ino, grant);
            }
            (grant, state.ops.unreported(), unused)
        };
        self.hurry_releases(inode.ino);
        self.drop_unused(inode, unused).await;
        (grant != GrantId(0)).then_some(GrantReturn { ino: inode.ino, grant, left })
    }

    /// Releases chunks that were allocated for this client and never written.
    pub(super) async fn drop_unused(&self, inode: &Inode, unused: Vec<(ChunkIndex, ChunkId)>) {
        if unused.is_empty() {
            return;
        }
        let request = Commit { unused, ..Commit::nothing(inode.ino, inode.size_epoch()) };
        if let Err(error) = self.rpc.call_in(&request, inode.scope(), self.env.default_deadline()).await {
            // The file may be gone, and its chunks with it.
            log::debug!("cannot release unused chunks of inode {}: {error}", inode.ino);
        }
    }
}
