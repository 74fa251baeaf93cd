//! Directory handles: listing and fsync.

use dfs_proto::ids::Ino;

use crate::client::Client;
use crate::error::Result;
use crate::namespace::{DirHandle, DirPage};
use crate::net::Net;

impl<N: Net> Client<N> {
    /// Starts a listing. Sends no request.
    #[must_use]
    pub fn opendir(&self, ino: Ino) -> DirHandle {
        DirHandle::new(ino)
    }

    /// Returns the entries after `cookie`. Pass 0 to start, and the last entry's cookie to continue.
    pub async fn readdir(&self, dir: &DirHandle, cookie: u64) -> Result<DirPage> {
        self.shared.namespace.readdir(dir, cookie).await
    }

    /// Returns the entries after `cookie` if they are already fetched. On `None`, call [`Client::readdir`].
    #[must_use]
    pub fn try_readdir(&self, dir: &DirHandle, cookie: u64) -> Option<DirPage> {
        self.shared.namespace.try_readdir(dir, cookie)
    }

    /// Makes the changes to the directory's entries durable, and all queued changes.
    pub async fn fsyncdir(&self, dir: &DirHandle) -> Result<()> {
        self.shared.namespace.fsyncdir(dir).await
    }

    /// Makes this client's changes to an inode's attributes durable. The inode need not be open.
    ///
    /// # Errors
    /// If the master cannot be reached in time or refuses a deferred change.
    pub async fn sync_attrs(&self, ino: Ino) -> Result<()> {
        self.shared.io.commit_deferred(ino, self.shared.env.default_deadline()).await?;
        self.shared.dirs.sync(self.shared.env.default_deadline()).await?;
        self.shared.namespace.sync_dir(self.export().root).await
    }

    /// Reports that a process has opened a directory. Only programs that implement [`Upcalls::process`](crate::Upcalls::process)
    /// need to.
    pub fn note_dir_opened(&self, dir: Ino, pid: u32) {
        self.shared.namespace.note_dir_opened(dir, pid);
    }

    /// Reports that a process has synced a directory, and so did not open it to list it.
    pub fn note_dir_synced(&self, dir: Ino, pid: u32) {
        self.shared.namespace.note_dir_synced(dir, pid);
    }
}
