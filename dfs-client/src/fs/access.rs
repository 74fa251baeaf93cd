//! The permission checks that the master leaves to a mount's kernel:
//!
//! - read permission for listing a directory;
//! - search permission for `.`, `..`, and names that the client answers from its negative cache;
//! - the restrictions on hard links to another user's files.

use dfs_proto::acl::{self, Acl};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::common::{GROUP_EXECUTE, SETGID, SETUID, current_attr};
use super::credentials::Credentials;
use super::view::View;
use crate::{Error, Result};

pub(super) const READ: u16 = 4;
const WRITE: u16 = 2;
pub(super) const SEARCH: u16 = 1;

impl View {
    /// Fails with `Access` unless the user may look up names in the directory.
    pub(super) async fn check_search(&self, dir: Ino) -> Result<()> {
        if self.user.credentials.is_root() {
            return Ok(());
        }
        let attr = current_attr(self.client(), dir).await?;
        if self.may(&attr, SEARCH).await? { Ok(()) } else { Err(Error::Access) }
    }

    /// Returns whether the user may create a hard link to the inode, by the rule of Linux's `fs.protected_hardlinks`.
    pub(super) async fn may_link(&self, attr: &Attr) -> Result<bool> {
        let user = &self.user.credentials;
        if user.is_root() || user.uid == attr.uid {
            return Ok(true);
        }
        let privileged =
            attr.mode & SETUID != 0 || attr.mode & (SETGID | GROUP_EXECUTE) == SETGID | GROUP_EXECUTE;
        Ok(attr.kind == FileKind::File && !privileged && self.may(attr, READ | WRITE).await?)
    }

    /// Returns whether the mode and the ACL give the user all of `rights`.
    pub(super) async fn may(&self, attr: &Attr, rights: u16) -> Result<bool> {
        let user = &self.user.credentials;
        let grants = |bits: u16| bits & rights == rights;
        if user.is_root() || user.uid == attr.uid {
            return Ok(user.is_root() || grants(attr.mode >> 6));
        }
        // Linux ignores an ACL whose mask is empty.
        if attr.xattrs && attr.mode & 0o070 != 0 {
            match self.client().getxattr(attr.ino, acl::ACCESS).await {
                Ok(value) => {
                    let acl = Acl::read(&value).map_err(|_| Error::Io)?;
                    return Ok(acl_permits(&acl, attr.gid, user, grants));
                }
                Err(Error::NoData) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(grants(if user.in_group(attr.gid) { attr.mode >> 3 } else { attr.mode }))
    }
}

/// Evaluates an ACL as acl(5) specifies, for a user who is neither root nor the owner. `gid` is the inode's group.
fn acl_permits(acl: &Acl, gid: u32, user: &Credentials, grants: impl Fn(u16) -> bool) -> bool {
    let mask = acl.mask.unwrap_or(acl::ALL);
    if let Some(entry) = acl.users.iter().find(|entry| entry.id == user.uid) {
        return grants(entry.rights & mask);
    }
    let groups = acl.groups.iter().map(|entry| (entry.id, entry.rights)).chain([(gid, acl.group)]);
    let mut matching = groups.filter(|(gid, _)| user.in_group(*gid)).peekable();
    if matching.peek().is_none() { grants(acl.other) } else { matching.any(|(_, bits)| grants(bits & mask)) }
}
