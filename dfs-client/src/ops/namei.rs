//! Lookups and name changes. Each is one request, and updates or invalidates the cached attributes that it affects.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Attr, FileKind, Link, LinkUnnamed, Lookup, Mkdir, Mknod, Name, NewMode, Readdir, Readlink, Removed,
    Rename, RenameMode, RenameWhiteout, Renamed, Symlink,
};
use dfs_proto::protect::RemoveName;
use dfs_proto::request::Request;

use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result};
use crate::lease::{Found, ToldAttr};
use crate::mutex::lock;
use crate::namespace::NameChange;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

impl<N: Net> Client<N> {
    /// Returns the attributes of the entry `name` in `parent`, or [`Error::NotFound`].
    pub async fn lookup(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<ToldAttr> {
        match self.find(parent, name, caller).await? {
            Found::Inode(attr) => Ok(attr),
            Found::Nothing(_) => Err(Error::NotFound),
        }
    }

    /// Looks up a name like [`Client::lookup`], but returns a lease for a missing name too, so that the caller can
    /// cache its absence.
    pub async fn find(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Found> {
        let shared = &self.shared;
        if let Some(told) = self.told_absent(parent, name) {
            return Ok(Found::Nothing(told));
        }
        let count = lock(&shared.leases).count();
        let make = |creds| Lookup { parent, name: Name::from(name), creds };
        let reply = match shared.rpc.call_as(caller, Scope::Any, shared.env.default_deadline(), make).await {
            Ok(reply) => reply,
            Err(Error::NotFound) => {
                return Ok(Found::Nothing(lock(&shared.leases).nothing_found(parent, count)));
            }
            Err(error) => return Err(error),
        };
        let Reply { body: attr, told, index, .. } = reply;
        {
            let mut leases = lock(&shared.leases);
            let now = shared.env.now();
            leases.note_dir_lease(parent, told, now);
            if attr.kind == FileKind::Dir {
                leases.note_dir_lease(attr.ino, told, now);
            }
        }
        let Some(inode) = shared.inodes.get(attr.ino) else {
            shared.cache.note_attr(&attr, told);
            return Ok(Found::Inode(ToldAttr { attr, told }));
        };
        let is_outdated = inode.lock().outdates(index);
        if is_outdated {
            // Only the lookup's lease covers the name.
            return Ok(Found::Inode(ToldAttr { attr: self.getattr(attr.ino).await?.attr, told }));
        }
        shared.cache.note_attr(&attr, told);
        let attr = inode.lock().show(attr);
        Ok(Found::Inode(ToldAttr { attr, told }))
    }

    /// Creates a directory.
    pub async fn mkdir(
        &self,
        parent: Ino,
        name: &[u8],
        mode: impl Into<NewMode>,
        caller: Caller,
    ) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.cache.note_may_exist(parent, name);
        shared.namespace.note_writer(caller, Some(parent), None);
        let (name, mode) = (Name::from(name), mode.into());
        let (mode, umasked) = (mode.masked(), mode.taken());
        let make = |creds| Mkdir { parent, name: name.clone(), mode, umasked, creds };
        let _pending = shared.cache.begin_mkdir();
        let made = shared.namespace.change_names(caller, &[parent], make).await?;
        if made.body.watched {
            shared.cache.mark_complete(made.body.attr.ino, made.link);
        }
        let new = shared.cache.lease_of_new(made.body.attr, made.told, made.dirs_lease);
        shared.cache.note_attr(&new.attr, new.told);
        Ok(new)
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
    ) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.cache.note_may_exist(parent, name);
        shared.namespace.note_writer(caller, Some(parent), None);
        let (name, mode) = (Name::from(name), mode.into());
        shared
            .namespace
            .change_names(caller, &[parent], |creds| Mknod {
                parent,
                name: name.clone(),
                kind,
                mode: mode.masked(),
                umasked: mode.taken(),
                rdev,
                creds,
            })
            .await
            .map(|made| shared.cache.lease_of_new(made.body, made.told, made.dirs_lease))
    }

    /// Creates a symbolic link to `target`.
    pub async fn symlink(&self, parent: Ino, name: &[u8], target: &[u8], caller: Caller) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.cache.note_may_exist(parent, name);
        shared.namespace.note_writer(caller, Some(parent), None);
        let (name, target) = (Name::from(name), Name::from(target));
        shared
            .namespace
            .change_names(caller, &[parent], |creds| Symlink {
                parent,
                name: name.clone(),
                target: target.clone(),
                creds,
            })
            .await
            .map(|made| shared.cache.lease_of_new(made.body, made.told, made.dirs_lease))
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
    pub async fn link(&self, ino: Ino, parent: Ino, name: &[u8], caller: Caller) -> Result<ToldAttr> {
        self.send_link(ino, (parent, name), caller, |link| link).await
    }

    /// Gives a name to an open file from [`Client::create_unnamed`].
    pub async fn link_unnamed(&self, ino: Ino, parent: Ino, name: &[u8], caller: Caller) -> Result<ToldAttr> {
        self.shared.namespace.require_format_2().await?;
        self.send_link(ino, (parent, name), caller, LinkUnnamed).await
    }

    async fn send_link<R: Request<Reply = Attr>>(
        &self,
        ino: Ino,
        (parent, name): (Ino, &[u8]),
        caller: Caller,
        request: fn(Link) -> R,
    ) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.cache.note_may_exist(parent, name);
        shared.namespace.note_writer(caller, Some(parent), None);
        let name = Name::from(name);
        let NameChange { body: attr, told, .. } = shared
            .namespace
            .change_names(caller, &[parent], |creds| request(Link { ino, parent, name: name.clone(), creds }))
            .await?;
        shared.cache.changed_attrs(ino);
        let shown = shared.inodes.get(ino).map(|inode| inode.lock().show(attr));
        Ok(ToldAttr { attr: shown.unwrap_or(attr), told })
    }

    /// Removes a name that is not a directory's. Returns the inode and its remaining link count.
    pub async fn unlink(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Removed> {
        let shared = &self.shared;
        let request = shared.namespace.removal::<false>(parent, name, caller.pid);
        let removed = shared
            .namespace
            .change_names(caller, &[parent], |creds| RemoveName { creds, ..request.clone() })
            .await?
            .body;
        shared.cache.changed_attrs(removed.ino);
        if removed.nlink == 0 {
            // Its unsynced state stays, because the file can come back from the trash.
            shared.prefetch.was_removed(removed.ino);
        }
        Ok(removed)
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Removed> {
        let shared = &self.shared;
        let request = shared.namespace.removal::<true>(parent, name, caller.pid);
        let removed = shared
            .namespace
            .change_names(caller, &[parent], |creds| RemoveName { creds, ..request.clone() })
            .await?
            .body;
        shared.cache.changed_attrs(removed.ino);
        shared.cache.dir_removed(removed.ino);
        Ok(removed)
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
        self.send_rename(from, to, mode, caller, |rename| rename).await
    }

    /// Renames and atomically leaves a whiteout (character device 0:0) under the old name.
    pub async fn rename_whiteout(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<Renamed> {
        self.shared.namespace.require_format_2().await?;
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
        shared.cache.note_may_exist(to.0, to.1);
        shared.namespace.note_writer(caller, Some(to.0), None);
        let (parent, name) = (from.0, Name::from(from.1));
        let (new_parent, new_name) = (to.0, Name::from(to.1));
        let make = |creds| {
            let (name, new_name) = (name.clone(), new_name.clone());
            request(Rename { parent, name, new_parent, new_name, mode, creds })
        };
        let mut renamed = shared.namespace.change_names(caller, &[parent, new_parent], make).await?.body;
        shared.cache.changed_attrs(renamed.ino);
        if mode == RenameMode::Exchange {
            // The reply does not name the other inode, whose ctime has changed too. It now has the source's name.
            let other = self.lookup(from.0, from.1, caller).await.ok();
            renamed.replaced = other.map(|other| Removed { ino: other.attr.ino, nlink: other.attr.nlink });
        }
        if let Some(replaced) = renamed.replaced {
            shared.cache.changed_attrs(replaced.ino);
            if mode != RenameMode::Exchange {
                // A replaced directory can come back from the trash, and the master then no longer reports its changes.
                shared.cache.dir_removed(replaced.ino);
            }
        }
        Ok(renamed)
    }
}
