//! Creates, renames and removes links. The master checks names and permissions; this module adds Linux's rules for paths
//! that end in `.`, `..` or a slash.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, RenameMode};

use super::resolve::{Entry, Last};
use super::view::View;
use crate::{Error, Result};

impl View {
    pub(super) async fn symlink(&self, target: &Path, link: &Path) -> Result<()> {
        let (dir, name) = self.new_name(link).await?;
        let created = self.client().symlink(dir, &name, target.as_os_str().as_bytes(), self.caller()).await;
        self.conceal(dir, &name, created).await.map(drop)
    }

    pub(super) async fn hard_link(&self, original: &Path, link: &Path) -> Result<()> {
        let attr = self.lstat(original).await?;
        let (dir, name) = self.new_name(link).await?;
        if !self.may_link(&attr).await? {
            // Linux reports a problem with the new name first.
            return Err(match self.lookup(dir, &name).await {
                Ok(_) => Error::Exists,
                Err(Error::NotFound) => Error::NotPermitted,
                Err(error) => error,
            });
        }
        let linked = self.client().link(attr.ino, dir, &name, self.caller()).await;
        self.conceal(dir, &name, linked).await.map(drop)
    }

    /// Resolves the name of a new link. A trailing slash is an error, because a link is not a directory.
    async fn new_name(&self, path: &Path) -> Result<(Ino, Vec<u8>)> {
        let Entry { dir, last: Last::Name(name), trailing_slash } = self.entry(path).await? else {
            return Err(Error::Exists);
        };
        if trailing_slash {
            self.lookup(dir, &name).await?;
            return Err(Error::Exists);
        }
        Ok((dir, name))
    }

    pub(super) async fn remove_file(&self, path: &Path) -> Result<()> {
        let Entry { dir, last: Last::Name(name), trailing_slash } = self.entry(path).await? else {
            return Err(Error::IsDir);
        };
        if trailing_slash {
            let is_dir = self.lookup(dir, &name).await?.kind == FileKind::Dir;
            return Err(if is_dir { Error::IsDir } else { Error::NotDir });
        }
        self.conceal(dir, &name, self.client().unlink(dir, &name, self.caller()).await).await.map(drop)
    }

    pub(super) async fn rename(&self, from: &Path, to: &Path, mode: RenameMode) -> Result<()> {
        let (from, to) = (self.entry(from).await?, self.entry(to).await?);
        let (Last::Name(name), Last::Name(new_name)) = (&from.last, &to.last) else {
            return Err(Error::Busy);
        };
        self.check_not_hidden(from.dir, name).await?;
        self.check_not_hidden(to.dir, new_name).await?;
        if (from.trailing_slash || to.trailing_slash)
            && self.lookup(from.dir, name).await?.kind != FileKind::Dir
        {
            return Err(Error::NotDir);
        }
        self.client().rename((from.dir, name), (to.dir, new_name), mode, self.caller()).await.map(drop)
    }
}
