//! Owns a handle of the client, and flushes and releases it when the last operation on it has ended.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dfs_proto::units::{FILE_SIZE_MAX, IO_MAX};

use crate::fs::common::{prepare_write, without_privileges};
use crate::fs::error::Cause;
use crate::fs::view::View;
use crate::{Error, FileHandle, Result, SetAttrs};

/// The part of a [`File`](super::File) that its tasks share.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) view: View,
    pub(super) handle: FileHandle,
    /// For error messages only.
    pub(super) path: PathBuf,
    pub(super) append: bool,
    /// The first failure of a background write or a sync. It is permanent, so a cancelled call cannot swallow it.
    pub(super) failure: OnceLock<Error>,
    /// `close` has returned the result of the last flush.
    pub(super) closed: AtomicBool,
    /// The file waits for `publish`, and is discarded without it.
    pub(super) staged: AtomicBool,
}

impl OpenFile {
    pub(super) fn check_failure(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(*error))
    }

    pub(super) fn check_writable(&self) -> Result<(), Cause> {
        self.view.session.check_open()?;
        if !self.handle.access().write {
            return Err(Error::BadHandle.into());
        }
        Ok(self.check_failure()?)
    }

    /// Reads from the read-ahead cache. Returns `None` if the read must wait.
    pub(super) fn try_read(&self, offset: u64, len: usize) -> Option<Result<Bytes, Cause>> {
        let _actor = self.view.actor().enter();
        let attempt = || {
            self.view.session.check_open()?;
            Ok(self.view.client().try_read(&self.handle, offset, request_len(offset, len)?).transpose()?)
        };
        attempt().transpose()
    }

    pub(super) async fn read(self: Arc<Self>, offset: u64, len: usize) -> Result<Bytes> {
        self.view.client().read(&self.handle, offset, request_len(offset, len)?).await
    }

    /// Copies `data` into the client's write buffer. Returns `None` if the write must wait.
    pub(super) fn try_write(&self, offset: u64, data: &[u8]) -> Option<Result<usize>> {
        let (client, _actor) = (self.view.client(), self.view.actor().enter());
        client
            .is_unprivileged(self.handle.ino())
            .then(|| client.try_write(&self.handle, offset, data, self.append))?
    }

    pub(super) async fn write(self: Arc<Self>, offset: u64, data: Bytes) -> Result<usize> {
        self.prepare_write().await?;
        self.view.client().write(&self.handle, offset, data, self.append).await
    }

    /// Checks the inode flags, and removes the privileges that a file loses when its data changes.
    pub(super) async fn prepare_write(&self) -> Result<()> {
        let (client, user) = (self.view.client(), self.view.mapped_user());
        let attr = prepare_write(client, self.handle.ino(), self.append).await?;
        if let Some(attr) = attr.filter(|_| !user.is_root()) {
            let mode = without_privileges(attr.mode, || user.in_group(attr.gid));
            if mode != attr.mode {
                // The writer need not own the file.
                let set = SetAttrs { mode: Some(mode), ..SetAttrs::default() };
                client.setattr(attr.ino, None, set, client.privileged_caller(&attr)).await?;
            }
        }
        Ok(())
    }

    /// Returns the cursor's position after a write that would end at `end` unless it is an append.
    pub(super) fn position_after_write(&self, end: u64) -> u64 {
        if self.append { self.handle.known_size() } else { end }
    }

    /// Flushes without waiting. Returns `None` if there is something to send.
    pub(super) fn try_flush(&self) -> Option<Result<()>> {
        let flushed =
            if self.handle.access().write { self.view.client().try_flush(&self.handle)? } else { Ok(()) };
        Some(self.check_failure().and(flushed))
    }

    /// Sends buffered writes to all replicas and commits the size.
    pub(super) async fn flush(self: Arc<Self>) -> Result<()> {
        let flushed = self.view.client().flush(&self.handle).await;
        self.check_failure().and(flushed)
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if self.staged.load(Ordering::SeqCst) {
            return self.view.client().discard(self.handle.clone());
        }
        let flushed = if self.closed.load(Ordering::Relaxed) { Some(Ok(())) } else { self.try_flush() };
        let (session, handle) = (Arc::clone(&self.view.session), self.handle.clone());
        let (path, earlier) = (std::mem::take(&mut self.path), self.check_failure());
        let release = move |flushed: Result<()>| {
            if let Err(error) = flushed {
                session.report_at_close(Cause::from(error).at("write", &path));
            }
            session.client.release(handle);
        };
        match flushed {
            Some(flushed) => release(flushed),
            None => {
                let (client, handle) = (self.view.client().clone(), self.handle.clone());
                self.view.session.spawn(async move { release(earlier.and(client.flush(&handle).await)) });
            }
        }
    }
}

/// Limits a read to one request and to the largest file size.
fn request_len(offset: u64, len: usize) -> Result<u32> {
    let left = FILE_SIZE_MAX.checked_sub(offset).ok_or(Error::Invalid)?;
    Ok(u32::try_from(left.min(len as u64)).map_or(IO_MAX, |len| len.min(IO_MAX)))
}
