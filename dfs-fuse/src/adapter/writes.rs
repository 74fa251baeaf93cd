//! Serves writes: those of applications, and the kernel's writeback of mapped pages.
//!
//! A request has neither the flags nor the length of its call. They matter only if it may be an append whose offset is not the end of the
//! file, or whose parts another client could separate. Only then are they read from [`/proc`](call).

use std::sync::Arc;

use bytes::Bytes;
use dfs_client::{AppendLock, CacheState, Caller, Error, Merged};
use fuser::{Errno, FileHandle, ReplyWrite};

use super::Shared;
use super::appends::{Rest, Ticket};
use super::files::Opened;
use super::privileges::DataChange;
use super::tasks::{Interrupts, code, uncancellable};
use crate::device::RESENT;
use crate::page_cache::{Route, Stretch, Transfer, Write, Writeback};
use crate::procfs::call;

/// A write request, apart from its data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) caller: Caller,
    pub(super) fh: FileHandle,
    pub(super) offset: u64,
    /// The writer lacks CAP_FSETID, so the write clears the setuid and setgid bits.
    pub(super) drops_privileges: bool,
    /// The flags of the descriptor, and the call's flags for syncing.
    pub(super) flags: i32,
}

impl Request {
    fn has(&self, flag: i32) -> bool {
        self.flags & flag == flag
    }

    fn end(&self, len: usize) -> u64 {
        self.offset.saturating_add(len as u64)
    }
}

fn reply_write(result: Result<usize, Errno>, reply: ReplyWrite) {
    match result {
        // The count is at most the request's length, which fits in 32 bits.
        Ok(written) => reply.written(u32::try_from(written).unwrap_or(u32::MAX)),
        Err(code) => reply.error(code),
    }
}

pub(super) fn write(shared: &Arc<Shared>, request: Request, data: &[u8], reply: ReplyWrite) {
    let Request { caller: Caller { pid, .. }, offset, .. } = request;
    let Some(file) = shared.files.get(request.fh.0) else { return reply.error(Errno::EBADF) };
    let (ino, append, own_size) = (file.ino(), request.has(libc::O_APPEND), shared.pages.own_size(&file));
    let (id, range) = (Interrupts::current() & !RESENT, offset..request.end(data.len()));
    let transfer = Transfer { request: id, pid, route: file.route(), range };
    let mut write = shared.pages.write_begins(ino, transfer, (data, append), own_size);
    write.follows_writeback |= file.route() == Route::Direct && shared.must_write_back(&file);
    let rest = shared.appends.take_rest(ino);
    // For O_SYNC and O_DSYNC, the kernel sends an fsync only after writes through the page cache.
    let syncs = request.has(libc::O_DSYNC) && (file.direct || request.has(libc::O_DIRECT));
    let is_placed = rest.is_none() && (!write.may_append || own_size == Some(offset));
    if is_placed
        && !write.follows_writeback
        && !syncs
        && shared.client.is_unprivileged(ino)
        && let Some(result) = shared.client.try_write(&file, offset, data, append)
    {
        shared.note_written(&file, &request, result);
        let Some(dropped) = shared.pages.after_write(&file, write, append) else {
            return reply_write(result.map_err(code), reply);
        };
        let dropped = async move { (dropped.await, result).1 };
        return shared.tasks.run(pid, dropped, move |result| reply_write(result, reply));
    }
    // The reader thread reuses its buffer as soon as this function returns.
    let data = Bytes::copy_from_slice(data);
    let (writer, fs) = (Arc::clone(shared), Arc::clone(shared));
    let ticket = append.then(|| shared.appends.enqueue(ino, offset));
    let operation = async move {
        let written = writer.write_slowly(&file, request, data, write, (rest, ticket)).await?;
        if syncs {
            let sync = async move { writer.fsync(&file, !request.has(libc::O_SYNC)).await };
            uncancellable(sync).await.map_err(|_| Error::Io)??;
        }
        Ok(written)
    };
    shared.tasks.run_or_cancel(pid, operation, move |result| {
        if result.is_err() && request.has(libc::O_DIRECT) {
            fs.inodes.cached_file(ino, |file| file.size.direct_write_failed());
        }
        reply_write(result, reply);
    });
}

/// Serves the writeback of mapped pages. It goes to its offset whatever the descriptor's flags, and needs no permission.
pub(super) fn write_back(shared: &Arc<Shared>, request: Request, data: &[u8], reply: ReplyWrite) {
    let Some(file) = shared.files.get(request.fh.0) else { return reply.error(Errno::EBADF) };
    if file.append_only {
        return reply.error(Errno::EPERM);
    }
    let (ino, offset, len) = (file.ino(), request.offset, data.len());
    let Writeback { stretches, in_flight } = shared.pages.writeback_begins(ino, offset, data);
    let is_guarded = shared.may_be_foreign_index(&file);
    if stretches.iter().all(|stretch| stretch.base.is_none())
        && !shared.pages.has_lapsed(ino)
        && !is_guarded
        && let Some(result) = shared.client.try_write(&file, offset, data, false)
    {
        shared.note_written(&file, &request, Ok(0));
        return reply_write(result.map_err(code), reply);
    }
    let (data, fs) = (Bytes::copy_from_slice(data), Arc::clone(shared));
    let operation = async move {
        let write = fs.write_stretches(&file, offset, &data, stretches);
        let result =
            if is_guarded { Box::pin(fs.write_index_pages(&file, len, write)).await } else { write.await };
        fs.note_written(&file, &request, Ok(0));
        fs.review_write(&file);
        result.inspect_err(|_| fs.pages.writeback_failed(ino))
    };
    shared.tasks.run_or_cancel(request.caller.pid, operation, move |result| {
        // The kernel passes the error on to the next fsync, which applications repeat after EINTR.
        reply_write(result.map_err(|code| if code == Errno::EINTR { Errno::EIO } else { code }), reply);
        drop(in_flight);
    });
}

impl Shared {
    /// Records the result of a write, before its reply. Only bytes that it reports as written can extend the kernel's size.
    fn note_written(&self, file: &Opened, request: &Request, result: Result<usize, Error>) {
        self.inodes.written(file.ino(), result.ok().filter(|len| *len > 0).map_or(0, |len| request.end(len)));
        self.note_write(file);
    }

    /// Serves an application's write that must wait. `rest` is left from the file's last request, and `ticket` is set with `O_APPEND`.
    async fn write_slowly(
        &self,
        file: &Opened,
        request: Request,
        data: Bytes,
        write: Write,
        (rest, ticket): (Option<Rest>, Option<Ticket>),
    ) -> Result<usize, Error> {
        let (Request { caller, offset, .. }, ino, len) = (request, file.ino(), data.len() as u64);
        let mut call = None;
        // If the grant is recalled after this check, other clients still get the file only after the call.
        if rest.is_some() || write.may_append && self.pages.own_size(file) != Some(offset) {
            let direct = request.has(libc::O_DIRECT).then(|| self.numbers.number(ino).0);
            call = Box::pin(call::write(caller.pid, len, direct)).await;
            self.pages.catch_up(file);
        }
        // Only an asynchronous call sends several requests at once.
        if let Some(ticket) = ticket.as_ref().filter(|_| call.is_none()) {
            ticket.turn().await;
        }
        let append = call.and_then(|call| call.appends).unwrap_or(request.has(libc::O_APPEND));
        let is_whole = file.appends()
            && rest.is_none()
            && call.map_or(write.is_alone && !request.has(libc::O_DIRECT), |call| call.bytes == len);
        if is_whole {
            self.pages.call_is_whole(ino);
        }
        let (mut lock, bytes) = match rest.filter(|rest| Some(rest.call) == call && rest.offset == offset) {
            Some(rest) => (rest.lock.unwrap_or_default(), rest.bytes),
            None => (AppendLock::default(), call.map_or(len, |call| call.bytes)),
        };
        let change =
            DataChange { appends: append, unprivileged: self.reported_lack(request.drops_privileges) };
        self.before_data_change(ino, caller, change).await?;
        if write.follows_writeback {
            self.pages.drop_pages(ino).await;
        }
        let holds_page = (append && !file.direct).then(|| self.pages.append_waits(ino));
        let result = if is_whole {
            Box::pin(self.client.write(file, offset, data, append)).await
        } else {
            self.client.write_part(file, offset, data, append, &mut lock).await
        };
        drop(holds_page);
        match call.filter(|_| append && result.is_ok() && bytes > len) {
            Some(call) => {
                let (handle, offset, bytes) = (request.fh.0, offset + len, bytes - len);
                self.appends.await_rest(ino, Rest { call, handle, offset, bytes, lock: Some(lock) });
            }
            None => drop(lock),
        }
        drop(ticket);
        self.note_written(file, &request, result);
        // Without a grant, nothing stays buffered.
        self.review_write(file);
        if let Some(dropped) = self.pages.after_write(file, write, append) {
            dropped.await;
        }
        result
    }

    /// Stores written-back pages. Those with twins contribute only their changes.
    async fn write_stretches(
        &self,
        file: &Opened,
        offset: u64,
        data: &Bytes,
        stretches: Vec<Stretch>,
    ) -> Result<usize, Error> {
        let (ino, mut result) = (file.ino(), Ok(data.len()));
        for Stretch { range, base } in stretches {
            let (offset, data) = (offset + range.start as u64, data.slice(range));
            if let Some(base) = base {
                let is_own = |at| self.pages.invalidator.twins().is_written(ino, at);
                if let Merged::Conflict(at) =
                    Box::pin(self.client.merge(file, offset, &base, &data, is_own)).await?
                {
                    log::error!(ino:%; "a store into a shared mapping is lost: another mount has changed the byte at offset {at} too");
                    result = Err(Error::Io);
                }
            } else if Box::pin(self.may_undo_others(file, offset)).await? {
                log::error!(ino:%; "stores into a shared mapping are lost: after this client's crash or outage, they could undo another mount's writes");
                result = Err(Error::Io);
            } else {
                self.client.write_pages(file, offset, data).await?;
            }
        }
        result
    }

    /// Returns whether pages without twins are from an earlier session, and another client has the file open or may have written it since.
    async fn may_undo_others(&self, file: &Opened, offset: u64) -> Result<bool, Error> {
        let is_granted =
            matches!(self.client.cache_state(file.ino()), CacheState::Granted(left) if !left.is_zero());
        if is_granted && !self.pages.has_lapsed(file.ino()) {
            return Ok(false);
        }
        // The read waits through an outage, and reopens the file.
        self.client.read(file, offset, 1).await?;
        Ok(self.pages.has_lapsed(file.ino())
            && (self.pages.own_size(file).is_none() || file.was_taken_over()))
    }
}
