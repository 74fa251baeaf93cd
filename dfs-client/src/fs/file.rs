//! [`File`]: positional I/O, attributes, sync and close. `stream` adds tokio's traits, `publish` and `extras` the methods
//! beyond those of the standard library, and `handle` owns the client's handle.

mod extras;
mod handle;
mod publish;
mod stream;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use bytes::Bytes;
use dfs_proto::meta::SetTime;
use dfs_proto::units::{FILE_SIZE_MAX, IO_MAX};
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::common::to_timespec;
use super::error::{Cause, Error, Result};
use super::metadata::Metadata;
use super::session::Owner;
use super::view::{View, permission_bits};
use crate::{FileHandle, SetAttrs};
use handle::OpenFile;
use stream::Stream;

/// An open regular file. It implements [`AsyncRead`](tokio::io::AsyncRead), [`AsyncWrite`](tokio::io::AsyncWrite) and
/// [`AsyncSeek`](tokio::io::AsyncSeek). The positional methods take `&self`, so tasks can share a file in an [`Arc`].
///
/// One read or write transfers at most 1 MiB.
///
/// # Durability
///
/// | After | The data is |
/// |---|---|
/// | `write` of `AsyncWrite` | visible through this `File`; as in `tokio::fs`, the write may still be in progress |
/// | `flush`, [`write_at`](File::write_at) | visible to every client, but possibly only in this process's buffer |
/// | [`close`](File::close), `shutdown` | on every replica |
/// | [`sync_all`](File::sync_all), [`sync_data`](File::sync_data) | on the disk of every replica |
///
/// Once a background write or a sync has failed, every later write, flush, sync and close fails with the same error.
///
/// # Drop
/// Dropping a file flushes and releases it in the background. [`Filesystem::close`](super::Filesystem::close) waits for
/// that and reports its error. A file from [`Filesystem::create_atomic`](super::Filesystem::create_atomic) that was not
/// published is discarded instead, also by [`close`](File::close).
///
/// # Cancellation
/// A cancelled `read` consumes nothing, and a cancelled `write` writes nothing. A cancelled seek, positional write,
/// truncation or sync may still take effect, but does so before any later operation on this file.
#[derive(Debug)]
pub struct File {
    open: Arc<OpenFile>,
    /// Orders the operations. The task of a change holds the lock until it ends, even if its caller has left.
    cursor: Arc<Mutex<Cursor>>,
    stream: Stream,
    /// Last, so that dropping `open` has started the flush.
    _owner: Owner,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Cursor {
    position: u64,
    /// Counts changes through this file. A read or flush that was cancelled before a change must not be resumed after it.
    changes: u64,
}

/// The right to start the file's next operation.
type Turn = OwnedMutexGuard<Cursor>;

impl File {
    pub(super) fn new(view: View, handle: FileHandle, path: PathBuf, append: bool) -> File {
        let [closed, staged] = [const { AtomicBool::new(false) }; 2];
        let owner = Owner::of(&view.session);
        let open = OpenFile { view, handle, path, append, failure: OnceLock::new(), closed, staged };
        File { open: Arc::new(open), cursor: Arc::default(), stream: Stream::default(), _owner: owner }
    }

    /// Wraps a file that has no name until it is published as `path`.
    pub(super) fn staged(view: View, handle: FileHandle, path: PathBuf) -> File {
        let file = File::new(view, handle, path, false);
        file.open.staged.store(true, Ordering::SeqCst);
        file
    }

    /// Returns the size that the client last saw.
    pub(super) fn size_hint(&self) -> u64 {
        self.open.handle.known_size()
    }

    /// Reads up to `len` bytes at `offset`, without copying them into a buffer of the caller. Returns fewer only at the end
    /// of the file, or if `len` exceeds 1 MiB.
    pub async fn read_bytes_at(&self, len: usize, offset: u64) -> Result<Bytes> {
        drop(self.turn().await);
        let read = match self.open.try_read(offset, len) {
            Some(read) => read,
            None => self.open.view.run_task(Arc::clone(&self.open).read(offset, len)).await,
        };
        read.map_err(self.error("read"))
    }

    /// Reads at `offset` and returns the number of bytes, which is 0 at the end of the file. Does not move the cursor.
    pub async fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let data = self.read_bytes_at(buf.len(), offset).await?;
        buf[..data.len()].copy_from_slice(&data);
        Ok(data.len())
    }

    /// Fills `buf` from `offset`. Fails with the kind `UnexpectedEof` if the file ends first.
    pub async fn read_exact_at(&self, mut buf: &mut [u8], mut offset: u64) -> Result<()> {
        while !buf.is_empty() {
            let len = self.read_at(buf, offset).await?;
            if len == 0 {
                return Err(self.error("read")(Cause::Other(libc::ENODATA, "unexpected end of file")));
            }
            buf = &mut buf[len..];
            offset += len as u64;
        }
        Ok(())
    }

    /// Writes up to 1 MiB at `offset` and returns the number of bytes. Does not move the cursor. As on Linux, a file in
    /// append mode ignores `offset`.
    pub async fn write_at(&self, buf: &[u8], offset: u64) -> Result<usize> {
        let data = first_piece(buf);
        self.write_piece(data, offset, || Bytes::copy_from_slice(data)).await
    }

    /// Writes one request's worth of data. `owned` returns the same data for a write that has to wait.
    async fn write_piece(&self, data: &[u8], offset: u64, owned: impl FnOnce() -> Bytes) -> Result<usize> {
        let mut turn = self.turn().await;
        self.open.check_writable().map_err(self.error("write"))?;
        if data.is_empty() {
            return Ok(0);
        }
        turn.changes += 1;
        let written = match self.open.try_write(offset, data) {
            Some(written) => written.map_err(Cause::from),
            None => self.run(turn, Arc::clone(&self.open).write(offset, owned())).await,
        };
        written.map_err(self.error("write"))
    }

    /// Writes all of `buf` at `offset`. If it fails or is cancelled, it may have written a part.
    pub async fn write_all_at(&self, mut buf: &[u8], mut offset: u64) -> Result<()> {
        while !buf.is_empty() {
            let len = self.write_at(buf, offset).await?;
            buf = &buf[len..];
            offset = offset.saturating_add(len as u64);
        }
        Ok(())
    }

    /// Shortens the file, or extends it with zeros. Does not move the cursor. Fails with `EINVAL` unless the file is open
    /// for writing.
    pub async fn set_len(&self, len: u64) -> Result<()> {
        if !self.open.handle.access().write || len > FILE_SIZE_MAX {
            return Err(self.error("truncate")(crate::Error::Invalid.into()));
        }
        self.set_attrs("truncate", SetAttrs { size: Some(len), ..SetAttrs::default() }).await
    }

    /// Fails with `EDQUOT` or `ENOSPC` unless the file could grow to `len` bytes now. Reserves nothing. Unlike
    /// [`Filesystem::space`](super::Filesystem::space), it never fails because of an estimated quota usage.
    pub async fn check_space(&self, len: u64) -> Result<()> {
        let open = Arc::clone(&self.open);
        let check = async move { open.view.client().check_room(&open.handle, 0, len).await };
        self.run(self.turn().await, check).await.map_err(self.error("find space for"))
    }

    /// Sets the permission bits.
    pub async fn set_permissions(&self, permissions: Permissions) -> Result<()> {
        let set = SetAttrs { mode: Some(permission_bits(permissions.mode())), ..SetAttrs::default() };
        self.set_attrs("change the mode of", set).await
    }

    /// Sets the modification time.
    pub async fn set_modified(&self, time: SystemTime) -> Result<()> {
        let set = SetAttrs { mtime: Some(SetTime::At(to_timespec(time))), ..SetAttrs::default() };
        self.set_attrs("set the time of", set).await
    }

    async fn set_attrs(&self, verb: &str, set: SetAttrs) -> Result<()> {
        let open = Arc::clone(&self.open);
        let change = async move {
            // For a truncation, the handle replaces the permission check.
            let handle = set.size.map(|_| &open.handle);
            open.view.client().setattr(open.handle.ino(), handle, set, open.view.caller()).await.map(drop)
        };
        let mut turn = self.turn().await;
        turn.changes += 1;
        self.run(turn, change).await.map_err(self.error(verb))
    }

    /// Returns the file's current attributes, also if it was renamed or removed.
    pub async fn metadata(&self) -> Result<Metadata> {
        drop(self.turn().await);
        let view = &self.open.view;
        if let Some(attr) =
            view.cached_attr(self.open.handle.ino()).filter(|_| view.session.check_open().is_ok())
        {
            return Ok(Metadata(attr.attr));
        }
        view.run_task(self.stat()).await.map_err(self.error("stat"))
    }

    fn stat(&self) -> impl Future<Output = crate::Result<Metadata>> + use<> {
        let open = Arc::clone(&self.open);
        async move { Ok(Metadata(open.view.attr(open.handle.ino()).await?.attr)) }
    }

    /// Writes the data and the attributes to the disks of all replicas and of the master, as fsync(2) does.
    pub async fn sync_all(&self) -> Result<()> {
        self.sync(false).await
    }

    /// Like [`File::sync_all`], but may omit attributes that reading the data does not need, as fdatasync(2) does.
    pub async fn sync_data(&self) -> Result<()> {
        self.sync(true).await
    }

    async fn sync(&self, data_only: bool) -> Result<()> {
        let open = Arc::clone(&self.open);
        let sync = async move {
            if let Err(error) = open.view.client().fsync(&open.handle, data_only).await {
                _ = open.failure.set(error);
            }
            open.check_failure()
        };
        self.run(self.turn().await, sync).await.map_err(self.error("sync"))
    }

    /// Sends buffered writes to all replicas and releases the file.
    ///
    /// # Errors
    /// If any earlier write may have been lost. The file is released regardless.
    pub async fn close(self) -> Result<()> {
        let turn = self.turn().await;
        if self.open.staged.load(Ordering::SeqCst) {
            return Ok(());
        }
        let flushed = match self.open.try_flush() {
            Some(flushed) => flushed.map_err(Cause::from),
            None => self.run(turn, Arc::clone(&self.open).flush()).await,
        };
        self.open.closed.store(true, Ordering::Relaxed);
        flushed.map_err(self.error("close"))
    }

    async fn turn(&self) -> Turn {
        Arc::clone(&self.cursor).lock_owned().await
    }

    /// Runs an operation as a task that holds the turn.
    fn run<T: Send + 'static>(
        &self,
        turn: Turn,
        operation: impl Future<Output = crate::Result<T>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Cause>> {
        let task = async move {
            let _turn = turn;
            operation.await
        };
        self.open.view.run_task(task)
    }

    fn error(&self, verb: &str) -> impl Fn(Cause) -> Error {
        move |cause| cause.at(verb, &self.open.path)
    }
}

impl Drop for File {
    fn drop(&mut self) {
        // A cancelled or background write must not land in the file after a later `create` has emptied it.
        if self.cursor.try_lock().is_err() && !self.open.staged.load(Ordering::SeqCst) {
            let view = &self.open.view;
            view.session.abandon(view.caller().uid, Arc::clone(&self.cursor).lock_owned());
        }
    }
}

/// Limits a write to one request.
fn first_piece(buf: &[u8]) -> &[u8] {
    &buf[..buf.len().min(IO_MAX as usize)]
}
