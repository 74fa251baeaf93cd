//! The mount options `sync` and `dirsync`: changes are durable before their calls return.
//!
//! The kernel handles write(2) by adding O_DSYNC. It leaves every other change to the filesystem. The futures are boxed
//! so that they do not enlarge the operations of an ordinary mount.

use dfs_client::Error;
use dfs_proto::ids::Ino;

use super::Shared;
use super::files::Opened;

impl Shared {
    pub(super) fn is_sync(&self) -> bool {
        self.mount_flags.get().sync
    }

    /// Makes a change to these directory entries durable, on a `sync` or `dirsync` mount.
    pub(super) async fn sync_entries(&self, entries: &[(Ino, &[u8])]) -> Result<(), Error> {
        let flags = self.mount_flags.get();
        if !flags.sync && !flags.dirsync {
            return Ok(());
        }
        for (dir, _) in entries {
            if let Err(error) = Box::pin(self.client.fsyncdir(&self.client.opendir(*dir))).await {
                // The kernel will assume that nothing changed.
                let names = entries.iter().map(|(dir, name)| (*dir, name.to_vec())).collect();
                self.callbacks.invalidate_locked_entries(names);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Makes a change to an inode durable, on a `sync` mount. With `file`, that includes its data.
    pub(super) async fn sync_inode(&self, ino: Ino, file: Option<&Opened>) -> Result<(), Error> {
        match file {
            _ if !self.is_sync() => Ok(()),
            Some(file) => Box::pin(self.fsync(file, false)).await,
            None => Box::pin(self.client.sync_attrs(ino)).await,
        }
    }
}
