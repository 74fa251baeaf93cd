//! The client's operations that read and change an inode's attributes: getattr, setattr and atime updates.

use std::sync::Arc;

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{Attr, Commit, SetTime};

use crate::client::Client;
use crate::config::{Caller, SetAttrs};
use crate::error::{Error, Result, check_live};
use crate::inode::{FileHandle, Gate, Inode, State};
use crate::lease::CachedAttr;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

impl<N: Net> Client<N> {
    /// Fetches an inode's attributes from the master, unless a directory lease covers them. They reflect this client's buffered
    /// writes.
    pub async fn getattr(&self, ino: Ino) -> Result<CachedAttr> {
        let shared = &self.shared;
        let inode = shared.inodes.get(ino);
        if let Some(inode) = &inode {
            inode.lock().sync.note_stat();
            if let Some(CachedAttr { attr, told }) = shared.io.commit_times(inode).await? {
                shared.cache.note_attr(&attr, told);
                let state = inode.lock();
                // Without the grant, only a `Getattr` includes the size that another writer has buffered.
                if state.may_buffer() {
                    return Ok(CachedAttr { attr: state.show(attr), told });
                }
            }
        }
        if let Some(attr) = self.leased_attr(ino, inode.as_deref()) {
            return Ok(attr);
        }
        let adopt = |state: &mut State, reply: &Reply<Attr>| {
            if state.gate.get() != Gate::Truncating {
                state.take_reply(reply);
            }
        };
        let until = shared.env.default_deadline();
        Ok(shared.cache.fetch_attr(&shared.rpc, (ino, Scope::Any), until, adopt).await?)
    }

    /// Returns the cached attributes if a grant and a lease, or a directory lease, cover them and no buffered change awaits its timestamp.
    #[must_use]
    pub fn try_getattr(&self, ino: Ino) -> Option<CachedAttr> {
        let shared = &self.shared;
        if !shared.session.lease_is_valid(shared.env.now()) {
            return None;
        }
        let Some(inode) = shared.inodes.get(ino) else { return shared.dirs.attr(ino) };
        shared.io.queue_times(&inode);
        let cached = {
            let mut state = inode.lock();
            state.sync.note_stat();
            let is_valid = |attr: &CachedAttr| !shared.cache.trust(ino, attr.told).is_zero();
            let is_current = state.may_cache() && !state.attrs.need_commit();
            let cached = state.attrs.cached().filter(|attr| is_valid(attr) && is_current);
            cached.map(|CachedAttr { attr, told }| CachedAttr { attr: state.show(attr), told })
        };
        cached.or_else(|| self.leased_attr(ino, Some(&inode)))
    }

    /// Returns the attributes under a directory lease. `inode` is the file's entry in the inode table, if it has one.
    fn leased_attr(&self, ino: Ino, inode: Option<&Inode>) -> Option<CachedAttr> {
        let Some(state) = inode.map(Inode::lock) else { return self.shared.dirs.attr(ino) };
        let is_settled = !state.attrs.need_commit() && (state.may_cache() || state.handles.is_empty());
        let CachedAttr { attr, told } = is_settled.then(|| self.shared.dirs.attr(ino))??;
        Some(CachedAttr { attr: state.show(attr), told })
    }

    /// Returns a directory's attributes as of this client's last change, if they are still valid.
    #[must_use]
    pub fn try_dir_attr(&self, ino: Ino) -> Option<CachedAttr> {
        self.shared.cache.dir_attr(ino)
    }

    /// Returns the attributes of a directory that other clients keep changing. Only its mode and owners are current, which suffices
    /// for a permission check.
    #[must_use]
    pub fn try_permissions(&self, dir: Ino) -> Option<Attr> {
        let now = self.shared.env.now();
        self.shared.leases.lock().permissions(dir, now).map(|known| known.attr)
    }

    /// Changes an inode's attributes or size, and returns the new attributes. Pass `handle` if the change is made
    /// through a descriptor.
    pub async fn setattr(
        &self,
        ino: Ino,
        handle: Option<&FileHandle>,
        set: SetAttrs,
        caller: Caller,
    ) -> Result<Attr> {
        check_live(ino)?;
        let shared = &self.shared;
        let until = shared.env.default_deadline();
        if handle.is_none_or(|file| !file.is_stale())
            && let Some(attr) = Box::pin(shared.namespace.queue_setattr(ino, &set, caller, until)).await?
        {
            return Ok(attr);
        }
        loop {
            if set.size.is_some() {
                // Wait for the master link first, so that a timeout here cannot leave the truncation's outcome unknown.
                shared.rpc.link(until).await?;
            }
            if let Some(file) = handle
                && !Box::pin(shared.files.ensure_open(file, until)).await?
            {
                return Err(Error::Stale);
            }
            let open = handle.filter(|file| file.ino() == ino).map(FileHandle::open);
            let Some(inode) =
                open.as_ref().map(|open| Arc::clone(&open.inode)).or_else(|| shared.inodes.get(ino))
            else {
                match shared.files.send_setattr((ino, None), set, None, caller, until).await? {
                    Some(attr) => return Ok(attr),
                    None => continue,
                }
            };
            let failed_changes = shared.dirs.failed_changes();
            let changed =
                shared.files.setattr_open(&inode, open.map(|open| open.id), set, caller, until).await;
            let error = match changed {
                Ok(Some(attr)) => return Ok(attr),
                Ok(None) => continue,
                Err(error) => error,
            };
            if !inode.ended_with(error) || shared.dirs.failed_changes() != failed_changes {
                return Err(error);
            }
            if set.size.is_some() && Box::pin(shared.files.may_have_truncated(&inode, until)).await? {
                return Err(error);
            }
        }
    }

    /// Queues a change, or defers it until the close of a newly created file, if possible. On `None`, call [`Client::setattr`].
    ///
    /// A future in the result sends the file's data to the servers. The caller must run it to completion.
    #[must_use]
    pub fn try_setattr(
        &self,
        ino: Ino,
        set: &SetAttrs,
        caller: Caller,
    ) -> Option<(Attr, Option<impl Future<Output = ()> + Send + use<N>>)> {
        if let Some(attr) = self.shared.io.queue_setattr(ino, set, caller) {
            return Some((attr, None));
        }
        let inode = self.shared.inodes.get(ino)?;
        self.shared.io.defer_setattr(&inode, set, caller)
    }

    /// Sets an inode's atime to the current time, and changes no other timestamp. Requires no permission. Does nothing in a
    /// snapshot.
    pub async fn accessed(&self, ino: Ino) -> Result<()> {
        if ino.is_in_snapshot() {
            return Ok(());
        }
        let request = Commit { atime: Some(SetTime::Now), ..Commit::nothing(ino, SizeEpoch(0)) };
        let (cache, until) = (Arc::clone(&self.shared.cache), self.shared.env.default_deadline());
        Ok(self.shared.rpc.apply(&request, Scope::Any, until, move |_| cache.changed_attrs(ino)).await?)
    }
}
