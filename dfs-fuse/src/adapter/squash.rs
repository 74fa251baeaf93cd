//! Permission checks and file owners for callers whom the export maps to another user.
//!
//! The kernel checks the local user, or nothing if all users are mapped. The master checks the mapped user, but only in
//! requests that name a caller. This module covers the others: opendir, access(2), chdir and reading user attributes.
//!
//! If all users are mapped, each one but root sees the mapped user's files as its own. The kernel lets only the owner
//! call setxattr on an ACL, even without `default_permissions`, and `cp -p`, `install` and `sed -i` set modes that way.

use std::sync::Arc;

use dfs_client::fs::Credentials;
use dfs_client::fs::common::{READ, SEARCH, WRITE, current_attr, permits};
use dfs_client::{Caller, Error};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use dfs_proto::security::Squash;
use fuser::{Errno, FileAttr, ReplyEmpty};

use super::{Context, Shared, empty};
use crate::procfs;

impl Shared {
    /// Returns the caller with root's rights. An export that squashes root has none to give.
    pub(super) fn as_root(&self, caller: Caller) -> Caller {
        if self.client.export().squash == Squash::None { Caller { uid: 0, ..caller } } else { caller }
    }

    /// Returns whether the master sees another user than the kernel does.
    pub(super) fn is_mapped(&self, caller: Caller) -> bool {
        match self.client.export().squash {
            Squash::None => false,
            Squash::Root => caller.uid == 0 || caller.gid == 0,
            Squash::All { .. } => true,
        }
    }

    /// Returns the attributes for a reply to the user `viewer`.
    pub(super) fn kernel_attr_for(&self, attr: &Attr, viewer: u32) -> FileAttr {
        let uid = if self.alias_of(viewer) == Some(attr.uid) { viewer } else { attr.uid };
        FileAttr { uid, ..self.kernel_attr(attr) }
    }

    /// Returns the owner that a user means in chown(2): the inverse of [`Shared::kernel_attr_for`].
    pub(super) fn meant_owner(&self, uid: u32, caller: Caller) -> u32 {
        self.alias_of(caller.uid).filter(|_| uid == caller.uid).unwrap_or(uid)
    }

    /// Returns the user whose files `viewer` sees as its own.
    fn alias_of(&self, viewer: u32) -> Option<u32> {
        if self.options.default_permissions || viewer == 0 {
            return None;
        }
        match self.client.export().squash {
            Squash::All { uid, .. } => Some(uid),
            Squash::None | Squash::Root => None,
        }
    }

    /// Fails with `Access` unless the mapped caller has all of `rights`.
    pub(super) async fn check_mapped(&self, caller: Caller, ino: Ino, rights: u16) -> Result<(), Error> {
        let attr = match current_attr(&self.client, ino).await {
            // A program can still be in a directory that was removed.
            Err(Error::Stale) => self.inodes.unlinked_attr(ino).ok_or(Error::Stale)?,
            attr => attr?,
        };
        let user =
            Credentials::new(caller.uid, caller.gid).groups(procfs::groups(caller.pid).unwrap_or_default());
        if permits(&self.client, &user, &attr, rights).await? { Ok(()) } else { Err(Error::Access) }
    }
}

/// Serves access(2) and chdir(2), which the kernel sends only to a mount without `default_permissions`.
pub(super) fn access(Context { shared, caller, ino }: Context<'_>, mask: i32, reply: ReplyEmpty) {
    let rights = u16::try_from(mask).unwrap_or(0) & (READ | WRITE | SEARCH);
    if rights & WRITE != 0 && ino.is_in_snapshot() {
        return reply.error(Errno::EROFS);
    }
    let checker = Arc::clone(shared);
    let check = async move { checker.check_mapped(caller, ino, rights).await };
    shared.tasks.run(caller.pid, check, empty(reply));
}
