//! Extended attributes and ACLs.

use dfs_proto::acl::{self, Acl};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Getattr, Getxattr, InodeFlags, Listxattr, Name, Removexattr, Setxattr, SetxattrMode};
use dfs_proto::protect::USAGE_XATTR;

use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result, check_live};
use crate::net::Net;
use crate::rpc::{Refused, Scope};

/// The attribute for file capabilities. Every write removes it, so the kernel queries it before each one.
pub const CAPABILITY: &[u8] = b"security.capability";

/// Returns whether the attribute is the access ACL or the default ACL.
fn is_acl(name: &[u8]) -> bool {
    matches!(name, acl::ACCESS | acl::DEFAULT)
}

impl<N: Net> Client<N> {
    /// Returns the value of an extended attribute, or [`Error::NoData`].
    pub async fn getxattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        let shared = &self.shared;
        if name == CAPABILITY {
            // Queried before every write. Learning that the inode has no extended attributes at all serves the next
            // queries too.
            let reply =
                shared.rpc.call_in(&Getattr { ino }, Scope::Any, shared.env.default_deadline()).await?;
            shared.cache.note_attr(&reply.body, reply.told);
            if !reply.body.xattrs {
                return Err(Error::NoData);
            }
        }
        if name == USAGE_XATTR {
            shared.dirs.drain(shared.env.default_deadline()).await?;
        }
        if name == USAGE_XATTR
            && let Some(inode) = shared.inodes.get(ino)
        {
            // A file's usage includes its buffered writes, as its size does.
            Box::pin(shared.io.flush_detached(&inode, shared.env.default_deadline())).await?;
        }
        if is_acl(name) {
            // A deferred mode change also changes the ACL.
            shared.io.commit_deferred(ino, shared.env.default_deadline()).await?;
        }
        let request = Getxattr { ino, name: Name::from(name) };
        match shared.rpc.call(&request).await {
            // A master without ACL support has none.
            Err(Refused::Final(Error::NotSupported)) if is_acl(name) => Err(Error::NoData),
            reply => Ok(reply?.value.into_vec()),
        }
    }

    /// Returns whether the inode is known to have no extended attributes and, if it is a file, no setuid or setgid bit.
    #[must_use]
    pub fn is_bare(&self, ino: Ino) -> bool {
        self.shared.cache.bare_lease(ino).is_some()
    }

    /// Defers an ACL that is equivalent to a mode, as [`Client::try_setattr`] does. On `false`, call
    /// [`Client::setxattr`].
    #[must_use]
    pub fn try_setxattr(&self, ino: Ino, name: &[u8], value: &[u8], caller: Caller) -> bool {
        name == acl::ACCESS && self.shared.io.defer_acl(ino, value, caller)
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
        let done = shared.rpc.call_as(caller, Scope::Any, shared.env.default_deadline(), make).await;
        shared.cache.changed_but_bare(ino, bare.filter(|_| done.is_ok()));
        done.map(|reply| shared.io.note_applied(ino, reply.index))
    }

    /// Returns the empty list if the inode is known to have no extended attributes. On `None`, call
    /// [`Client::listxattr`].
    #[must_use]
    pub fn try_listxattr(&self, ino: Ino) -> Option<Vec<Vec<u8>>> {
        self.is_bare(ino).then(Vec::new)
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
        if is_acl(name) && self.is_bare(ino) {
            // Tools that copy directories remove any inherited ACL.
            return Ok(());
        }
        let make = |creds| Removexattr { ino, name: Name::from(name), creds };
        let done = shared.rpc.call_as(caller, Scope::Any, shared.env.default_deadline(), make).await;
        shared.cache.changed_attrs(ino);
        done.map(|reply| shared.io.note_applied(ino, reply.index))
    }
}
