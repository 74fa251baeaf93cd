//! Read, write, flush, fsync, fallocate and seek.

use std::ops::Range;
use std::slice::from_ref;
use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::chunk::HashUnit;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{ALLOCATED_XATTR, SetxattrMode};
use dfs_proto::units::{BLOCK_SIZE, IO_MAX};

use crate::Caller;
use crate::activity::Resource;
use crate::client::Client;
use crate::config::Queueing;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, Inode, OpenFile};
use crate::io::{Placed, Seek, Write};
use crate::lock::Reserved;
use crate::net::Net;
use crate::pacing::Moved;

/// Keeps other appends, on any client, from coming between the parts of one. Dropping it lets them continue.
pub struct AppendLock<N: Net> {
    reserved: Option<Reserved<N>>,
    /// The end of the last part that was written through.
    end: Option<u64>,
}

impl<N: Net> Default for AppendLock<N> {
    fn default() -> AppendLock<N> {
        AppendLock { reserved: None, end: None }
    }
}

impl<N: Net> std::fmt::Debug for AppendLock<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AppendLock").field("end", &self.end).finish_non_exhaustive()
    }
}

/// Counts an append as in progress until the result is dropped, so that its client's turn does not end before it.
fn count_append(inode: &Arc<Inode>, begins_turn: bool) -> impl Drop + use<> {
    let handles = &mut inode.lock().handles;
    handles.appending += 1;
    handles.beginning_turn += usize::from(begins_turn);
    scopeguard::guard(Arc::clone(inode), move |inode| {
        let handles = &mut inode.lock().handles;
        handles.appending -= 1;
        handles.beginning_turn -= usize::from(begins_turn);
    })
}

impl<N: Net> Client<N> {
    /// Reads `len` bytes at `offset`. Returns fewer only at the end of the file.
    pub async fn read(&self, handle: &FileHandle, offset: u64, len: u32) -> Result<Bytes> {
        handle.0.follower.lock().exclude();
        self.read_as(handle, offset, len, false).await
    }

    /// Works like [`Client::read`], for a caller that relies on no cached data or size of the file. If a handle without write access
    /// is read only this way and sequentially, another client may buffer its writes. Each read still sees all that have returned.
    pub async fn read_uncached(&self, handle: &FileHandle, offset: u64, len: u32) -> Result<Bytes> {
        let follows = !handle.access().write && handle.0.follower.lock().is_following();
        let data = self.read_as(handle, offset, len, follows).await?;
        handle.0.follower.lock().note_read(offset, data.len() as u64, data.len() < len as usize);
        Ok(data)
    }

    /// Works like [`Client::read_uncached`] for a kernel that fills its pages. `is_plain` says that a read(2) has asked for the size
    /// and waits for them. If any other call may need them, use [`Client::read`].
    pub async fn read_pages(
        &self,
        handle: &FileHandle,
        offset: u64,
        len: u32,
        is_plain: bool,
    ) -> Result<Bytes> {
        let data = self.read_as(handle, offset, len, handle.follows() == Some(true)).await?;
        if is_plain {
            handle.0.follower.lock().note_fill(offset, data.len() as u64, data.len() < len as usize);
        }
        Ok(data)
    }

    async fn read_as(&self, handle: &FileHandle, offset: u64, len: u32, follows: bool) -> Result<Bytes> {
        let (shared, expected) = (&self.shared, handle.known_size().saturating_sub(offset).min(len.into()));
        let prepaid = shared.env.pace(Resource::Bytes, handle.ino(), expected).await;
        let until = shared.env.default_deadline();
        shared.files.check_lease(handle);
        loop {
            let (is_leased, open) = (handle.lease().is_some(), handle.open());
            match shared.io.read_in_session(Arc::clone(&open), offset, len, follows, until).await {
                // The file may have changed during the read.
                Ok(_) if is_leased && (shared.files.check_lease(handle) || handle.lease().is_none()) => {}
                Ok(data) => {
                    shared.env.count(Moved::Read(data.len() as u64), prepaid);
                    return Ok(data);
                }
                Err(error) => Box::pin(shared.files.recover(handle, &open, error, until)).await?,
            }
        }
    }

    /// Returns a hash of [`HashUnit::HASH_LEN`] bytes for each unit of the `len` bytes at `offset`, without transferring the data. Equal data
    /// has equal hashes in any cluster. Rate limits count the call as a read.
    ///
    /// # Errors
    /// - [`Error::Invalid`] unless the range starts at a whole unit, consists of whole blocks, and has at most 1 MiB.
    /// - [`Error::NotSupported`] if the range must be read instead: for example, it has buffered writes, or its server runs release 0.5.0.
    pub async fn hashes(
        &self,
        handle: &FileHandle,
        offset: u64,
        len: u32,
        unit: HashUnit,
    ) -> Result<Vec<u8>> {
        if !handle.access().read {
            return Err(Error::BadHandle);
        }
        if !offset.is_multiple_of(unit.bytes().into()) || !len.is_multiple_of(BLOCK_SIZE) || len > IO_MAX {
            return Err(Error::Invalid);
        }
        let (shared, range) = (&self.shared, (offset, len.into()));
        let prepaid = shared.env.pace(Resource::Bytes, handle.ino(), len.into()).await;
        let until = shared.env.default_deadline();
        let hashes = |open| shared.io.hashes_in_session(open, range, unit, until);
        let hashes = shared.files.across_sessions(handle, until, hashes).await?;
        shared.env.count(Moved::Read(len.into()), prepaid);
        Ok(hashes)
    }

    /// Reads without waiting if the data is cached. On `None`, call [`Client::read`].
    #[must_use]
    pub fn try_read(&self, handle: &FileHandle, offset: u64, len: u32) -> Option<Result<Bytes>> {
        let env = &self.shared.env;
        self.shared.files.check_lease(handle);
        let read = env.may_move_data().then(|| self.shared.io.try_read(handle, offset, len))??;
        Some(read.inspect(|data| env.count(Moved::Read(data.len() as u64), 0)))
    }

    /// Writes all of `data` at `offset`, or at the end of the file if `append`. Under a write grant the data is
    /// buffered. Otherwise it is on all replicas, and the size is committed, when this returns.
    ///
    /// # Errors
    /// - [`Error::Quota`] if the data does not fit under a quota. Earlier writes are not affected.
    /// - [`Error::Io`] if the session has ended while the data was on its way. The write may have taken effect.
    pub async fn write(&self, handle: &FileHandle, offset: u64, data: Bytes, append: bool) -> Result<usize> {
        let (whole, takes_turn) = (0..data.len(), append && handle.appends());
        let write = Write { takes_turn, ..Write::new(offset, &data, from_ref(&whole), append) };
        self.write_runs(handle, write, &mut AppendLock::default()).await
    }

    /// Works like [`Client::write`], for whole cached pages. It fails with [`Error::Io`] if the session ends while it waits, and the
    /// file is then [taken over](FileHandle::was_taken_over).
    pub async fn write_pages(&self, handle: &FileHandle, offset: u64, data: Bytes) -> Result<usize> {
        let whole = 0..data.len();
        let write = Write { is_cached: true, ..Write::new(offset, &data, from_ref(&whole), false) };
        self.write_runs(handle, write, &mut AppendLock::default()).await
    }

    /// Works like [`Client::write`], for a call that comes in several parts. All parts of an append must get the same `lock`. A part
    /// that is buffered takes no lock, so [`Upcalls::grant_ends`](crate::Upcalls::grant_ends) must wait for the rest.
    pub async fn write_part(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: Bytes,
        append: bool,
        lock: &mut AppendLock<N>,
    ) -> Result<usize> {
        let whole = 0..data.len();
        let write = Write { follows: lock.end, ..Write::new(offset, &data, from_ref(&whole), append) };
        self.write_runs(handle, write, lock).await
    }

    pub(super) async fn write_runs(
        &self,
        handle: &FileHandle,
        mut write: Write<'_>,
        lock: &mut AppendLock<N>,
    ) -> Result<usize> {
        let (env, io) = (&self.shared.env, &self.shared.io);
        let prepaid = env.pace(Resource::Bytes, handle.ino(), write.data.len() as u64).await;
        let until = env.default_deadline();
        loop {
            let (open, mut done) = (handle.open(), Placed::default());
            let _appending = write.append.then(|| count_append(&open.inode, false));
            let mut written = io.write_in_session(&open, write, &mut lock.reserved, &mut done, until).await;
            if written == Ok(None) {
                // If the turn ends before this append, the lock ensures its progress.
                write.takes_turn = false;
                let _first = Box::pin(self.take_turn(&open.inode, until)).await;
                let again = io.write_in_session(&open, write, &mut lock.reserved, &mut done, until);
                written = Box::pin(again).await;
            }
            match written.and_then(|len| len.ok_or(Error::Io)) {
                // A new session must not repeat what may have taken effect: another client may have overwritten it since.
                Err(error) if done.is_empty() => {
                    lock.reserved = None;
                    Box::pin(self.shared.files.recover(handle, &open, error, until)).await?;
                    if write.is_cached && handle.was_taken_over() {
                        return Err(Error::Io);
                    }
                }
                result => {
                    lock.end = done.appended_at().map(|at| at + write.data.len() as u64).or(lock.end);
                    return result.inspect(|len| env.count(Moved::Written(*len as u64), prepaid));
                }
            }
        }
    }

    /// Waits for this client's turn. If that comes, returns a guard that keeps it from ending.
    async fn take_turn(&self, inode: &Arc<Inode>, until: Until) -> Option<impl Drop + use<N>> {
        self.shared.files.take_turn(inode, until).await;
        let is_granted = inode.lock().may_buffer();
        let first = is_granted.then(|| count_append(inode, true))?;
        // The last holder's open has revoked the lease, and the next append needs one. While it waited for that, the turn would end.
        if !self.is_unprivileged(inode.ino)
            && let Ok(attr) = self.getattr(inode.ino).await
        {
            _ = self.xattr_summary(&attr).await;
        }
        Some(first)
    }

    /// Writes without waiting if the data can be buffered. On `None`, call [`Client::write`].
    #[must_use]
    pub fn try_write(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        append: bool,
    ) -> Option<Result<usize>> {
        let env = &self.shared.env;
        let written =
            env.may_move_data().then(|| self.shared.io.try_write(handle, offset, data, append))??;
        Some(written.inspect(|len| env.count(Moved::Written(*len as u64), 0)))
    }

    /// Sends buffered data to all replicas and commits the size and mtime. Call it for each close(2) of a descriptor.
    /// With [`Queueing::WriteBehind`], it may only start that.
    ///
    /// # Errors
    /// Includes errors of earlier writes that no fsync on this handle has reported. The next fsync reports them again.
    pub async fn flush(&self, handle: &FileHandle) -> Result<()> {
        let until = self.shared.env.default_deadline();
        let open = handle.open();
        let flushed = self.shared.io.close(&open.inode, open.has_written(), until).await;
        open.inode.lock().attrs.newly_created = false;
        open.at_close()?;
        flushed
    }

    /// Flushes without waiting if nothing is left to write. On `None`, call [`Client::flush`].
    #[must_use]
    pub fn try_flush(&self, handle: &FileHandle) -> Option<Result<()>> {
        let open = handle.open();
        let dirs = &self.shared.dirs;
        match dirs.queueing() {
            Queueing::WriteBehind if !handle.is_settled() && self.shared.io.commit_behind(&open.inode) => {
                return Some(open.at_close());
            }
            Queueing::Changes if open.has_written() && dirs.has_pending_changes() => return None,
            _ => {}
        }
        let flushed = {
            let mut state = open.inode.lock();
            let flushed = state.is_flushed();
            if flushed {
                // After this close, attribute changes are no longer deferred.
                state.attrs.newly_created = false;
                state.writeback.note_all_flushed();
            }
            flushed
        };
        flushed.then(|| open.at_close())
    }

    /// Flushes the file and makes it durable on all replicas and masters. With `datasync`, a change of only the mtime
    /// may stay uncommitted.
    pub async fn fsync(&self, handle: &FileHandle, datasync: bool) -> Result<()> {
        let until = self.shared.env.default_deadline();
        let sync = |open: Arc<OpenFile>| async move {
            self.shared.io.sync_inode(&open.inode, datasync, until).await
        };
        let synced = self.shared.files.across_sessions(handle, until, sync).await;
        self.shared.namespace.note_fsync(handle.ino());
        let lost_change = self.shared.namespace.report_loss(handle.ino());
        if self.shared.env.upcalls.caller_waits() {
            handle.open().report().inspect_err(|_| self.shared.files.note_loss_reported(handle))?;
        }
        if lost_change { Err(Error::Io) } else { synced }
    }

    /// Zeroes `len` bytes at `offset` on all replicas, and frees the space of whole blocks. The file's size does not
    /// change.
    pub async fn punch(&self, handle: &FileHandle, offset: u64, len: u64) -> Result<()> {
        let until = self.shared.env.default_deadline();
        loop {
            let (open, mut is_sent) = (handle.open(), false);
            match self.shared.io.punch_in_session(&open, offset, len, &mut is_sent, until).await {
                // Like a write, it must not take effect twice.
                Err(error) if !is_sent => {
                    Box::pin(self.shared.files.recover(handle, &open, error, until)).await?;
                }
                result => return result,
            }
        }
    }

    /// Extends the file to at least `size` bytes. The new range reads as zeros.
    pub async fn extend(&self, handle: &FileHandle, size: u64) -> Result<()> {
        let until = self.shared.env.default_deadline();
        let extend = |open| self.shared.io.extend_in_session(open, size, until);
        self.shared.files.across_sessions(handle, until, extend).await
    }

    /// Checks that the quotas and the cluster have space for the part of `len` bytes at `offset` that is not allocated
    /// yet. No space is allocated: replicas are as sparse as the file.
    ///
    /// # Errors
    /// [`Error::Quota`] or [`Error::NoSpace`] if they have not.
    pub async fn check_room(&self, handle: &FileHandle, offset: u64, len: u64) -> Result<()> {
        let (needed, more) = self.unallocated(handle, offset, len).await?;
        self.check_quota_for(handle, needed).await?;
        self.check_free_space(more).await
    }

    /// Returns the bytes that writing a range may add to its file, and those that it is sure to add.
    async fn unallocated(&self, handle: &FileHandle, offset: u64, len: u64) -> Result<(u64, u64)> {
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        let check =
            |open: Arc<OpenFile>| std::future::ready(shared.io.check_writer(&open, offset, len, false));
        shared.files.across_sessions(handle, until, check).await?;
        let attr = self.getattr(handle.ino()).await?;
        let beyond = |size: u64| offset.saturating_add(len).saturating_sub(size.max(offset));
        // The positions of holes are unknown, so every allocated block is assumed to lie in the range.
        let buffered = attr.size.saturating_sub(handle.open().inode.lock().size.committed());
        let holes = len.saturating_sub(attr.blocks.saturating_mul(512).saturating_add(buffered));
        let needed = holes.max(beyond(attr.size.next_multiple_of(BLOCK_SIZE.into())));
        Ok((needed, beyond(attr.size.max(attr.blocks.saturating_mul(512)))))
    }

    async fn check_quota_for(&self, handle: &FileHandle, bytes: u64) -> Result<()> {
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        let check =
            |open: Arc<OpenFile>| async move { shared.io.check_quota(&open.inode, bytes, until).await };
        shared.files.across_sessions(handle, until, check).await
    }

    async fn check_free_space(&self, bytes: u64) -> Result<()> {
        if bytes > 0 && bytes > self.statfs().await?.free_bytes { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// Has the master hold the space of a range against quotas and other files' writes, as fallocate(2) does.
    ///
    /// The master stores only one length for a file. A range that begins behind a hole, or ends before the file does, is therefore only
    /// [checked](Client::check_room).
    ///
    /// # Errors
    /// [`Error::Quota`] or [`Error::NoSpace`] if it does not fit.
    pub async fn allocate(
        &self,
        handle: &FileHandle,
        (offset, len): (u64, u64),
        caller: Caller,
    ) -> Result<()> {
        let (ino, block) = (handle.ino(), u64::from(BLOCK_SIZE));
        let (needed, more) = self.unallocated(handle, offset, len).await?;
        self.check_free_space(more).await?;
        let attr = self.getattr(ino).await?;
        let buffered = attr.size.saturating_sub(handle.open().inode.lock().size.committed());
        let end = offset.saturating_add(len).div_ceil(block).saturating_mul(block);
        // The cached attributes may predate an allocation beyond the end.
        if end >= attr.size
            && (offset <= attr.blocks.saturating_mul(512).saturating_add(buffered).saturating_add(block)
                || offset <= self.shared.io.allocated_length(ino, self.shared.env.default_deadline()).await?)
        {
            match self.set_allocated(ino, end, SetxattrMode::Any, caller).await {
                // The masters are being upgraded, or the right to write rests on the handle alone.
                Err(Error::NotSupported | Error::Access | Error::NotPermitted) => {}
                held => return held,
            }
        }
        self.check_quota_for(handle, needed).await
    }

    /// Releases the space that [`Client::allocate`] has reserved, from the first block boundary at or after `offset`.
    pub async fn deallocate(&self, handle: &FileHandle, offset: u64, caller: Caller) -> Result<()> {
        let (ino, length) = (handle.ino(), offset.next_multiple_of(BLOCK_SIZE.into()));
        if self.shared.io.allocated_length(ino, self.shared.env.default_deadline()).await? <= length {
            return Ok(());
        }
        handle.open().inode.lock().budget.note_holes();
        match self.set_allocated(ino, length, SetxattrMode::Replace, caller).await {
            Err(Error::NoData | Error::Access | Error::NotPermitted) => Ok(()),
            result => result,
        }
    }

    async fn set_allocated(&self, ino: Ino, length: u64, mode: SetxattrMode, caller: Caller) -> Result<()> {
        self.setxattr(ino, ALLOCATED_XATTR, &length.to_le_bytes(), mode, caller).await
    }

    /// Returns the ranges that are not holes in the first chunk that has any between `from` and `to`, cut to those offsets.
    /// Returns none if there are only holes. Unlike with [`Client::seek`], the cost does not depend on the number of ranges.
    pub async fn extents(&self, handle: &FileHandle, from: u64, to: u64) -> Result<Vec<Range<u64>>> {
        let until = self.shared.env.default_deadline();
        let extents = |open| self.shared.io.extents_in_session(open, from..to, until);
        self.shared.files.across_sessions(handle, until, extents).await
    }

    /// Returns the first offset of data or of a hole at or after `offset`. Returns `None` if there is none, or if
    /// `offset` is at or beyond the end of the file.
    pub async fn seek(&self, handle: &FileHandle, offset: u64, what: Seek) -> Result<Option<u64>> {
        let until = self.shared.env.default_deadline();
        let seek = |open| self.shared.io.seek_in_session(open, offset, what, until);
        self.shared.files.across_sessions(handle, until, seek).await
    }
}
