//! The permission checks that the master leaves to a mount's kernel:
//!
//! - read permission for listing a directory;
//! - search permission for `.`, `..`, and names that the client answers from a cache;
//! - the restrictions on hard links to another user's files.

use dfs_proto::acl;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::common::{GROUP_EXECUTE, READ, SEARCH, SETGID, SETUID, WRITE, permits_with};
use super::credentials::Credentials;
use super::view::View;
use crate::{Error, Result};

impl View {
    /// Fails with `Access` unless the user may look up names in the directory.
    pub(super) async fn check_search(&self, dir: Ino) -> Result<()> {
        if self.mapped_user().is_root() {
            return Ok(());
        }
        let attr = self.attr(dir).await?;
        if self.may(&attr, SEARCH).await? { Ok(()) } else { Err(Error::Access) }
    }

    /// Returns whether the user may create a hard link to the inode, by the rule of Linux's `fs.protected_hardlinks`.
    pub(super) async fn may_link(&self, attr: &Attr) -> Result<bool> {
        let user = self.mapped_user();
        if user.is_root() || user.uid == attr.uid {
            return Ok(true);
        }
        let privileged =
            attr.mode & SETUID != 0 || attr.mode & (SETGID | GROUP_EXECUTE) == SETGID | GROUP_EXECUTE;
        Ok(attr.kind == FileKind::File && !privileged && self.may(attr, READ | WRITE).await?)
    }

    /// Returns whether the mode and the ACL give the user all of `rights`.
    pub(super) async fn may(&self, attr: &Attr, rights: u16) -> Result<bool> {
        permits_with(&self.mapped_user(), attr, rights, || Box::pin(self.xattr_of(attr.ino, acl::ACCESS)))
            .await
    }

    /// Returns the user as the master sees it.
    pub(super) fn mapped_user(&self) -> Credentials {
        self.user.credentials.mapped(self.client())
    }
}
