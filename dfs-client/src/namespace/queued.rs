//! Makes changes under directory grants, and requests those grants. Each function returns `None` if its change needs a request.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, DirGranted, GrantDir, Removed, RenameMode, Renamed};
use dfs_proto::note::FileNote;
use dfs_proto::protect::RemoveName;

use crate::config::{Caller, Queueing, SetAttrs};
use crate::deadline::Until;
use crate::dirs::{NewEntry, Readiness, Target};
use crate::error::{Error, Result};
use crate::file::Staged;
use crate::lease::CachedAttr;
use crate::namespace::Namespace;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

/// An entry whose creation is queued.
pub(crate) struct Created {
    pub(crate) attr: CachedAttr,
    pub(crate) note: Option<FileNote>,
    pub(crate) staged: Staged,
}

impl<N: Net> Namespace<N> {
    /// Waits until a change in these directories can be queued, or returns false. Requests their grants if the change `gains`.
    async fn prepare(self: &Arc<Self>, dirs: &[Ino], gains: bool, until: Until) -> Result<bool> {
        for dir in dirs {
            match self.dirs.readiness(*dir, gains) {
                Readiness::Granted => continue,
                Readiness::Unavailable => return Ok(false),
                // In its own task: a cancelled request would leave the grant's state unknown.
                Readiness::Request => self.env.spawn(Arc::clone(self).request_grant(*dir)),
                Readiness::Requested => {}
            }
            until.bound(self.dirs.request_ended(*dir)).await?;
        }
        self.dirs.admit_change(dirs[0], until).await.map(|()| true)
    }

    /// Lists one more page of a granted directory, if a change of `target` cannot be queued without that. A run of changes in a
    /// large directory thus pays one request per page, and a single change never waits for a whole listing.
    async fn list_further(&self, dir: Ino, target: Target<'_>, until: Until) -> Result<()> {
        let Some(cookie) = self.dirs.next_page(dir, target) else { return Ok(()) };
        let fetch = self.cache.fetch_view(&self.rpc, dir, (None, Caller::default()), cookie, until);
        if let Some(reply) = Box::pin(fetch).await? {
            self.dirs.note_page(dir, &reply.body);
        }
        Ok(())
    }

    /// Requests the grants that the removal of a tree needs next, so that it does not wait for each.
    pub(super) fn request_grants_below(self: &Arc<Self>, dir: Ino) {
        for below in self.dirs.next_to_remove(dir) {
            if self.dirs.readiness(below, true) == Readiness::Request {
                self.env.spawn(Arc::clone(self).request_grant(below));
            }
        }
    }

    async fn request_grant(self: Arc<Self>, dir: Ino) {
        _ = self.dirs.settle(dir, Until::NEVER).await;
        let (fetch, dirs) = (self.dirs.begin_fetch(), Arc::clone(&self.dirs));
        let own = Arc::clone(&fetch);
        let step = move |reply: Reply<Option<DirGranted>>| {
            dirs.end_request(dir, &own, Ok(reply.body.map(|granted| (granted, reply.sent))))
        };
        let Err(refused) = self.rpc.apply(&GrantDir { dir }, Scope::Any, Until::NEVER, step).await else {
            return;
        };
        let result = match refused.into() {
            // The master refuses these before it logs anything.
            Error::NotSupported | Error::Access | Error::ReadOnly | Error::Stale => Ok(None),
            error => Err(error),
        };
        self.dirs.end_request(dir, &fetch, result);
    }

    fn is_open(&self, ino: Ino) -> bool {
        self.inodes.get(ino).is_some_and(|inode| !inode.lock().handles.is_empty())
    }

    pub(crate) async fn queue_create(
        self: &Arc<Self>,
        new: NewEntry<'_>,
        until: Until,
    ) -> Result<Option<Created>> {
        if !self.dirs.begin_change()? || !self.prepare(&[new.parent], true, until).await? {
            return Ok(None);
        }
        let Some(purpose) = self.dirs.purpose_of(&new) else { return Ok(None) };
        let Some(staged) = self.files.take_staged(purpose, new.parent, new.caller, until).await? else {
            return Ok(None);
        };
        let Some((attr, note)) = self.dirs.create(&new, (staged.ino, purpose, staged.incarnation)) else {
            self.files.drop_staged(staged);
            return Ok(None);
        };
        Ok(Some(Created { attr, note, staged }))
    }

    pub(crate) async fn queue_remove<const IS_DIR: bool>(
        self: &Arc<Self>,
        request: &RemoveName<IS_DIR>,
        caller: Caller,
        until: Until,
    ) -> Result<Option<Removed>> {
        if !self.dirs.begin_change()? || !self.prepare(&[request.parent], true, until).await? {
            return Ok(None);
        }
        self.list_further(request.parent, Target::Name(&request.name), until).await?;
        let Some(Some(victim)) = self.dirs.named(request.parent, &request.name, false) else {
            return Ok(None);
        };
        if IS_DIR && !self.prepare(&[victim], true, until).await? {
            return Ok(None);
        }
        // The grant may have brought the lease under which a file is opened without a request.
        let _change = self.files.register_named((request.parent, &request.name), true, until).await?;
        let removed = self.dirs.remove(request, (victim, self.is_open(victim)), caller);
        self.request_grants_below(request.parent);
        // SQLite commits by unlinking the journal that it has synced.
        if let Some(ticket) =
            self.dirs.last_change(request.parent).filter(|_| removed.is_some() && self.was_fsynced(victim))
        {
            until.bound(self.dirs.apply(ticket)).await.inspect_err(|_| self.cache.invalidate_all())??;
        }
        Ok(removed)
    }

    /// Unless the client writes behind, also waits until the rename is applied.
    pub(crate) async fn queue_rename(
        self: &Arc<Self>,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
        until: Until,
    ) -> Result<Option<Renamed>> {
        let waits = self.dirs.queueing() != Queueing::WriteBehind;
        if !self.dirs.begin_change()? || !self.prepare(&[from.0, to.0], !waits, until).await? {
            return Ok(None);
        }
        for (dir, name) in [from, to] {
            self.list_further(dir, Target::Name(name), until).await?;
        }
        let _from = self.files.register_named(from, false, until).await?;
        let _to = self.files.register_named(to, true, until).await?;
        let victim = self.dirs.named(to.0, to.1, false).flatten().map(|ino| (ino, self.is_open(ino)));
        let Some((renamed, ticket)) = self.dirs.rename(from, to, mode, victim, caller) else {
            return Ok(None);
        };
        if waits {
            // After a timeout the rename stays queued, while a kernel assumes that it has failed.
            until.bound(self.dirs.apply(ticket)).await.inspect_err(|_| self.cache.invalidate_all())??;
        }
        Ok(Some(renamed))
    }

    pub(crate) async fn queue_setattr(
        self: &Arc<Self>,
        ino: Ino,
        set: &SetAttrs,
        caller: Caller,
        until: Until,
    ) -> Result<Option<Attr>> {
        let Some((dir, is_parent)) = self.dirs.dir_of(ino).filter(|_| set.size.is_none()) else {
            return Ok(None);
        };
        // A grant for a single change of a directory's own attributes costs as much as that change.
        let is_ready = self.dirs.begin_change()? && self.prepare(&[dir], is_parent, until).await?;
        if is_ready && is_parent {
            self.list_further(dir, Target::Inode(ino), until).await?;
        }
        Ok(is_ready.then(|| self.io.queue_setattr(ino, set, caller)).flatten())
    }
}
