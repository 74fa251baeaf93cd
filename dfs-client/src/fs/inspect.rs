//! Queries for servers that are built on the library: permissions, paths of inodes, the trash, and the state of the session.

use std::ffi::OsStr;
use std::hash::Hash;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::conn::Keyring;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;

use super::common::{READ, SEARCH, WRITE, check_write, flags_of};
use super::error::{Error, Result};
use super::file::File;
use super::filesystem::Filesystem;
use super::view::{Kind, View};

/// How often a path is looked for again because it was renamed before it could be verified.
const PATH_ATTEMPTS_MAX: usize = 8;

impl Filesystem {
    /// Checks the user's rights, as access(2) does. `rights` combines 4 (read), 2 (write) and 1 (search or execute); 0 checks
    /// only that the path exists. Follows symlinks.
    pub async fn access(&self, path: impl AsRef<Path>, rights: u16) -> Result<()> {
        let check = move |view: View, path: PathBuf| async move {
            if rights & !(READ | WRITE | SEARCH) != 0 {
                return Err(crate::Error::Invalid);
            }
            let (attr, client) = (view.stat(&path).await?, view.client());
            if rights & WRITE != 0 {
                let is_stored = matches!(attr.kind, FileKind::File | FileKind::Dir);
                if is_stored && (attr.ino.is_in_snapshot() || client.export().read_only) {
                    return Err(crate::Error::ReadOnly);
                }
                check_write(flags_of(client, attr.ino).await?, true)?;
            }
            if view.may(&attr, rights).await? { Ok(()) } else { Err(crate::Error::Access) }
        };
        self.run(Kind::Query, "access", path.as_ref(), check).await
    }

    /// Returns the inode number of the directory that holds the last name of a path. Unlike that directory's attributes, it stays
    /// cached while files are created there. Not a stable interface.
    #[doc(hidden)]
    pub async fn parent_ino(&self, path: impl AsRef<Path>) -> Result<u64> {
        let find = |view: View, path: PathBuf| async move { Ok(view.entry(&path).await?.dir.0) };
        self.run(Kind::Query, "find the parent of", path.as_ref(), find).await
    }

    /// Returns the current path of an inode, from this handle's root and starting with `/`. Of several hard links it returns
    /// the oldest below the root.
    ///
    /// The master searches each directory on the way unless it has seen the name recently.
    ///
    /// # Errors
    /// `ENOENT` if the inode was deleted, is in the trash or lies outside the root. `EACCES` if the user cannot reach it.
    pub async fn path_of(&self, ino: u64) -> Result<PathBuf> {
        let view = self.view.clone();
        let found = self.view.run_task(async move { view.path_of(Ino(ino)).await }).await;
        found.map_err(|cause| {
            Error::without_path(cause.errno(), format!("cannot find the path of inode {ino}: {cause}"))
        })
    }

    /// Returns a handle for one request of a server. A restore from the trash treats its removals as one deletion, and may
    /// add the earlier requests of an equal `source`. With `is_recursive`, the handle must itself empty each directory that
    /// it removes. Not a stable interface.
    #[doc(hidden)]
    #[must_use]
    pub fn deleting(&self, source: impl Hash, is_recursive: bool) -> Filesystem {
        Filesystem::new(self.view.deleting(source, is_recursive))
    }

    /// Opens a file in the trash for reading. Errors name `path`. This ignores the handle's root, so `ino` must come from
    /// the user's listing of the trash. Not a stable interface.
    #[doc(hidden)]
    pub async fn open_trashed(&self, ino: Ino, path: &Path) -> Result<File> {
        let open = move |view: View, path: PathBuf| async move {
            let handle = view.client().open_trashed(ino, view.caller()).await?;
            Ok(File::new(view, handle, path, false))
        };
        self.run(Kind::Query, "open", path, open).await
    }

    /// Returns the cluster's chunk size in bytes.
    #[must_use]
    pub fn chunk_size(&self) -> u64 {
        self.view.client().chunk_size()
    }

    /// Returns how much longer the session is certain to last, or `None` while no master is connected. The library
    /// reconnects and replaces an expired session by itself.
    #[must_use]
    pub fn session_left(&self) -> Option<Duration> {
        self.view.client().session_left()
    }

    /// Returns the bytes held by write buffers and read-ahead.
    #[must_use]
    pub fn memory_used(&self) -> u64 {
        self.view.client().memory_used()
    }

    /// Returns the configured addresses of the masters, followed by those learned from the leader.
    #[must_use]
    pub fn masters(&self) -> Vec<String> {
        self.view.client().masters()
    }

    /// Returns the connection's credential. Not a stable interface.
    #[doc(hidden)]
    #[must_use]
    pub fn keyring(&self) -> Keyring {
        self.view.client().keyring()
    }
}

impl View {
    async fn path_of(&self, ino: Ino) -> crate::Result<PathBuf> {
        for _ in 0..PATH_ATTEMPTS_MAX {
            let names = match self.client().path_of(self.root, ino).await {
                Err(crate::Error::Stale) => break,
                names => names?,
            };
            let mut path = PathBuf::from("/");
            path.extend(names.iter().map(|name| OsStr::from_bytes(name)));
            match self.lstat(&path).await {
                Ok(attr) if attr.ino == ino => return Ok(path),
                Ok(_) | Err(crate::Error::NotFound | crate::Error::NotDir | crate::Error::Stale) => {}
                Err(error) => return Err(error),
            }
        }
        Err(crate::Error::NotFound)
    }
}
