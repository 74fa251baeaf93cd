//! The methods of [`File`] that [`std::fs::File`] lacks: extended attributes, copies, and chunk locations.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::locks::LockKind;
use dfs_proto::meta::{Name, SetxattrMode};
use dfs_proto::units::{FILE_SIZE_MAX, IO_MAX, XATTR_VALUE_MAX};
use tokio::sync::oneshot;

use super::File;
use crate::fs::error::{Cause, Result};
use crate::fs::xattr::check_xattr_name;
use crate::{ChunkLocation, Error};

impl File {
    /// Returns the value of an extended attribute, or `None` if there is none. A file that is open for reading needs no
    /// further permission.
    pub async fn xattr(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let (open, name) = (Arc::clone(&self.open), Name::from(name));
        let (view, ino) = (&self.open.view, self.open.handle.ino());
        let read = async {
            view.session.check_open()?;
            check_xattr_name(&name)?;
            drop(self.turn().await);
            let is_allowed = open.handle.access().read && view.sees_xattr(&name);
            if let Some(value) = view.cached_xattr(ino, &name).filter(|_| is_allowed) {
                return Ok(value);
            }
            *view.session.last_xattr.lock() = Some(name.clone());
            let fetch = async move {
                if is_allowed {
                    return open.view.xattr_of(ino, &name).await;
                }
                open.view.read_xattr(&open.view.attr(ino).await?.attr, &name).await
            };
            view.run_task(fetch).await
        };
        read.await.map_err(self.error("get an attribute of"))
    }

    /// Creates or replaces an extended attribute of this file, also if it was renamed or removed. The rules are those of
    /// [`Filesystem::set_xattr`](crate::fs::Filesystem::set_xattr), however the file was opened.
    pub async fn set_xattr(&self, name: &str, value: &[u8]) -> Result<()> {
        // One excess byte is enough to be refused.
        let (name, value) = (Name::from(name), Name::from(&value[..value.len().min(XATTR_VALUE_MAX + 1)]));
        let open = Arc::clone(&self.open);
        let set = async move {
            check_xattr_name(&name)?;
            let (view, ino) = (&open.view, open.handle.ino());
            view.client().setxattr(ino, &name, &value, SetxattrMode::Any, view.caller()).await
        };
        self.run(self.turn().await, set).await.map_err(self.error("set an attribute of"))
    }

    /// Copies the `user.*` attributes of `source` to this file, and for root also its `trusted.*` attributes. `source` must
    /// be open for reading, and both files must belong to one connection (`EXDEV`).
    pub async fn copy_xattrs_from(&self, source: &File) -> Result<()> {
        let copied = async {
            self.check_copy(source, 0, 0, 0)?;
            let (from, to) = (Arc::clone(&source.open), Arc::clone(&self.open));
            let copy = async move { to.view.copy_xattrs(from.handle.ino(), to.handle.ino()).await };
            self.run(self.turn().await, copy).await
        };
        copied.await.map_err(self.error("copy attributes to"))
    }

    /// Writes all of `data` at `offset`, like [`File::write_all_at`]. It saves a copy whenever the write has to wait.
    pub async fn write_bytes_at(&self, mut data: Bytes, mut offset: u64) -> Result<()> {
        while !data.is_empty() {
            let piece = data.split_to(data.len().min(IO_MAX as usize));
            let len = self.write_piece(&piece, offset, || piece.clone()).await?;
            offset = offset.saturating_add(len as u64);
        }
        Ok(())
    }

    /// Copies `len` bytes from `source` into this file, as copy_file_range(2) does. Returns the number of bytes, which is less
    /// only at the end of `source`. Finalized chunks are shared if both offsets are at chunk borders. Otherwise the chunk
    /// servers copy the data if they can.
    ///
    /// Both files must belong to one connection (`EXDEV`). If the call fails or is cancelled, it may have copied a part.
    pub async fn copy_from(&self, source: &File, source_offset: u64, offset: u64, len: u64) -> Result<u64> {
        let copied = async {
            self.check_copy(source, source_offset, offset, len)?;
            drop(source.turn().await);
            let mut turn = self.turn().await;
            turn.changes += 1;
            let (from, to) = (Arc::clone(&source.open), Arc::clone(&self.open));
            // Dropping the sender stops the copy.
            let (_waiting, mut cancelled) = oneshot::channel::<()>();
            let copy = async move {
                to.prepare_write().await?;
                let (len, mut copied) = (len.min(FILE_SIZE_MAX - source_offset), 0);
                while copied < len {
                    let (from, at) = ((&from.handle, source_offset + copied), (&to.handle, offset + copied));
                    let more = to.view.client().copy(from, at, len - copied, &mut cancelled).await?;
                    copied += more;
                    if more == 0 || cancelled.is_terminated() {
                        break;
                    }
                }
                Ok(copied)
            };
            self.run(turn, copy).await
        };
        copied.await.map_err(self.error("copy to"))
    }

    fn check_copy(&self, source: &File, source_offset: u64, offset: u64, len: u64) -> Result<(), Cause> {
        let (from, to) = (&source.open, &self.open);
        to.check_writable()?;
        if !from.handle.access().read || to.append {
            return Err(Error::BadHandle.into());
        }
        if !Arc::ptr_eq(&from.view.session, &to.view.session) {
            return Err(Cause::Other(libc::EXDEV, "the source belongs to another connection"));
        }
        let available = len.min(from.handle.known_size().saturating_sub(source_offset));
        let overlaps = from.handle.ino() == to.handle.ino() && offset.abs_diff(source_offset) < available;
        let is_invalid = overlaps || offset.max(source_offset) > FILE_SIZE_MAX;
        if is_invalid { Err(Error::Invalid.into()) } else { Ok(()) }
    }

    /// Returns the chunks that overlap `len` bytes at `offset`, with their servers. The list ends with the file, or after
    /// 65,536 chunks. It is a hint: replicas can move at any time.
    pub async fn locations(&self, offset: u64, len: u64) -> Result<Vec<ChunkLocation>> {
        drop(self.turn().await);
        let open = Arc::clone(&self.open);
        let locate =
            async move { open.view.client().locations(&open.handle, offset.min(FILE_SIZE_MAX), len).await };
        self.open.view.run_task(locate).await.map_err(self.error("locate the chunks of"))
    }

    /// Returns the first offset at or after `offset` that is not in a hole, as `SEEK_DATA` does, or `None` if there is none.
    pub async fn next_data(&self, offset: u64) -> Result<Option<u64>> {
        drop(self.turn().await);
        let open = Arc::clone(&self.open);
        let seek = async move { open.view.client().seek(&open.handle, offset, crate::Seek::Data).await };
        self.open.view.run_task(seek).await.map_err(self.error("find the data of"))
    }

    /// Waits for an exclusive flock(2) lock, which holds across the cluster until the file is closed or its session ends.
    pub async fn lock(&self) -> Result<()> {
        let open = Arc::clone(&self.open);
        // Dropping the sender withdraws the request.
        let (_waiting, cancelled) = oneshot::channel::<()>();
        let lock = async move {
            let interrupted = Some(async { _ = cancelled.await });
            open.view.client().flock(&open.handle, std::process::id(), LockKind::Write, interrupted).await
        };
        self.open.view.run_task(lock).await.map_err(self.error("lock"))
    }

    /// Stops reads through this file from prefetching at or beyond `end`. Reading there still works.
    pub fn limit_read_ahead(&self, end: u64) {
        self.open.handle.limit_read_ahead(end);
    }
}
