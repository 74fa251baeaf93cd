//! Serves opendir, readdirplus and fsyncdir. [`super::listing`] selects the entries and attributes to show.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use dfs_client::fs::common::READ;
use dfs_client::{CachedAttr, Error, LeaseStamp};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use fuser::{Errno, FileHandle, FopenFlags, ReplyDirectoryPlus, ReplyEmpty, ReplyOpen};
use parking_lot::Mutex;

use super::listing::{Fill, Line, OpenDir, Sink};
use super::readdir_cache::CacheUse;
use super::tasks::Interrupts;
use super::{Context, GENERATION, Shared, empty};
use crate::clock;
use crate::device::RESENT;
use crate::inodes::{CHANGE_RETENTION, NameHash};
use crate::saved::{Entry, flag};

/// The size of `struct fuse_direntplus` with the longest name.
const ENTRY_BYTES_MAX: usize = 152 + 256;

pub(super) fn opendir(Context { shared, caller, ino }: Context<'_>, flags: i32, reply: ReplyOpen) {
    shared.client.note_dir_opened(ino, caller.pid);
    let request = Interrupts::current() & !RESENT;
    if !shared.is_mapped(caller) {
        return open_permitted(shared, ino, (request, flags), reply);
    }
    let (checker, fs) = (Arc::clone(shared), Arc::clone(shared));
    let check = async move { checker.check_mapped(caller, ino, READ).await };
    shared.tasks.run(caller.pid, check, move |result| match result {
        Ok(()) => open_permitted(&fs, ino, (request, flags), reply),
        Err(code) => reply.error(code),
    });
}

fn open_permitted(shared: &Shared, ino: Ino, (request, flags): (u64, i32), reply: ReplyOpen) {
    let notes_access = !shared.mount_flags.get().nodiratime && shared.notes_access(ino, flags);
    let is_busy = shared.client.try_permissions(ino).is_some();
    let cache = if is_busy || (notes_access && shared.is_strictatime()) {
        CacheUse::Bypass
    } else {
        shared.readdir_cache.take(ino, |dir, stamp| shared.name_ttl(dir, stamp))
    };
    let (handle, caches) = (shared.saved.new_handle(), cache != CacheUse::Bypass);
    let facts = flag::those(&[(flag::NOTES_ACCESS, notes_access), (flag::CACHED, caches)]);
    let Some(record) = shared.saved.add(Entry::Dir { handle, request, ino }, facts) else {
        if caches {
            shared.readdir_cache.release(ino);
        }
        return reply.error(Errno::ENFILE);
    };
    shared.inodes.dir_opened(ino);
    shared.dirs.insert(handle, Arc::new(OpenDir::new(shared.client.opendir(ino), record)));
    let flags = match cache {
        CacheUse::Reuse => FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE,
        CacheUse::Refill => FopenFlags::FOPEN_CACHE_DIR,
        CacheUse::Bypass => FopenFlags::FOPEN_KEEP_CACHE,
    };
    reply.opened(FileHandle(handle), flags);
}

pub(crate) fn releasedir(shared: &Shared, fh: FileHandle, reply: ReplyEmpty) {
    shared.relays.release(fh);
    shared.release_dir(fh.0);
    reply.ok();
}

impl Shared {
    pub(super) fn release_dir(&self, handle: u64) {
        let Some(dir) = self.dirs.remove(handle) else { return };
        self.callbacks.listing_ends(dir.dir.ino());
        self.inodes.dir_released(dir.dir.ino());
        if dir.caches {
            self.readdir_cache.release(dir.dir.ino());
        }
    }
}

struct Filling<'a> {
    shared: &'a Shared,
    reply: &'a mut ReplyDirectoryPlus,
    dir: Ino,
    viewer: u32,
    /// The TTL of names that are shown with the attributes from their listing. It is computed once, because they all
    /// come from one page. A callback that arrives while the reply is being filled invalidates the names added before
    /// it, and therefore also those added after it.
    name_ttl: Option<Duration>,
}

impl Filling<'_> {
    /// Adds `.` or `..`. The kernel uses only their number and kind, and takes no reference.
    fn add_special(&mut self, ino: Ino, name: &str, next: u64) -> bool {
        let kernel_attr = self.shared.kernel_attr(&Attr::new(ino, FileKind::Dir));
        !self.reply.add(next, name, &Duration::ZERO, &kernel_attr, GENERATION)
    }
}

impl Sink for Filling<'_> {
    fn add(&mut self, line: Line<'_>, next: u64) -> bool {
        let (entry, stamp, attr) = match line {
            Line::Entry { entry, stamp, attr } => (entry, stamp, attr),
            Line::This => return self.add_special(self.dir, ".", next),
            // The root of the mount is its own parent.
            Line::Parent(ino) => {
                let ino = if self.dir == self.shared.numbers.root { self.dir } else { ino };
                return self.add_special(ino, "..", next);
            }
        };
        let Filling { shared, reply, dir, viewer, name_ttl } = self;
        // Recording the entry may take its number from an inode of a deleted snapshot, so the entry must then reach the
        // kernel.
        if entry.ino.is_in_snapshot() && reply.remaining_capacity() < ENTRY_BYTES_MAX {
            return false;
        }
        shared.numbers.note_entry(*dir, &entry.name, entry.ino);
        // Record the reference first, see [`Shared::attr_ttl`].
        let (generation, may_cache) = shared.note_reference(attr, NameHash::of(*dir, &entry.name));
        let name_ttl = if !may_cache {
            Duration::ZERO
        } else if entry.attr.is_some() && attr.told == stamp {
            *name_ttl
                .get_or_insert_with(|| shared.callbacks.name_ttl(shared.client.trust_listed(*dir, stamp)))
        } else {
            shared.name_ttl(*dir, stamp)
        };
        let ttl = shared.attr_ttl(attr).min(name_ttl);
        let (kernel_attr, name) = (shared.kernel_attr_for(attr, *viewer), OsStr::from_bytes(&entry.name));
        let full = reply.add(next, name, &ttl, &kernel_attr, generation);
        if full {
            shared.drop_references(kernel_attr.ino, 1);
        }
        !full
    }

    fn attr(&self, ino: Ino, listed: Option<CachedAttr>, requested: Instant) -> Option<CachedAttr> {
        let mut listed = listed.filter(|_| self.shared.inodes.is_listing_valid(ino, requested));
        if let Some(listed) = &mut listed
            && clock::now().duration_since(requested) >= CHANGE_RETENTION
        {
            // The record of a local change may have expired, so the attributes are shown but not cached.
            listed.told = LeaseStamp::default();
        }
        listed.or_else(|| {
            self.shared.client.try_getattr(ino).filter(|attr| self.shared.pages.is_ready_for(attr, false))
        })
    }
}

/// A reply that the operation fills, or that gets an error if the operation is abandoned.
type Slot = Arc<Mutex<Option<ReplyDirectoryPlus>>>;

pub(super) fn readdir(cx: Context<'_>, fh: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
    let Context { shared, caller, .. } = cx;
    let Some(dir) = shared.dirs.get(fh.0) else { return reply.error(Errno::EBADF) };
    shared.callbacks.listing_begins(dir.dir.ino());
    let request = ReaddirRequest { offset, began: clock::now(), viewer: caller.uid };
    if request.fill_at_once(shared, &dir, &mut reply) {
        return reply.ok();
    }
    let slot: Slot = Arc::new(Mutex::new(Some(reply)));
    let (lister, other) = (Arc::clone(shared), Arc::clone(&slot));
    shared.tasks.run(caller.pid, async move { request.list(&lister, &dir, &slot).await }, move |result| {
        if let (Err(code), Some(reply)) = (result, other.lock().take()) {
            reply.error(code);
        }
    });
}

/// The parameters and the arrival time of a readdir request.
#[derive(Clone, Copy, Debug)]
struct ReaddirRequest {
    offset: u64,
    began: Instant,
    /// The caller's uid.
    viewer: u32,
}

impl ReaddirRequest {
    fn fill(self, shared: &Shared, dir: &OpenDir, restart: bool, reply: &mut ReplyDirectoryPlus) -> Fill {
        let mut filling = Filling { shared, reply, dir: dir.dir.ino(), viewer: self.viewer, name_ttl: None };
        dir.listing.lock().fill((&shared.offsets, self.offset), restart, self.began, &mut filling)
    }

    /// Fills the reply from entries that are already fetched. Returns whether they sufficed.
    fn fill_at_once(self, shared: &Shared, dir: &OpenDir, reply: &mut ReplyDirectoryPlus) -> bool {
        // A read from the start, as after rewinddir(3), must show the current contents.
        if self.offset == 0 || dir.has_cached_unleased.load(Ordering::SeqCst) {
            return false;
        }
        match self.fill(shared, dir, false, reply) {
            Fill::Done => true,
            Fill::Verify { .. } => false,
            Fill::Fetch { cookie } => {
                let called = clock::now();
                let Some(page) = shared.client.try_readdir(&dir.dir, cookie) else { return false };
                dir.listing.lock().fetched(cookie, page, called);
                self.fill(shared, dir, false, reply) == Fill::Done
            }
        }
    }

    /// Fetches missing entries and attributes until the reply can be sent.
    async fn list(self, shared: &Arc<Shared>, dir: &OpenDir, slot: &Slot) -> Result<(), Error> {
        let mut restart = self.offset == 0;
        if restart && dir.notes_access {
            Box::pin(shared.access(dir.dir.ino())).await;
        }
        if !restart && dir.has_cached_unleased.load(Ordering::SeqCst) {
            // The kernel would serve a rewind from them while the mtime is the same. It uses its cache only after a further request.
            Box::pin(shared.callbacks.invalidate_listing(dir.dir.ino())).await;
            dir.has_cached_unleased.store(false, Ordering::SeqCst);
        }
        loop {
            let missing = {
                let mut slot = slot.lock();
                let Some(reply) = slot.as_mut() else { return Ok(()) };
                let missing = self.fill(shared, dir, restart, reply);
                if let Some(reply) = slot.take_if(|_| missing == Fill::Done) {
                    reply.ok();
                }
                missing
            };
            match missing {
                Fill::Done => return Ok(()),
                Fill::Fetch { cookie } => {
                    let called = clock::now();
                    let page = shared.client.readdir(&dir.dir, cookie).await?;
                    if cookie == 0 && dir.caches {
                        let left = |dir, stamp| shared.name_ttl(dir, stamp);
                        shared.readdir_cache.fill_begins(dir.dir.ino(), page.told, left);
                        dir.has_cached_unleased
                            .fetch_or(page.told == LeaseStamp::default(), Ordering::SeqCst);
                    }
                    dir.listing.lock().fetched(cookie, page, called);
                    restart = false;
                }
                Fill::Verify { ino } => {
                    let attr = match shared.client.getattr(ino).await {
                        Ok(attr) => Some(attr),
                        Err(Error::NotFound | Error::Stale) => None,
                        Err(error) => return Err(error),
                    };
                    if let Some(attr) = &attr {
                        shared.pages.before_attrs(attr).await;
                    }
                    dir.listing.lock().verified(ino, attr);
                }
            }
        }
    }
}

pub(super) fn fsyncdir(Context { shared, caller, .. }: Context<'_>, fh: FileHandle, reply: ReplyEmpty) {
    let Some(dir) = shared.dirs.get(fh.0) else { return reply.error(Errno::EBADF) };
    let client = shared.client.clone();
    client.note_dir_synced(dir.dir.ino(), caller.pid);
    shared.tasks.run(caller.pid, async move { client.fsyncdir(&dir.dir).await }, empty(reply));
}
