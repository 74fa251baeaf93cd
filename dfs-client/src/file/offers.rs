//! Accepts the master's offer of a grant on a file that is open here without one, and is no longer shared.
//!
//! Any open can bring a grant for all of the inode's handles. The client therefore opens the file once more, and closes that handle.
//! An [appender](dfs_proto::ids::Handle::for_append) asks for its turn in the same way.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Access;

use crate::deadline::Until;
use crate::error::Result;
use crate::file::{Files, OpenMode};
use crate::inode::Inode;
use crate::net::Net;

impl<N: Net> Files<N> {
    pub(crate) fn offered(self: &Arc<Self>, ino: Ino) {
        let Some(inode) = self.inodes.get(ino) else { return };
        let (write, mode) = {
            let mut state = inode.lock();
            state.handles.is_turn_refused = false;
            // An appender asks with its next append, which then takes no lock that would be in the way.
            if state.may_cache() || state.is_dead() || state.handles.has_only_appenders() {
                return;
            }
            let mode = if state.handles.has_appender() { OpenMode::Append } else { OpenMode::Plain };
            (state.handles.has_writer(), mode)
        };
        if !self.offers.lock().insert(ino) {
            return;
        }
        let files = Arc::clone(self);
        self.env.spawn(async move {
            if let Err(error) = files.accept(ino, Access { read: !write, write }, mode, Until::NEVER).await {
                log::debug!("inode {ino}: cannot take an offered grant: {error}");
            }
            files.offers.lock().remove(&ino);
        });
    }

    /// Waits for the write grant of a file that other clients append to, unless appends must take the lock.
    pub(crate) async fn take_turn(self: &Arc<Self>, inode: &Inode, until: Until) {
        if self.accept(inode.ino, Access { read: false, write: true }, OpenMode::Append, until).await.is_err()
        {
            // The descriptor stays valid where a new open is refused.
            inode.lock().handles.is_turn_refused = true;
        }
    }

    async fn accept(self: &Arc<Self>, ino: Ino, access: Access, mode: OpenMode, until: Until) -> Result<()> {
        let caller = until.bound(self.reopener(ino)).await??;
        let (_, file) = self.open_file(ino, access, mode, caller, until).await?;
        let may_have_pages = !file.open().inode.lock().handles.has_only_appenders();
        self.release(file);
        if may_have_pages {
            // As at an application's open under a new grant, the kernel drops the pages from before it.
            self.cache.invalidate(ino).await;
        }
        Ok(())
    }
}
