//! Changes the inode flags that `chattr` sets.

use std::path::{Path, PathBuf};

use dfs_proto::meta::{InodeFlags, SetxattrMode};

use super::error::Result;
use super::filesystem::Filesystem;
use super::view::{Kind, View};

impl Filesystem {
    /// Removes all inode flags, as `chattr -adi` does. Does not follow a final symlink.
    ///
    /// # Errors
    /// `EPERM` unless the user owns the inode. Only root may remove the immutable and append-only flags.
    pub async fn clear_flags(&self, path: impl AsRef<Path>) -> Result<()> {
        let clear = |view: View, path: PathBuf| async move {
            let (ino, none) = (view.lstat(&path).await?.ino, InodeFlags::default().to_value());
            view.client().setxattr(ino, InodeFlags::XATTR, &none, SetxattrMode::Any, view.caller()).await
        };
        self.run(Kind::Change, "clear the flags of", path.as_ref(), clear).await
    }
}
