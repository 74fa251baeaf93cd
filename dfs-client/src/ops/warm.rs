//! Attaches a cache of file data, and fills it on request.

use std::ops::Range;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Access;

use crate::activity::Resource;
use crate::client::Client;
use crate::config::Caller;
use crate::data_cache::{DataCache, WarmAction, Warmed};
use crate::error::Result;
use crate::file::OpenMode;
use crate::inode::FileHandle;
use crate::net::Net;
use crate::pacing::Moved;

impl<N: Net> Client<N> {
    /// Makes reads try `cache` before the servers, and fill it. Reads still see every write that has returned. The client then also
    /// keeps idle directories cached for longer. Only the first call has an effect.
    pub fn cache_data_in(&self, cache: Arc<dyn DataCache>) {
        _ = self.shared.env.data_cache.set(cache);
    }

    /// Opens a file for [`Client::warm`]. Unlike [`Client::open`], it never makes the client prefetch other files.
    pub async fn open_to_warm(&self, ino: Ino, caller: Caller) -> Result<FileHandle> {
        let shared = &self.shared;
        let (until, caller) = (shared.env.default_deadline(), shared.env.mapped(caller));
        shared.io.commit_deferred(ino, until).await?;
        if let Some((file, _)) = shared.files.open_leased(ino, caller) {
            return Ok(file);
        }
        let access = Access { read: true, write: false };
        Ok(shared.files.open_file(ino, access, OpenMode::Plain, caller, until).await?.1)
    }

    /// Fills, checks or empties the data cache for a range of a file. The call needs memory in proportion to the range.
    ///
    /// # Errors
    /// Those of [`Client::read`], and [`Error::NotSupported`](crate::Error::NotSupported) without a data cache.
    pub async fn warm(&self, handle: &FileHandle, range: Range<u64>, action: WarmAction) -> Result<Warmed> {
        if action == WarmAction::Fetch {
            self.shared.env.pace(Resource::Bytes, handle.ino(), 0).await;
        }
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        shared.files.check_lease(handle);
        loop {
            let (is_leased, open) = (handle.lease().is_some(), handle.open());
            match shared.io.warm(&open, range.clone(), action, until).await {
                // The directory's lease has ended, which says nothing about the file's chunks.
                Ok(_) if is_leased && shared.files.check_lease(handle) => {}
                Ok(warmed) => {
                    shared.env.count(Moved::Read(warmed.fetched), 0);
                    return Ok(warmed);
                }
                Err(error) => shared.files.recover(handle, &open, error, until).await?,
            }
        }
    }
}
