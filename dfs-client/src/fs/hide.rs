//! Hides directories from a handle, so that a server can keep its own state inside the tree that it serves.
//!
//! Directories are hidden by inode number, which a rename does not change and a snapshot keeps in its low bits. Every
//! resolution passes [`View::check_visible`]. Changes that name their target without a lookup use the other two checks.

use std::path::Path;

use dfs_proto::ids::Ino;

use super::error::Result;
use super::filesystem::Filesystem;
use super::view::{Kind, View};
use crate::Error;

impl Filesystem {
    /// Returns a handle for which the directory `path` is in no listing, and every call on it or below it fails with
    /// `EACCES`. That also holds in snapshots and after a rename. Handles derived from the result hide it too.
    ///
    /// Its parent is not empty, and cannot be removed through the handle. The handle's root cannot be hidden (`EINVAL`).
    pub async fn hiding(&self, path: impl AsRef<Path>) -> Result<Filesystem> {
        let find = self.run(Kind::Query, "hide", path.as_ref(), |view, path| async move {
            let dir = view.stat_dir(&path).await?.ino.live();
            if dir == view.root.live() { Err(Error::Invalid) } else { Ok(dir) }
        });
        let dir = find.await?;
        let hidden = self.view.hidden.iter().copied().chain([dir]).collect();
        Ok(Filesystem::new(View { hidden, ..self.view.clone() }))
    }
}

impl View {
    pub(super) fn hides(&self, ino: Ino) -> bool {
        self.hidden.contains(&ino.live())
    }

    pub(super) fn check_visible(&self, ino: Ino) -> crate::Result<()> {
        if self.hides(ino) { Err(Error::Access) } else { Ok(()) }
    }

    /// Fails with `Access` if the name is hidden. For changes that would succeed on a directory.
    pub(super) async fn check_not_hidden(&self, dir: Ino, name: &[u8]) -> crate::Result<()> {
        if self.hidden.is_empty() {
            return Ok(());
        }
        match self.step(dir, name).await {
            Ok(_) | Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Replaces the error of a change that met a hidden directory with `Access`.
    pub(super) async fn conceal<T>(
        &self,
        dir: Ino,
        name: &[u8],
        result: crate::Result<T>,
    ) -> crate::Result<T> {
        if matches!(result, Err(Error::Exists | Error::IsDir)) {
            self.check_not_hidden(dir, name).await?;
        }
        result
    }
}
