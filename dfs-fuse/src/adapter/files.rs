//! Serves open files: open, create, read, flush, fsync and release.

use std::ffi::OsStr;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dfs_client::fs::common::{check_write, flags_of};
use dfs_client::{CachedAttr, Caller, Error, FileHandle as OpenFile};
use dfs_daemon::mount_cache::OPEN_FLAGS;
use dfs_proto::meta::{Access, Attr, InodeFlags, NewMode};
use fuser::{Errno, FileHandle, FopenFlags, LockOwner, ReplyCreate, ReplyData, ReplyEmpty, ReplyOpen};

use super::programs::unless_running;
use super::tasks::{Interrupts, Waiter, code};
use super::{Context, GENERATION, Shared, empty};
use crate::device::RESENT;
use crate::inodes::NameHash;
use crate::page_cache::{Fill, Mark, Route, Transfer, Work};
use crate::procfs::call::{self, Kind};
use crate::saved::{Entry, Record, flag};

/// The kernel-internal flag of an open for execve(2), which FUSE passes on.
const FMODE_EXEC: i32 = 0x20;

/// The state behind a kernel file handle.
#[derive(Clone, Debug)]
pub(crate) struct Opened {
    file: OpenFile,
    /// Reads and writes bypass the page cache.
    pub(super) direct: bool,
    /// The file was append-only when it was opened. The kernel allows a writable mapping regardless.
    pub(super) append_only: bool,
    /// True until the first read. `None` if reads do not update the atime.
    unread: Option<Arc<AtomicBool>>,
    pub(super) record: Arc<Record>,
}

impl Opened {
    /// Creates the state that the record's flags describe.
    pub(super) fn new(file: OpenFile, record: Record) -> Opened {
        let flags = record.flags();
        Opened {
            file,
            direct: flags.any(flag::DIRECT),
            append_only: flags.any(flag::APPEND_ONLY),
            unread: flags.any(flag::NOTES_ACCESS).then(|| Arc::new(AtomicBool::new(true))),
            record: Arc::new(record),
        }
    }

    pub(super) fn route(&self) -> Route {
        if self.direct { Route::Direct } else { Route::Pages }
    }

    /// Records a read. Returns whether [`Shared::access`] must follow: for the first read, or for each if `strict`.
    pub(super) fn is_access(&self, strict: bool) -> bool {
        self.unread.as_ref().is_some_and(|unread| unread.swap(false, Ordering::Relaxed) || strict)
    }
}

impl Deref for Opened {
    type Target = OpenFile;

    fn deref(&self) -> &OpenFile {
        &self.file
    }
}

pub(super) fn open(Context { shared, caller, ino }: Context<'_>, flags: i32, reply: ReplyOpen) {
    shared.readdir_cache.opened();
    let (fs, undo, opener) = (Arc::clone(shared), Arc::clone(shared), Arc::clone(shared));
    // Executing needs no read permission. The kernel has checked execute permission, which an open request cannot express.
    let (executes, request) = (flags & FMODE_EXEC != 0, Interrupts::current());
    let caller = if executes { shared.as_root(caller) } else { caller };
    let requested = shared.pages.mark(ino);
    let operation = async move {
        let file = if executes {
            Box::pin(unless_running(|| opener.client.open_program(ino, caller))).await?
        } else if opener.disk_cache.is_some() && flags & (OPEN_FLAGS | libc::O_ACCMODE) == OPEN_FLAGS {
            Box::pin(opener.client.open_to_warm(ino, caller)).await?
        } else if only_appends(flags) {
            Box::pin(unless_running(|| opener.client.open_to_append(ino, caller))).await?
        } else {
            // O_TRUNC comes as a request of its own, see [`super::init`].
            unless_running(|| opener.client.open(ino, access(flags), false, caller)).await?
        };
        let append_only = opener.check_open(&file, flags).await?;
        opener.invalidate_stale(&file, requested).await;
        Ok((file, append_only))
    };
    let respond = move |result: Result<(OpenFile, bool), Errno>| match result
        .and_then(|(file, append_only)| fs.note_open(file, (request, flags), append_only))
    {
        Ok((handle, flags)) => reply.opened(handle, flags),
        Err(code) => reply.error(code),
    };
    shared.tasks.run_or_undo(caller.pid, operation, respond, move |(file, _)| undo.client.release(file));
}

impl Shared {
    /// Checks the inode flags against the flags of open(2), and releases the file on failure. Returns whether the
    /// descriptor may only append.
    async fn check_open(&self, file: &OpenFile, flags: i32) -> Result<bool, Error> {
        if !file.access().write {
            return Ok(false);
        }
        let checked = flags_of(&self.client, file.ino()).await.and_then(|set| {
            check_write(set, flags & libc::O_APPEND != 0)?;
            Ok(set.intersects(InodeFlags::APPEND))
        });
        checked.inspect_err(|_| self.client.release(file.clone()))
    }

    /// Invalidates stale attributes and pages in the kernel before the application gets its descriptor.
    async fn invalidate_stale(&self, file: &OpenFile, requested: Mark) {
        let ino = file.ino();
        self.pages.before_copy(file).await;
        // Without a grant no comparison is possible, because other clients may write at any time.
        let fresh = if file.cached() { self.client.try_getattr(ino) } else { None };
        let is_wrong = !self.inodes.kernel_attrs_match(ino, fresh.as_deref());
        if is_wrong {
            self.inodes.attrs_invalidated(ino);
            self.callbacks.invalidate_attrs(ino).await;
        }
        self.pages.before_open(file, requested, is_wrong).await;
    }

    /// Records an open before its reply is sent, and returns the handle and flags for the reply.
    fn note_open(
        &self,
        file: OpenFile,
        (request, flags): (u64, i32),
        append_only: bool,
    ) -> Result<(FileHandle, FopenFlags), Errno> {
        let notes_access = self.notes_access(file.ino(), flags);
        let mut flags = open_flags(&file, flags);
        // Closing any descriptor ends its process's fcntl locks, and only FLUSH reports that.
        flags.set(FopenFlags::FOPEN_NOFLUSH, !file.access().write && !self.options.locks);
        if notes_access && self.atime_may_be_due(file.ino()) {
            flags.remove(FopenFlags::FOPEN_KEEP_CACHE);
            if self.is_strictatime() {
                // The kernel does not report reads from its page cache.
                flags.insert(FopenFlags::FOPEN_DIRECT_IO);
            }
        }
        let direct = flags.contains(FopenFlags::FOPEN_DIRECT_IO);
        let facts = flag::those(&[
            (flag::READ, file.access().read),
            (flag::WRITE, file.access().write),
            (flag::EXECUTES, file.executes()),
            (flag::APPENDS, file.appends()),
            (flag::CACHED, file.cached()),
            (flag::DIRECT, direct),
            (flag::APPEND_ONLY, append_only),
            (flag::NOTES_ACCESS, notes_access),
        ]);
        let (handle, request) = (self.saved.new_handle(), request & !RESENT);
        let entry = Entry::File { handle, request, ino: file.ino(), btime: file.btime() };
        let Some(record) = self.saved.add(entry, facts) else {
            self.client.release(file);
            return Err(Errno::ENFILE);
        };
        file.reaches_kernel();
        self.inodes.opened(file.ino(), file.access());
        self.files.insert(handle, Opened::new(file, record));
        Ok((FileHandle(handle), flags))
    }

    pub(super) fn release_file(&self, handle: u64) {
        let Some(opened) = self.files.remove(handle) else { return };
        self.note_release(&opened);
        let Opened { file, .. } = opened;
        // Writes through a mapping are committed in the background.
        if !file.is_settled() {
            self.inodes.uncommitted(file.ino());
        }
        let ino = file.ino();
        self.pages.released(ino, self.inodes.released(ino, file.access()));
        self.appends.released(ino, handle);
        self.client.release(file);
        self.review_loss(ino);
    }
}

/// Returns the caching mode for an open with these flags of open(2).
fn open_flags(file: &OpenFile, flags: i32) -> FopenFlags {
    let mut mode = FopenFlags::empty();
    // With the page cache, the kernel splits an append at page boundaries, and caches it at an offset where another client's
    // append may land. With O_DIRECT, it would follow each failed write beyond its cached size with a truncation.
    let bypasses_cache = flags & (libc::O_APPEND | libc::O_DIRECT) != 0;
    // The pages of a file that is created write-only would be dropped unread at its next mtime change. They cost a
    // copy, a request for each write that starts inside a page, and a request for the file's capabilities.
    let is_write_only_create = flags & libc::O_CREAT != 0 && !file.access().read;
    if bypasses_cache || is_write_only_create || !file.cached() {
        mode |= FopenFlags::FOPEN_DIRECT_IO;
    } else if file.keeps_pages() {
        mode |= FopenFlags::FOPEN_KEEP_CACHE;
    }
    mode
}

fn only_appends(flags: i32) -> bool {
    flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY | libc::O_APPEND
}

/// Returns the access mode in the flags of open(2).
fn access(flags: i32) -> Access {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY => Access { read: true, write: false },
        libc::O_WRONLY => Access { read: false, write: true },
        _ => Access { read: true, write: true },
    }
}

pub(super) fn create(cx: Context<'_>, name: &OsStr, mode: NewMode, flags: i32, reply: ReplyCreate) {
    let Context { shared, caller, ino: parent } = cx;
    let (fs, undo, opener) = (Arc::clone(shared), Arc::clone(shared), Arc::clone(shared));
    let (late_entry, request) = (shared.late_entry(parent, name), Interrupts::current());
    let (hash, name) = (NameHash::of(parent, name.as_bytes()), name.as_bytes().to_vec());
    let operation = async move {
        let (exclusive, truncate) = (flags & libc::O_EXCL != 0, flags & libc::O_TRUNC != 0);
        let create = || opener.client.create(parent, &name, mode, access(flags), exclusive, truncate, caller);
        let to_append = || opener.client.create_to_append(parent, &name, mode, (exclusive, truncate), caller);
        let (attr, file) = if only_appends(flags) {
            Box::pin(unless_running(to_append)).await?
        } else {
            unless_running(create).await?
        };
        if truncate && !file.cached() {
            opener.pages.truncated(attr.ino).await;
        }
        opener.pages.before_attrs(&attr).await;
        // Another client may have created the file first.
        let append_only = attr.xattrs && !exclusive && Box::pin(opener.check_open(&file, flags)).await?;
        opener.sync_entries(&[(parent, &name)]).await.inspect_err(|_| opener.client.release(file.clone()))?;
        Ok((attr, file, append_only))
    };
    let respond = move |result: Result<(CachedAttr, OpenFile, bool), Errno>| match result {
        Ok((attr, file, append_only)) => {
            fs.inodes.changed(attr.ino);
            let was_open = !file.cached() && fs.inodes.is_open(attr.ino);
            let (handle, flags) = match fs.note_open(file, (request, flags | libc::O_CREAT), append_only) {
                Ok(opened) => opened,
                Err(code) => return reply.error(code),
            };
            fs.inodes.entry(&attr, hash);
            let (attr_ttl, name_ttl) = (fs.attr_ttl(&attr), fs.entry_ttl(parent, attr.told));
            let send = |size| {
                let attr = fs.kernel_attr_for(&Attr { size, ..attr.attr }, caller.uid);
                reply.created_with_ttls(&attr_ttl, &name_ttl, &attr, GENERATION, handle, flags);
            };
            // Like the reply to a setattr, this one replaces a size that other descriptors rely on.
            if was_open { fs.pages.force(&attr, caller.pid, send) } else { send(attr.size) }
        }
        Err(code) => reply.error(code),
    };
    shared.tasks.run_or_undo(caller.pid, operation, respond, move |(attr, file, _)| {
        undo.client.release(file);
        late_entry(attr);
    });
}

/// Serves O_TMPFILE.
pub(super) fn create_unnamed(cx: Context<'_>, mode: NewMode, flags: i32, reply: ReplyCreate) {
    let Context { shared, caller, ino: parent } = cx;
    let (fs, undo, client) = (Arc::clone(shared), shared.client.clone(), shared.client.clone());
    let request = Interrupts::current();
    let operation = async move { client.create_unnamed(parent, mode, access(flags), caller).await };
    let respond = move |result: Result<(CachedAttr, OpenFile), Errno>| match result {
        Ok((attr, file)) => {
            let (handle, flags) = match fs.note_open(file, (request, flags | libc::O_CREAT), false) {
                Ok(opened) => opened,
                Err(code) => return reply.error(code),
            };
            fs.inodes.entry(&attr, NameHash::default());
            fs.inodes.set_unnamed(attr.ino, true);
            // The kernel subtracts one link itself.
            let kernel_attr = fs.kernel_attr_for(&Attr { nlink: 1, ..attr.attr }, caller.uid);
            reply.created(&Duration::ZERO, &kernel_attr, GENERATION, handle, flags);
        }
        Err(code) => reply.error(code),
    };
    shared.tasks.run_or_undo(caller.pid, operation, respond, move |(_, file)| undo.release(file));
}

pub(super) fn read(
    Context { shared, caller: Caller { pid, .. }, .. }: Context<'_>,
    fh: FileHandle,
    offset: u64,
    size: u32,
    (fills_pages, flags): (bool, i32),
    reply: ReplyData,
) {
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let (request, range) = (Interrupts::current() & !RESENT, offset..offset.saturating_add(size.into()));
    let transfer = Transfer { request, pid, route: Route::Pages, range };
    let mut fill = fills_pages.then(|| shared.pages.fill_begins(file.ino(), transfer));
    let accesses = file.is_access(!fills_pages && shared.is_strictatime());
    let writes_back = !fills_pages && shared.must_write_back(&file);
    let buffered = if accesses || writes_back { None } else { shared.client.try_read(&file, offset, size) };
    match buffered {
        Some(Ok(data)) => {
            // Otherwise the operation below reads again, and waits.
            if shared.before_fill(&mut fill, &data).is_none() {
                return reply.data(&data);
            }
        }
        Some(Err(error)) => return reply.error(code(error)),
        None => {}
    }
    if let Some(uid) = dfs_proto::actor::Actor::current().uid {
        shared.slots.note_read(uid, shared.tasks.in_progress());
    }
    let token = (fills_pages && file.cached()).then(|| shared.pages.fill_waits(file.ino()));
    let reader = Arc::clone(shared);
    let operation = async move {
        if accesses {
            Box::pin(reader.access(file.ino())).await;
        }
        if writes_back {
            reader.pages.drop_pages(file.ino()).await;
        }
        loop {
            // An asynchronous O_DIRECT read ends at the kernel's cached size.
            let data = if fills_pages && file.cached() && file.follows().is_some() {
                Box::pin(reader.fill_pages(&file, pid, offset, size)).await?
            } else if fills_pages || file.cached() || flags & libc::O_DIRECT != 0 {
                reader.client.read(&file, offset, size).await?
            } else {
                reader.client.read_uncached(&file, offset, size).await?
            };
            let Some(work) = reader.before_fill(&mut fill, &data) else { return Ok(data) };
            work.await;
        }
    };
    let respond = move |result: Result<Bytes, Errno>| {
        match result {
            Ok(data) => reply.data(&data),
            Err(code) => reply.error(code),
        }
        // The kernel now has the pages, so an invalidation may proceed.
        drop(token);
    };
    shared.tasks.run(Waiter { fills_pages, ..pid.into() }, operation, respond);
}

impl Shared {
    /// Reads into the pages of a descriptor that may become a follower. Only the caller's system call tells a read(2), which has
    /// asked for the size, from a page fault or a transfer. Read-ahead outlasts its call, so any other call shows nothing.
    async fn fill_pages(&self, file: &Opened, pid: u32, offset: u64, size: u32) -> Result<Bytes, Error> {
        let kind =
            if self.pages.own_size(file).is_some() { Some(Kind::Other) } else { call::kind(pid).await };
        if matches!(kind, None | Some(Kind::Transfer | Kind::SubmitAio)) {
            return self.client.read(file, offset, size).await;
        }
        // A follower waits for the writer's commit, whose callback must therefore not wait for these pages.
        let _holds_pages = (file.follows() == Some(true)).then(|| self.pages.append_waits(file.ino()));
        self.client.read_pages(file, offset, size, kind == Some(Kind::Read)).await
    }

    fn before_fill(&self, fill: &mut Option<Fill>, data: &[u8]) -> Option<Work<'static>> {
        self.pages.before_fill(fill.as_mut()?, data)
    }

    /// Returns whether a direct read could miss stores into a mapping, or their writeback could undo a direct write.
    pub(super) fn must_write_back(&self, file: &Opened) -> bool {
        let must = !self.features().orders_direct_io() && self.pages.may_be_dirty(file.ino());
        if must {
            // Asynchronous requests that wait for the writeback must leave it a background slot.
            self.slots.keep_half_free(self.tasks.in_progress());
        }
        must
    }

    /// Records a flush or sync. It may have committed a size and an mtime that an in-flight listing lacks.
    pub(super) fn note_sync(&self, file: &Opened) {
        self.review(file);
        self.inodes.committed(file.ino());
        // Check after recording the commit: a concurrent writer then records its write last.
        if !file.is_settled() {
            self.inodes.uncommitted(file.ino());
        }
    }
}

/// Serves close(2) of one descriptor: writes back, ends the process's fcntl locks, and announces that the open file's own
/// locks may end next.
pub(super) fn flush(cx: Context<'_>, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    // Before any wait: the owner may lock again, or the kernel may reuse its number.
    let locked = shared.client.end_locks(&file, owner.0);
    if locked {
        shared.review(&file);
        // The owner may have locked through another handle.
        shared.review_soon();
    }
    let writes = file.access().write;
    if !locked && !shared.client.holds_locks(&file) {
        if !writes {
            return reply.ok();
        }
        if let Some(result) = shared.client.try_flush(&file) {
            shared.note_sync(&file);
            return empty(reply)(result.map_err(code));
        }
    }
    let fs = Arc::clone(shared);
    let operation = async move {
        let mut result = Ok(());
        if writes {
            result = fs.client.flush(&file).await;
            fs.note_sync(&file);
        }
        let unlocked = if locked { fs.client.unlock_ended(&file, owner.0).await } else { Ok(()) };
        fs.client.announce_close(&file).await;
        result.and(unlocked)
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

pub(super) fn fsync(cx: Context<'_>, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let fs = Arc::clone(shared);
    shared.tasks.run(caller.pid, async move { fs.fsync(&file, datasync).await }, empty(reply));
}

pub(crate) fn release(shared: &Arc<Shared>, fh: FileHandle, reply: ReplyEmpty) {
    shared.release_file(fh.0);
    reply.ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_from_flags() {
        assert_eq!(access(libc::O_RDONLY | libc::O_TRUNC), Access { read: true, write: false });
        assert_eq!(access(libc::O_WRONLY | libc::O_APPEND), Access { read: false, write: true });
        assert_eq!(access(libc::O_RDWR), Access { read: true, write: true });
    }
}
