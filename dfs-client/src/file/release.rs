//! Releases handles, and reports them to the master in batches.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::Release;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::deadline::Until;
use crate::file::Files;
use crate::inode::{FileHandle, Inode};
use crate::net::Net;
use crate::rpc::Scope;

/// How long closed handles are gathered into one message.
const RELEASE_GATHER: Duration = Duration::from_millis(10);

/// This many closed handles are reported without that wait.
const RELEASE_BATCH: usize = 1024;

/// The closed handles that are not reported to the master yet, each with the number of abandoned writes if some are
/// unreported.
#[derive(Debug, Default)]
pub(super) struct Releases {
    list: Mutex<Vec<(Ino, Handle, Option<u64>)>>,
    wake: Notify,
    /// The idle numbers of published files among them. Their write grants follow the release, because any other client's first
    /// read would have to recall them, and would wait for the session's end if this client died.
    published: Mutex<Vec<u64>>,
}

impl<N: Net> Files<N> {
    /// Wakes the task that sends releases, so that it notices the shutdown.
    pub(crate) fn stop(&self) {
        self.releases.wake.notify_one();
    }

    /// Releases a handle. Its unlocks and its flush continue in the background.
    pub(crate) fn release(self: &Arc<Self>, handle: FileHandle) {
        // Only now is that close known to be the final one.
        if handle.open().seen.lock().close_failed {
            self.note_loss_reported(&handle);
        }
        let open = self.unbind(&handle);
        let inode = &open.inode;
        if handle.0.leased.is_some() {
            let is_registered = !handle.is_unregistered();
            self.release_leased(&handle, inode, is_registered);
            if !is_registered {
                return;
            }
        }
        let (flushed, lockers) = {
            let mut state = inode.lock();
            state.handles.unbind(open.id);
            state.errors.released(*open.seen.lock());
            (state.is_flushed(), state.locks.close_handle(open.id))
        };
        // The master needs the handle to apply a queued creation or commit.
        let is_queued = open.access.write && self.dirs.last_change(inode.ino).is_some();
        if flushed && !is_queued && lockers.is_empty() {
            if !self.defer_close(&open) {
                self.closed(inode, open.id);
            }
        } else {
            let (files, inode, id) = (Arc::clone(self), Arc::clone(inode), open.id);
            self.env.spawn(async move {
                if !lockers.is_empty() {
                    files.locks.unlock_released(&inode).await;
                }
                if let Err(error) = files.io.flush(&inode, files.env.default_deadline()).await {
                    log::warn!(ino:% = inode.ino; "flush on close failed: {error}");
                    // Its writes may still be in flight.
                    inode.lock().ops.note_abandoned();
                }
                if let Some(last) = files.dirs.last_change(inode.ino) {
                    _ = files.dirs.outcome(last).await;
                }
                files.closed(&inode, id);
            });
        }
    }

    /// Removes a handle that has nothing left to flush, and queues its release.
    pub(super) fn closed(self: &Arc<Self>, inode: &Arc<Inode>, handle: Handle) {
        let mut state = inode.lock();
        if state.handles.remove(handle).is_some_and(|access| access.write) {
            self.cache.note_written(inode.ino);
        }
        state.attrs.newly_created = false;
        let left = state.ops.unreported();
        let last = state.handles.is_empty();
        if state.is_dead() {
            return;
        }
        if last {
            self.env.memory.free(state.drop_ahead());
            let number = self.env.number();
            state.handles.mark_idle(number);
            self.idle.lock().insert(number, Arc::clone(inode));
            if state.handles.is_published && state.may_buffer() {
                self.releases.published.lock().push(number);
            }
        } else {
            self.env.memory.free(state.evict_ahead(|_, slot| slot.owner == handle));
        }
        // Another client that needs the file recalls the grant, and that reports the handle. The lock orders this with a recall.
        let may_wait = last && left.is_none() && state.may_buffer() && state.gate.is_open();
        let is_lazy = may_wait
            && state.handles.is_created
            && !state.handles.is_published
            && self.release_lazily(inode.ino, handle);
        drop(state);
        if !is_lazy {
            self.report_closed(inode.ino, handle, left);
        }
        if last {
            self.trim_idle();
        }
    }

    /// Leaves the release of a handle to another request, if one is likely to follow. Returns whether it did.
    pub(super) fn release_lazily(&self, ino: Ino, handle: Handle) -> bool {
        let listed = self.session.release_lazily((ino, handle), self.env.now());
        if listed == Some(1) {
            self.releases.wake.notify_one();
        }
        listed.is_some()
    }

    /// Stops waiting for another request to carry the inode's releases.
    pub(super) fn hurry_releases(&self, ino: Ino) {
        for (_, handle) in self.session.take_releases(Some(ino)) {
            self.report_closed(ino, handle, None);
        }
    }

    /// Queues the release of a handle. `left` is the number of abandoned writes, if some are unreported.
    pub(super) fn report_closed(&self, ino: Ino, handle: Handle, left: Option<u64>) {
        let many = {
            let mut list = self.releases.list.lock();
            list.push((ino, handle, left));
            list.len() == 1 || list.len() >= RELEASE_BATCH
        };
        if many {
            self.releases.wake.notify_one();
        }
    }

    /// Records how many abandoned writes of each inode were reported to the master.
    pub(super) fn note_reported(&self, left: Vec<(Ino, u64)>) {
        for (ino, count) in left {
            if let Some(inode) = self.inodes.get(ino) {
                inode.lock().ops.note_reported(count);
            }
        }
    }

    /// Reports closed handles to the master, a few milliseconds' worth per message.
    pub(crate) async fn send_releases(self: Arc<Self>) {
        loop {
            let until_due = || {
                let due = self.session.releases_due()?;
                Some(Duration::from_micros(due.0.saturating_sub(self.env.now().0)))
            };
            match until_due() {
                Some(wait) => _ = tokio::time::timeout(wait, self.releases.wake.notified()).await,
                None => self.releases.wake.notified().await,
            }
            if self.session.view().closed {
                return;
            }
            let (count, has_published) =
                (self.releases.list.lock().len(), !self.releases.published.lock().is_empty());
            if count == 0 && !has_published {
                if until_due() != Some(Duration::ZERO) {
                    continue;
                }
            } else if count < RELEASE_BATCH {
                tokio::time::sleep(RELEASE_GATHER).await;
            }
            let published = std::mem::take(&mut *self.releases.published.lock());
            self.release_now().await;
            self.evict_idle(&published);
        }
    }

    /// Reports an inode's closed handles before its grant is returned. A handle that the master considers open would
    /// prevent a grant to the waiting client.
    pub(super) async fn release_closed(self: &Arc<Self>, inode: &Arc<Inode>) {
        self.close_deferred(inode);
        self.hurry_releases(inode.ino);
        let is_unreported = self.releases.list.lock().iter().any(|(ino, ..)| *ino == inode.ino);
        if is_unreported {
            self.release_now().await;
        }
    }

    pub(crate) async fn release_now(&self) {
        let (incarnation, most) = (self.session.incarnation(), self.env.config.items_per_request);
        let mut list = std::mem::take(&mut *self.releases.list.lock());
        list.extend(self.session.take_releases(None).into_iter().map(|(ino, handle)| (ino, handle, None)));
        for batch in list.chunks(most) {
            let left: Vec<_> =
                batch.iter().filter_map(|(ino, _, left)| left.map(|left| (*ino, left))).collect();
            let request = Release {
                handles: batch.iter().map(|&(ino, handle, _)| (ino, handle)).collect(),
                unsettled: left.iter().map(|(ino, _)| *ino).collect(),
            };
            match self.rpc.call_in(&request, Scope::Session(incarnation), Until::NEVER).await {
                Ok(_) => self.note_reported(left),
                Err(error) => log::debug!("cannot report closed handles: {error}"),
            }
        }
    }
}
