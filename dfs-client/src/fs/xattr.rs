//! Extended attributes by path, with the permission checks of xattr(7).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use dfs_proto::acl;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, Name, SetxattrMode};
use dfs_proto::protect::USAGE_XATTR;
use dfs_proto::units::XATTR_VALUE_MAX;

use super::common::READ;
use super::error::{self, Result};
use super::filesystem::Filesystem;
use super::listing::unless_gone;
use super::metadata::Metadata;
use super::view::{Kind, View};
use crate::Error;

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

    /// Returns the names of the extended attributes, including those of ACLs. Follows symlinks.
    ///
    /// Listing needs no permission on the file. Only root sees `trusted.*` attributes.
    pub async fn xattr_names(&self, path: impl AsRef<Path>) -> Result<Vec<OsString>> {
        let list =
            |view: View, path: PathBuf| async move { view.xattr_names(view.stat(&path).await?.ino).await };
        let names = self.run(Kind::Query, "list the attributes of", path.as_ref(), list).await?;
        Ok(names.into_iter().map(OsString::from_vec).collect())
    }

    /// Returns whether a file has an access ACL or a default ACL, which `ls -l` marks with `+`. A removed file has none.
    ///
    /// It costs no request for a file that had no extended attributes when `file` was read.
    pub async fn has_acl(&self, file: &Metadata) -> Result<bool> {
        if !file.0.xattrs {
            return Ok(false);
        }
        let (view, ino) = (self.view.clone(), file.0.ino);
        let names = self.view.run_task(async move { unless_gone(view.xattr_names(ino).await) }).await;
        let names = names.map_err(|cause| {
            let message = format!("cannot list the attributes of inode {}: {cause}", ino.0);
            error::Error::without_path(cause.errno(), message)
        })?;
        Ok(names.iter().flatten().any(|name| matches!(name.as_slice(), acl::ACCESS | acl::DEFAULT)))
    }

    /// Creates or replaces an extended attribute. Follows symlinks.
    ///
    /// `user.*` attributes need write permission, and ACLs ownership. Names are limited to 255 bytes (`ERANGE`), and values
    /// to 64 KiB (`E2BIG`).
    pub async fn set_xattr(&self, path: impl AsRef<Path>, name: &str, value: &[u8]) -> Result<()> {
        self.set_xattr_if(path, name, value, SetxattrMode::Any).await
    }

    /// Like [`Filesystem::set_xattr`], with the flags of setxattr(2). `Create` fails with `EEXIST` if the attribute exists,
    /// and `Replace` with `ENODATA` if it does not.
    pub async fn set_xattr_if(
        &self,
        path: impl AsRef<Path>,
        name: &str,
        value: &[u8],
        mode: SetxattrMode,
    ) -> Result<()> {
        // One excess byte is enough to be refused.
        let (name, value) = (Name::from(name), Name::from(&value[..value.len().min(XATTR_VALUE_MAX + 1)]));
        let set = move |view: View, path: PathBuf| {
            let (name, value) = (name.clone(), value.clone());
            async move {
                check_xattr_name(&name)?;
                let ino = view.stat(&path).await?.ino;
                view.client().setxattr(ino, &name, &value, mode, view.caller()).await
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

    async fn xattr_names(&self, ino: Ino) -> crate::Result<Vec<Vec<u8>>> {
        let mut names = self.client().listxattr(ino).await?;
        names.retain(|name| self.sees_xattr(name));
        Ok(names)
    }

    /// Copies the `user.*` and visible `trusted.*` attributes of a file that the user may read.
    pub(super) async fn copy_xattrs(&self, from: Ino, to: Ino) -> crate::Result<()> {
        for name in self.xattr_names(from).await? {
            if (name.starts_with(b"user.") || name.starts_with(b"trusted."))
                && let Some(value) = self.xattr_of(from, &name).await?
            {
                self.client().setxattr(to, &name, &value, SetxattrMode::Any, self.caller()).await?;
            }
        }
        Ok(())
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
        let name = self.session.last_xattr.lock().clone();
        if let Some(name) = name.filter(|_| attr.xattrs && self.cached_attr(attr.ino).is_some()) {
            // The read that needs the value reports a failure.
            _ = Box::pin(self.xattr_of(attr.ino, &name)).await;
        }
    }
}
