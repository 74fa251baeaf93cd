//! Lookups and name changes. Each is answered or queued locally if a directory's lease or grant allows that. Otherwise it is one
//! request, and updates or invalidates the cached attributes that it affects.

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{
    Attr, DirEntry, FileKind, Link, LinkUnnamed, Lookup, MadeDir, Mkdir, Mknod, Name, NewMode, Readdir,
    Readlink, Removed, Rename, RenameMode, RenameWhiteout, Renamed, Symlink,
};
use dfs_proto::protect::RemoveName;
use dfs_proto::request::Request;

use crate::cache::Caches;
use crate::client::Client;
use crate::config::Caller;
use crate::deadline::Until;
use crate::dirs::{NewEntry, is_plain_name};
use crate::error::{Error, Result};
use crate::lease::{CachedAttr, Found, LeaseStamp};
use crate::net::Net;
use crate::rpc::{Reply, Scope};

/// Applies the reply to the creation of an inode, and returns its attributes with their lease.
fn note_new<N: Net>(cache: &Caches<N>, made: Reply<Attr>, dirs_lease: Option<LeaseStamp>) -> CachedAttr {
    let new = cache.lease_of_new(made.body, made.told, dirs_lease);
    cache.note_attr(&new.attr, new.told);
    new
}

pub(super) fn note_removed<N: Net>(
    cache: &Caches<N>,
    reply: Reply<Removed>,
    _: Option<LeaseStamp>,
) -> Removed {
    cache.changed_name_of(reply.body.ino);
    reply.body
}

impl<N: Net> Client<N> {
    /// Returns the attributes of the entry `name` in `parent`, or [`Error::NotFound`].
    pub async fn lookup(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<CachedAttr> {
        match self.find(parent, name, caller).await? {
            Found::Inode(attr) => Ok(attr),
            Found::Nothing(_) => Err(Error::NotFound),
        }
    }

    /// Looks up a name like [`Client::lookup`], but returns a lease for a missing name too, so that the caller can
    /// cache its absence.
    pub async fn find(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Found> {
        let shared = &self.shared;
        let until = shared.env.default_deadline();
        let mut found = shared.dirs.find(parent, name, Some(caller));
        if found.is_none() && shared.cache.revive(&shared.rpc, parent, until).await {
            found = shared.dirs.find(parent, name, Some(caller));
        }
        match found {
            // The table has all of this client's commits.
            Some(Found::Inode(attr)) => {
                self.with_own_writes(attr, LogIndex(u64::MAX)).await.map(Found::Inode)
            }
            Some(nothing) => Ok(nothing),
            None => Box::pin(self.request_lookup(parent, name, caller, until)).await,
        }
    }

    async fn request_lookup(&self, parent: Ino, name: &[u8], caller: Caller, until: Until) -> Result<Found> {
        let shared = &self.shared;
        let count = shared.leases.lock().count();
        let (entry, told, index) = match self.send_lookup(parent, name, caller, until).await {
            Err(Error::NotFound) => {
                return Ok(Found::Nothing(shared.leases.lock().nothing_found(parent, count)));
            }
            reply => reply?,
        };
        {
            let (mut leases, now) = (shared.leases.lock(), shared.env.now());
            leases.note_dir_lease(parent, told, now);
            if let Some(dir) = entry.as_ref().filter(|entry| entry.kind == FileKind::Dir) {
                leases.note_dir_lease(dir.ino, told, now);
            }
        }
        let attr = match entry {
            None => return Ok(Found::Nothing(told)),
            Some(DirEntry { attr: Some(attr), .. }) => {
                self.with_own_writes(CachedAttr { attr, told }, index).await?
            }
            Some(DirEntry { ino, .. }) => CachedAttr { attr: self.getattr(ino).await?.attr, told },
        };
        shared.cache.note_attr(&attr, told);
        Ok(Found::Inode(attr))
    }

    /// Sends a lookup, with a request for the directory's lease if the master has those.
    async fn send_lookup(
        &self,
        parent: Ino,
        name: &[u8],
        caller: Caller,
        until: Until,
    ) -> Result<(Option<DirEntry>, LeaseStamp, LogIndex)> {
        let shared = &self.shared;
        if shared.dirs.may_lease()
            && is_plain_name(name)
            && let Some(reply) =
                shared.cache.fetch_view(&shared.rpc, parent, (Some(name), caller), 0, until).await?
        {
            return Ok((reply.body.found.map(|child| child.entry), reply.told, reply.index));
        }
        let name = Name::from(name);
        let make = |creds| Lookup { parent, name: name.clone(), creds };
        let Reply { body: attr, told, index, .. } =
            shared.rpc.apply_as(caller, Scope::Any, until, make, |reply| reply).await?;
        let entry = DirEntry { name, ino: attr.ino, kind: attr.kind, cookie: 0, attr: Some(attr) };
        Ok((Some(entry), told, index))
    }

    /// Adds this client's buffered writes to attributes that the master read at `index`.
    async fn with_own_writes(
        &self,
        CachedAttr { attr, told }: CachedAttr,
        index: LogIndex,
    ) -> Result<CachedAttr> {
        let Some(inode) = self.shared.inodes.get(attr.ino) else { return Ok(CachedAttr { attr, told }) };
        let shown = {
            let state = inode.lock();
            (!state.outdates(index)).then(|| state.show(attr))
        };
        // Only the lookup's lease covers the name.
        match shown {
            Some(attr) => Ok(CachedAttr { attr, told }),
            None => Ok(CachedAttr { attr: Box::pin(self.getattr(attr.ino)).await?.attr, told }),
        }
    }

    /// Queues the creation of a directory or symlink, if possible.
    async fn queue_entry(&self, new: NewEntry<'_>) -> Result<Option<CachedAttr>> {
        let created =
            Box::pin(self.shared.namespace.queue_create(new, self.shared.env.default_deadline())).await?;
        Ok(created.map(|created| created.attr))
    }

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: Ino,
        name: &[u8],
        mode: impl Into<NewMode>,
        caller: Caller,
    ) -> Result<CachedAttr> {
        let shared = &self.shared;
        shared.namespace.note_writer(caller, Some(parent), None);
        let mode = mode.into();
        let new = NewEntry { parent, name, kind: FileKind::Dir, mode, target: None, caller };
        if let Some(attr) = self.queue_entry(new).await? {
            return Ok(attr);
        }
        let (name, mode, umasked) = (Name::from(name), mode.masked(), mode.taken());
        let make = |creds| Mkdir { parent, name: name.clone(), mode, umasked, creds };
        let step = |cache: &Caches<N>, made: Reply<MadeDir>, dirs_lease| {
            note_new(cache, made.with_body(made.body.attr), dirs_lease)
        };
        shared.namespace.change_names(caller, [parent], make, step).await
    }

    /// Creates a node of any kind except a directory or a symbolic link.
    pub async fn mknod(
        &self,
        parent: Ino,
        name: &[u8],
        kind: FileKind,
        mode: impl Into<NewMode>,
        rdev: u32,
        caller: Caller,
    ) -> Result<CachedAttr> {
        let shared = &self.shared;
        shared.namespace.note_writer(caller, Some(parent), None);
        let mode = mode.into();
        let (name, mode, umasked) = (Name::from(name), mode.masked(), mode.taken());
        let make = |creds| Mknod { parent, name: name.clone(), kind, mode, umasked, rdev, creds };
        shared.namespace.change_names(caller, [parent], make, note_new).await
    }

    /// Creates a symbolic link to `target`.
    pub async fn symlink(
        &self,
        parent: Ino,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> Result<CachedAttr> {
        let shared = &self.shared;
        shared.namespace.note_writer(caller, Some(parent), None);
        let (kind, mode) = (FileKind::Symlink, 0o777.into());
        let new = NewEntry { parent, name, kind, mode, target: Some(target), caller };
        if let Some(attr) = self.queue_entry(new).await? {
            return Ok(attr);
        }
        let (name, target) = (Name::from(name), Name::from(target));
        let make = |creds| Symlink { parent, name: name.clone(), target: target.clone(), creds };
        shared.namespace.change_names(caller, [parent], make, note_new).await
    }

    /// Returns the target of a symbolic link.
    pub async fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        Ok(self.shared.rpc.call(&Readlink { ino }).await?.target.into_vec())
    }

    /// Returns the directory that contains `dir`. The root is its own parent.
    pub async fn parent(&self, dir: Ino) -> Result<Ino> {
        Ok(self.shared.rpc.call(&Readdir { dir, cookie: u64::MAX, max: 1, plus: false }).await?.parent)
    }

    /// Creates a hard link to `ino`.
    pub async fn link(&self, ino: Ino, parent: Ino, name: &[u8], caller: Caller) -> Result<CachedAttr> {
        self.send_link(ino, (parent, name), caller, |link| link).await
    }

    /// Gives a name to an open file from [`Client::create_unnamed`].
    pub async fn link_unnamed(
        &self,
        ino: Ino,
        parent: Ino,
        name: &[u8],
        caller: Caller,
    ) -> Result<CachedAttr> {
        self.send_link(ino, (parent, name), caller, LinkUnnamed).await
    }

    async fn send_link<R: Request<Reply = Attr>>(
        &self,
        ino: Ino,
        (parent, name): (Ino, &[u8]),
        caller: Caller,
        request: fn(Link) -> R,
    ) -> Result<CachedAttr> {
        let shared = &self.shared;
        shared.namespace.note_writer(caller, Some(parent), None);
        let name = Name::from(name);
        let make = |creds| request(Link { ino, parent, name: name.clone(), creds });
        let step = move |cache: &Caches<N>, reply: Reply<Attr>, _| {
            cache.changed_attrs(ino);
            (reply.body, reply.told)
        };
        let (attr, told) = shared.namespace.change_names(caller, [parent], make, step).await?;
        let shown = shared.inodes.get(ino).map(|inode| inode.lock().show(attr));
        Ok(CachedAttr { attr: shown.unwrap_or(attr), told })
    }

    /// Removes a name that is not a directory's. Returns the inode and its remaining link count.
    pub async fn unlink(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Removed> {
        let removed =
            self.remove(self.shared.namespace.removal::<false>(parent, name, caller.pid), caller).await?;
        if removed.nlink == 0 {
            // Its unsynced state stays, because the file can come back from the trash.
            self.shared.prefetch.was_removed(removed.ino);
        }
        Ok(removed)
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Removed> {
        self.remove(self.shared.namespace.removal::<true>(parent, name, caller.pid), caller).await
    }

    async fn remove<const IS_DIR: bool>(&self, request: RemoveName<IS_DIR>, caller: Caller) -> Result<Removed>
    where
        RemoveName<IS_DIR>: Request<Reply = Removed>,
    {
        let (shared, until, parent) = (&self.shared, self.shared.env.default_deadline(), request.parent);
        if let Some(removed) = Box::pin(shared.namespace.queue_remove(&request, caller, until)).await? {
            shared.cache.invalidate_attrs(removed.ino);
            return Ok(removed);
        }
        let _change = shared.files.register_named((parent, &request.name), true, until).await?;
        let make = |creds| RemoveName { creds, ..request.clone() };
        shared.namespace.change_names(caller, [parent], make, note_removed).await
    }

    /// Renames an entry atomically. `from` and `to` are a directory and a name. `mode` decides the handling of an
    /// existing target.
    pub async fn rename(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<Renamed> {
        let shared = &self.shared;
        let queued =
            Box::pin(shared.namespace.queue_rename(from, to, mode, caller, shared.env.default_deadline()));
        let Some(renamed) = queued.await? else {
            return self.send_rename(from, to, mode, caller, |rename| rename).await;
        };
        shared.namespace.note_writer(caller, Some(to.0), None);
        for ino in renamed.replaced.map(|old| old.ino).into_iter().chain([renamed.ino]) {
            shared.cache.invalidate_attrs(ino);
        }
        Ok(renamed)
    }

    /// Renames and atomically leaves a whiteout (character device 0:0) under the old name.
    pub async fn rename_whiteout(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<Renamed> {
        self.send_rename(from, to, mode, caller, RenameWhiteout).await
    }

    async fn send_rename<R: Request<Reply = Renamed>>(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
        request: fn(Rename) -> R,
    ) -> Result<Renamed> {
        let shared = &self.shared;
        shared.namespace.note_writer(caller, Some(to.0), None);
        let _from = shared.files.register_named(from, false, shared.env.default_deadline()).await?;
        let _to = shared.files.register_named(to, true, shared.env.default_deadline()).await?;
        let (parent, name) = (from.0, Name::from(from.1));
        let (new_parent, new_name) = (to.0, Name::from(to.1));
        let make = |creds| {
            let (name, new_name) = (name.clone(), new_name.clone());
            request(Rename { parent, name, new_parent, new_name, mode, creds })
        };
        let step = |cache: &Caches<N>, Reply { body: renamed, .. }: Reply<Renamed>, _| {
            cache.changed_name_of(renamed.ino);
            renamed.replaced.iter().for_each(|replaced| cache.changed_name_of(replaced.ino));
            renamed
        };
        let mut renamed = shared.namespace.change_names(caller, [parent, new_parent], make, step).await?;
        if mode == RenameMode::Exchange {
            // The reply does not name the other inode, whose ctime has changed too. It now has the source's name.
            let other = self.lookup(from.0, from.1, caller).await.ok();
            renamed.replaced = other.map(|other| Removed { ino: other.attr.ino, nlink: other.attr.nlink });
            renamed.replaced.iter().for_each(|other| shared.cache.changed_name_of(other.ino));
        }
        Ok(renamed)
    }
}
