//! Deferred close: a read-only handle stays open at the master while its grant and metadata lease hold, so that the
//! next open for reading needs no request. Compilers and interpreters open the same files repeatedly.
//!
//! The master sees an ordinary handle, so a file that is opened through it outlives its last name. It never blocks
//! another client's grant, because a recall closes it first.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, Attr};

use crate::config::Caller;
use crate::file::Files;
use crate::inode::{FileHandle, Inode, OpenFile, Pages, State};
use crate::net::Net;
use crate::permission::{READ, surely_permits};

/// The most deferred closes: enough for the headers of a large build. Each is checked four times a second while its
/// lease holds.
const DEFERRED_MAX: usize = 2048;

/// The inodes with a deferred close, by handle and therefore oldest first. Changed under the inode's lock.
pub(super) type DeferredCloses = BTreeMap<Handle, Arc<Inode>>;

impl<N: Net> Files<N> {
    /// Defers the close of a handle that the application has released. Returns false if it must be closed now.
    pub(super) fn defer_close(self: &Arc<Self>, open: &OpenFile) -> bool {
        let inode = &open.inode;
        let mut state = inode.lock();
        // A program's handle keeps writers out, so it must not pass to a mere reader.
        if open.access.write
            || open.id.executes()
            || state.handles.has_deferred()
            || self.unchanged(&state).is_none()
        {
            return false;
        }
        state.handles.defer_close(open.id);
        if state.handles.len() == 1 {
            self.env.memory.free(state.drop_ahead());
        }
        let oldest = {
            let mut deferred = self.deferred.lock();
            deferred.insert(open.id, Arc::clone(inode));
            deferred.values().next().filter(|_| deferred.len() > DEFERRED_MAX).cloned()
        };
        drop(state);
        if let Some(oldest) = oldest {
            self.close_deferred(&oldest);
        }
        true
    }

    /// Opens the file for reading through a deferred close, if that needs no request.
    pub(crate) fn reuse_deferred(&self, ino: Ino, access: Access, caller: Caller) -> Option<FileHandle> {
        let inode = self.inodes.get(ino)?;
        let mut state = inode.lock();
        let may_read = |attr: &Attr| self.env.is_kernel_checked() || surely_permits(attr, None, caller, READ);
        let attr = self.unchanged(&state).filter(may_read)?;
        let id = self.take_deferred(&mut state)?;
        Some(FileHandle::new(&inode, &mut state, &attr, id, access, Pages::Kept))
    }

    /// Returns the attributes of a linked file, while a grant and a lease guarantee that its data and attributes are
    /// unchanged.
    fn unchanged(&self, state: &State) -> Option<Attr> {
        let is_stable = state.may_cache() && state.gate.is_open();
        let known = state.attrs.cached().filter(|attr| attr.nlink > 0 && is_stable)?;
        let left = self.cache.trust(known.ino, known.told).min(self.session.cache_left(self.env.now()));
        (!left.is_zero()).then_some(known.attr)
    }

    fn take_deferred(&self, state: &mut State) -> Option<Handle> {
        let id = state.handles.take_deferred()?;
        self.deferred.lock().remove(&id);
        Some(id)
    }

    pub(crate) fn close_deferred(self: &Arc<Self>, inode: &Arc<Inode>) {
        let id = self.take_deferred(&mut inode.lock());
        if let Some(id) = id {
            self.closed(inode, id);
        }
    }

    /// Closes the handles that no open could reuse any more.
    pub(crate) fn sweep_deferred(self: &Arc<Self>) {
        let inodes: Vec<_> = self.deferred.lock().values().cloned().collect();
        for inode in inodes {
            let is_over = self.unchanged(&inode.lock()).is_none();
            if is_over {
                self.close_deferred(&inode);
            }
        }
    }
}
