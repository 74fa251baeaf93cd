//! The client's operations that read, list, set and remove extended attributes, including ACLs.

use std::sync::Arc;

use dfs_proto::acl::{self, Acl};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Creds, Getxattr, InodeFlags, Listxattr, Name, Removexattr, Setxattr, SetxattrMode, XattrSummary,
};
use dfs_proto::protect::USAGE_XATTR;
use dfs_proto::request::Request;

use crate::cache::Bare;
use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result, check_live};
use crate::lease::CachedAttr;
use crate::net::Net;
use crate::permission::{Summary, no_xattrs};
use crate::rpc::{Reply, Scope};

/// The attribute for file capabilities. Every write removes it, so the kernel queries it before each one.
pub const CAPABILITY: &[u8] = dfs_proto::meta::CAPABILITY;

/// The namespaces in which any name can be stored. The master computes or refuses other names.
const STORED: [&[u8]; 3] = [b"user.", b"security.", b"trusted."];

/// Returns whether the attribute is the access ACL or the default ACL.
fn is_acl(name: &[u8]) -> bool {
    matches!(name, acl::ACCESS | acl::DEFAULT)
}

impl<N: Net> Client<N> {
    /// Returns the value of an extended attribute, or [`Error::NoData`].
    pub async fn getxattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        let shared = &self.shared;
        if let Some(value) = self.try_getxattr(ino, name) {
            return value;
        }
        // A kernel reads the ACL of a busy directory for each permission check.
        if is_acl(name) {
            Box::pin(self.fetch_busy_summary(ino)).await?;
            if let Some(value) = self.try_getxattr(ino, name) {
                return value;
            }
        }
        if name == CAPABILITY {
            // Queried before every write. The summary serves the next queries too.
            let until = shared.env.default_deadline();
            let attr = shared.cache.fetch_attr(&shared.rpc, (ino, Scope::Any), until, |_, _| {}).await?;
            if !self.xattr_summary(&attr).await?.has_capability {
                return Err(Error::NoData);
            }
        }
        if name == USAGE_XATTR {
            shared.dirs.drain(shared.env.default_deadline()).await?;
            if let Some(inode) = shared.inodes.get(ino) {
                // A file's usage includes its buffered writes, as its size does.
                Box::pin(shared.io.flush_detached(&inode, shared.env.default_deadline())).await?;
            }
        }
        if is_acl(name) {
            // A deferred mode change also changes the ACL.
            shared.io.commit_deferred(ino, shared.env.default_deadline()).await?;
        }
        Ok(shared.rpc.call(&Getxattr { ino, name: Name::from(name) }).await?.value.into_vec())
    }

    /// Caches the extended attributes of a busy directory under its permission lease, unless they are known.
    async fn fetch_busy_summary(&self, ino: Ino) -> Result<()> {
        let shared = &self.shared;
        let busy = shared.leases.lock().permissions(ino, shared.env.now());
        if let Some(busy) = busy.filter(|busy| busy.attr.xattrs && busy.summary.is_none()) {
            let summary = shared.rpc.call(&Listxattr { ino }).await?.summary;
            shared.leases.lock().note_summary(&busy, summary, shared.env.now());
        }
        Ok(())
    }

    /// Returns the result of [`Client::getxattr`] if that needs no request.
    #[must_use]
    pub fn try_getxattr(&self, ino: Ino, name: &[u8]) -> Option<Result<Vec<u8>>> {
        let is_stored = XattrSummary::keeps(name) || STORED.iter().any(|space| name.starts_with(space));
        let known = is_stored.then(|| self.shared.cache.known_xattrs(ino))??;
        Some(known.summary.value(name)?.map(<[u8]>::to_vec).ok_or(Error::NoData))
    }

    /// Returns the summary of an inode whose attributes were just read, and caches it under their lease.
    pub(crate) async fn xattr_summary(&self, attr: &CachedAttr) -> Result<Summary> {
        let (shared, ino) = (&self.shared, attr.ino);
        if !attr.xattrs {
            return Ok(no_xattrs());
        }
        if let Some(known) = shared.cache.known_xattrs(ino) {
            return Ok(known.summary);
        }
        let summary = Summary::new(shared.rpc.call(&Listxattr { ino }).await?.summary);
        shared.cache.note_summary(attr, Summary::clone(&summary));
        Ok(summary)
    }

    /// Returns whether the inode is known to have no flag that forbids a write, and no privilege that a write or a change of owner
    /// would clear.
    #[must_use]
    pub fn is_unprivileged(&self, ino: Ino) -> bool {
        let known = self.shared.cache.known_xattrs(ino);
        known.is_some_and(|it| !it.is_setid && !it.summary.has_capability && !it.summary.is_protected())
    }

    /// Returns whether the inode is known to have no extended attributes and, if it is a file, no setuid or setgid bit.
    #[must_use]
    pub fn is_bare(&self, ino: Ino) -> bool {
        self.shared.cache.bare_lease(ino).is_some()
    }

    /// Queues an ACL, or defers one that is equivalent to a mode, as [`Client::try_setattr`] does. On `false`, call
    /// [`Client::setxattr`].
    #[must_use]
    pub fn try_setxattr(&self, ino: Ino, name: &[u8], value: &[u8], caller: Caller) -> bool {
        let io = &self.shared.io;
        (name == acl::ACCESS && io.defer_acl(ino, value, caller))
            || (is_acl(name) && io.queue_acl(ino, name == acl::DEFAULT, Some(value), caller))
    }

    /// Sets an extended attribute. `mode` says whether it must or must not exist already.
    pub async fn setxattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        mode: SetxattrMode,
        caller: Caller,
    ) -> Result<()> {
        check_live(ino)?;
        let shared = &self.shared;
        if self.try_setxattr(ino, name, value, caller) {
            return Ok(());
        }
        if is_acl(name) || name == InodeFlags::XATTR {
            shared.io.commit_deferred(ino, shared.env.default_deadline()).await?;
        }
        // An ACL that is equivalent to a mode is stored as one. `cp -p` sets such an ACL on each copy.
        let is_mode = name == acl::ACCESS && Acl::read(value).is_ok_and(|acl| acl.is_mode());
        let told = if is_mode { shared.cache.bare_lease(ino) } else { None };
        let (name, value) = (Name::from(name), Name::from(value));
        shared.cache.changed_attrs(ino);
        let bare = shared.cache.stays_bare(ino, told);
        let make = |creds| Setxattr { ino, name: name.clone(), value: value.clone(), mode, creds };
        self.change_xattr(ino, bare, caller, make).await
    }

    async fn change_xattr<R: Request>(
        &self,
        ino: Ino,
        bare: Option<Bare>,
        caller: Caller,
        make: impl Fn(Creds) -> R + Send,
    ) -> Result<()> {
        let (shared, until) = (Arc::clone(&self.shared), self.shared.env.default_deadline());
        let step = move |reply: Reply<R::Reply>| {
            shared.cache.changed_but_bare(ino, bare);
            shared.io.note_applied(ino, reply.index);
        };
        self.shared.rpc.apply_as(caller, Scope::Any, until, make, step).await
    }

    /// Returns the names if the inode is known to have no extended attributes but ACLs. On `None`, call
    /// [`Client::listxattr`].
    #[must_use]
    pub fn try_listxattr(&self, ino: Ino) -> Option<Vec<Vec<u8>>> {
        self.shared.cache.known_xattrs(ino)?.summary.names()
    }

    /// Returns the names of an inode's extended attributes.
    pub async fn listxattr(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let names = self.shared.rpc.call(&Listxattr { ino }).await?.names;
        Ok(names.into_iter().map(Name::into_vec).collect())
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, ino: Ino, name: &[u8], caller: Caller) -> Result<()> {
        check_live(ino)?;
        let shared = &self.shared;
        // Tools that copy directories remove any inherited ACL.
        if is_acl(name) && (self.is_bare(ino) || shared.io.queue_acl(ino, name == acl::DEFAULT, None, caller))
        {
            return Ok(());
        }
        self.change_xattr(ino, None, caller, |creds| Removexattr { ino, name: Name::from(name), creds }).await
    }
}
