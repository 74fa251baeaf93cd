//! Reads the totals of a tree, and opens its folders for a walk.

use std::path::Path;

use dfs_client::fs::Filesystem;
use dfs_proto::protect::Usage;

use super::error::{Error, Result, bail};

/// Returns the master's live totals of a folder, including the folder itself, or `None` if they are unavailable.
/// The master gives them to every user, so this requires the right to list the folder.
pub(super) async fn usage(fs: &Filesystem, path: &Path) -> Option<Usage> {
    fs.access(path, 4 | 1).await.ok()?;
    let text = String::from_utf8(fs.xattr(path, "dfs.usage").await.ok()??).ok()?;
    let field = |name| text.split_whitespace().find_map(|field| field.strip_prefix(name)?.parse().ok());
    Some(Usage {
        inodes: field("inodes=")?,
        length: field("length=")?,
        bytes: field("bytes=")?,
        trash_inodes: field("trash_inodes=")?,
        ..Usage::default()
    })
}

/// Returns a handle whose root is the folder `name` in `parent`, which must have the inode `ino`. A walk with such handles
/// cannot be redirected by a symlink that takes a folder's place. Errors name `shown`.
pub(super) async fn enter(parent: &Filesystem, name: &Path, ino: u64, shown: &Path) -> Result<Filesystem> {
    let failed = |error| Error::at("open", shown, &error);
    let folder = parent.with_root(name).await.map_err(failed)?;
    if folder.metadata("/").await.map_err(failed)?.ino() != ino {
        bail!(conflict, "{} was replaced meanwhile", shown.display());
    }
    Ok(folder)
}
