//! Accepts the master's offer of a grant on a file that is open here without one, and is no longer shared.
//!
//! Any open can bring a grant for all of the inode's handles. The client therefore opens the file once more, and closes that handle.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Access;

use crate::deadline::Until;
use crate::error::Result;
use crate::file::{Files, OpenMode};
use crate::net::Net;

impl<N: Net> Files<N> {
    pub(crate) fn offered(self: &Arc<Self>, ino: Ino) {
        let Some(inode) = self.inodes.get(ino) else { return };
        let write = {
            let state = inode.lock();
            if state.may_cache() || state.is_dead() || state.handles.is_empty() {
                return;
            }
            state.handles.has_writer()
        };
        if !self.offers.lock().insert(ino) {
            return;
        }
        let files = Arc::clone(self);
        self.env.spawn(async move {
            if let Err(error) = files.accept(ino, Access { read: !write, write }).await {
                log::debug!("inode {ino}: cannot take an offered grant: {error}");
            }
            files.offers.lock().remove(&ino);
        });
    }

    async fn accept(self: &Arc<Self>, ino: Ino, access: Access) -> Result<()> {
        let caller = self.reopener(ino).await?;
        let (_, file) = self.open_file(ino, access, OpenMode::Plain, caller, Until::NEVER).await?;
        self.release(file);
        // As at an application's open under a new grant, the kernel drops the pages from before it.
        self.cache.invalidate(ino).await;
        Ok(())
    }
}
