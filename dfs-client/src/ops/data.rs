//! TODO

use std::sync::Arc;

use bytes::Bytes;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, OpenFile};
use crate::io::{Placed, Seek};
use crate::net::Net;

impl<N: Net> Client<N> {
    /// At most `len` bytes from `offset`; fewer only at the end of the file.
    pub async fn read(&self, handle: &FileHandle, offset: u64, len: u32) -> Result<Bytes> {
        let until = self.shared.patience();
        self.shared
            .across_sessions(handle, until, |open| self.shared.read_in_session(open, offset, len, until))
            .await
    }

    /// [`Client::read`] when all bytes are at hand.
    #[must_use]
    pub fn try_read(&self, handle: &FileHandle, offset: u64, len: u32) -> Option<Result<Bytes>> {
        self.shared.try_read(handle, offset, len)
    }

    /// Writes all of `data`, at the end of the file if `append`. Buffered under a write grant, else on
    /// all replicas and with its size committed when this returns.
    pub async fn write(&self, handle: &FileHandle, offset: u64, data: Bytes, append: bool) -> Result<usize> {
        let until = self.shared.patience();
        loop {
            let (open, mut done) = (handle.open(), Placed::default());
            match self.shared.write_in_session(&open, offset, &data, append, &mut done, until).await {
                // An append that reached the replicas may have been committed. Repeating it could duplicate it.
                Err(error) if !append || done.is_empty() => {
                    Box::pin(self.shared.recover(handle, &open, error, until)).await?;
                }
                result => return result,
            }
        }
    }

    /// [`Client::write`] when it only takes a copy into the buffer. `None`: call [`Client::write`].
    #[must_use]
    pub fn try_write(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        append: bool,
    ) -> Option<Result<usize>> {
        self.shared.try_write(handle, offset, data, append)
    }

    /// close(2) of one copy of a descriptor: everything buffered is on all replicas, size and mtime are committed;
    /// says what went wrong with earlier writes and no fsync of the handle has reported, which that still does.
    pub async fn flush(&self, handle: &FileHandle) -> Result<()> {
        let until = self.shared.patience();
        let open = handle.open();
        let settled = self.shared.settle(&open.inode, until).await;
        open.inode.lock().attrs.set_newly_created(false);
        open.at_close()?;
        settled
    }

    /// [`Client::flush`] when there is nothing to do.
    #[must_use]
    pub fn try_flush(&self, handle: &FileHandle) -> Option<Result<()>> {
        let open = handle.open();
        let settled = {
            let mut state = open.inode.lock();
            let settled = state.is_settled();
            if settled {
                // After this close, attribute changes are no longer deferred.
                state.attrs.set_newly_created(false);
                state.writeback.note_all_flushed();
            }
            settled
        };
        settled.then(|| open.at_close())
    }

    /// [`Client::flush`], and then all of it on the disks of all replicas and of the masters.
    pub async fn fsync(&self, handle: &FileHandle, datasync: bool) -> Result<()> {
        let until = self.shared.patience();
        let sync =
            |open: Arc<OpenFile>| async move { self.shared.sync_inode(&open.inode, datasync, until).await };
        let synced = self.shared.across_sessions(handle, until, sync).await;
        handle.open().report()?;
        synced
    }

    /// What the file has of `len` bytes from `offset` is zeros on all replicas when this returns, and of whole blocks
    /// the space is given back. The file stays as long as it is.
    pub async fn punch(&self, handle: &FileHandle, offset: u64, len: u64) -> Result<()> {
        let until = self.shared.patience();
        self.shared
            .across_sessions(handle, until, |open| self.shared.punch_in_session(open, offset, len, until))
            .await
    }

    /// The file is at least `size` bytes long when this returns; what it gains reads as zeros.
    pub async fn extend(&self, handle: &FileHandle, size: u64) -> Result<()> {
        let until = self.shared.patience();
        self.shared
            .across_sessions(handle, until, |open| self.shared.extend_in_session(open, size, until))
            .await
    }

    /// Whether the cluster has room now for what `len` bytes from `offset` would add behind the file's end.
    ///
    /// # Errors
    /// `NoSpace` when it has not. Room is not set aside: replicas are as sparse as the file.
    pub async fn check_room(&self, handle: &FileHandle, offset: u64, len: u64) -> Result<()> {
        let check =
            |open: Arc<OpenFile>| std::future::ready(self.shared.check_writer(&open, offset, len, false));
        self.shared.across_sessions(handle, self.shared.patience(), check).await?;
        let size = self.getattr(handle.ino()).await?.size;
        let more = offset.saturating_add(len).saturating_sub(size.max(offset));
        if more > 0 && more > self.statfs().await?.free_bytes { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// The first offset from `offset` on that is what is looked for; none behind the last, or behind the file's end.
    pub async fn seek(&self, handle: &FileHandle, offset: u64, what: Seek) -> Result<Option<u64>> {
        let until = self.shared.patience();
        self.shared
            .across_sessions(handle, until, |open| self.shared.seek_in_session(open, offset, what, until))
            .await
    }
}
