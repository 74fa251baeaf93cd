//! Extended attributes by path, with the permission checks of xattr(7).

use std::path::{Path, PathBuf};

use dfs_proto::acl;
use dfs_proto::meta::{Attr, Name, SetxattrMode};
use dfs_proto::protect::USAGE_XATTR;
use dfs_proto::units::XATTR_VALUE_MAX;

use super::common::READ;
use super::error::Result;
use super::filesystem::Filesystem;
use super::view::{Kind, View};
use crate::Error;
use crate::mutex::lock;

/// Linux's limit on the length of a name.
const XATTR_NAME_MAX: usize = 255;

impl Filesystem {
    /// Returns the value of an extended attribute, or `None` if there is none. Follows symlinks.
    ///
    /// `user.*` attributes need read permission. Only root sees `trusted.*` attributes.
    pub async fn xattr(&self, path: impl AsRef<Path>, name: &str) -> Result<Option<Vec<u8>>> {
        let name = Name::from(name);
        let get = move |view: View, path: PathBuf| {
            let name = name.clone();
            async move { view.read_xattr(&view.stat(&path).await?, &name).await }
        };
        self.run(Kind::Query, "get an attribute of", path.as_ref(), get).await
    }

    /// Creates or replaces an extended attribute. Follows symlinks.
    ///
    /// `user.*` attributes need write permission, and ACLs ownership. Names are limited to 255 bytes (`ERANGE`), and values
    /// to 64 KiB (`E2BIG`).
    pub async fn set_xattr(&self, path: impl AsRef<Path>, name: &str, value: &[u8]) -> Result<()> {
        // One excess byte is enough to be refused.
        let (name, value) = (Name::from(name), Name::from(&value[..value.len().min(XATTR_VALUE_MAX + 1)]));
        let set = move |view: View, path: PathBuf| {
            let (name, value) = (name.clone(), value.clone());
            async move {
                check_xattr_name(&name)?;
                let ino = view.stat(&path).await?.ino;
                view.client().setxattr(ino, &name, &value, SetxattrMode::Any, view.caller()).await
            }
        };
        self.run(Kind::Change, "set an attribute of", path.as_ref(), set).await
    }

    /// Removes an extended attribute. Fails with `ENODATA` if there is none. Follows symlinks.
    pub async fn remove_xattr(&self, path: impl AsRef<Path>, name: &str) -> Result<()> {
        let name = Name::from(name);
        let remove = move |view: View, path: PathBuf| {
            let name = name.clone();
            async move {
                check_xattr_name(&name)?;
                view.client().removexattr(view.stat(&path).await?.ino, &name, view.caller()).await
            }
        };
        self.run(Kind::Change, "remove an attribute of", path.as_ref(), remove).await
    }
}

/// Checks a name as a mount does, so that the result does not depend on the cache's contents.
pub(super) fn check_xattr_name(name: &[u8]) -> crate::Result<()> {
    if name.is_empty() || name.len() > XATTR_NAME_MAX {
        return Err(Error::Range);
    }
    let prefixes: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
    match prefixes.iter().find_map(|prefix| name.strip_prefix(*prefix)) {
        Some(rest) if rest.is_empty() || rest.contains(&0) => Err(Error::Invalid),
        Some(_) => Ok(()),
        None if matches!(name, acl::ACCESS | acl::DEFAULT | USAGE_XATTR) => Ok(()),
        None => Err(Error::NotSupported),
    }
}

impl View {
    /// Returns whether the user may know of the attribute at all.
    pub(super) fn sees_xattr(&self, name: &[u8]) -> bool {
        !name.starts_with(b"trusted.") || self.mapped_user().is_root()
    }

    pub(super) async fn read_xattr(&self, attr: &Attr, name: &[u8]) -> crate::Result<Option<Vec<u8>>> {
        check_xattr_name(name)?;
        if name.starts_with(b"user.") && !self.may(attr, READ).await? {
            return Err(Error::Access);
        }
        if self.sees_xattr(name) { self.xattr_of(attr.ino, name).await } else { Ok(None) }
    }

    /// Fetches the attribute that was last read from an open file. A server reads the same one after every open, and so
    /// gets it without a round trip of its own.
    pub(super) async fn prefetch_xattr(&self, attr: &Attr) {
        let name = lock(&self.session.last_xattr).clone();
        if let Some(name) = name.filter(|_| attr.xattrs && self.cached_attr(attr.ino).is_some()) {
            // The read that needs the value reports a failure.
            _ = Box::pin(self.xattr_of(attr.ino, &name)).await;
        }
    }
}
