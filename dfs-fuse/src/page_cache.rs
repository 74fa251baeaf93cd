//! Decides every invalidation of the kernel's pages, from one record per file of what the kernel may have ([`CachedFile`]).
//! Handlers report their requests here, and wait for the work that they get back.
//!
//! The kernel may have:
//! - **Pages**, from a request that fills one until an invalidation that began after it has ended. Closing the file drops none.
//! - **Dirty pages**, if it may have pages and a descriptor reads and writes. A store into a mapping sends no request.
//! - **A size**, from any reply, write or notification. It applies a larger size before it drops its last page, which has zeros
//!   after the old end.
//!
//! Five rules follow:
//! 1. A change that bypasses the pages drops them before it returns: a direct write, a write that a read has overtaken, or another
//!    client's write.
//! 2. The last page is dropped before the kernel learns a size that it does not cover.
//! 3. Dirty pages are written back before an operation that bypasses them: a recall, a sync, a search for holes, or direct I/O.
//! 4. A read that a truncation has shortened gets its reply after the kernel has the new size.
//! 5. If other writes can bypass a dirty page, its writeback stores only the bytes that have changed ([`twins`]).

mod file;
mod invalidate;
pub(crate) mod notify;
mod overtaken;
pub(crate) mod own_call;
mod size;
mod twins;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;

use dfs_client::net::tcp::TcpNet;
use dfs_client::{CacheState, Client, FileHandle};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::units::Timespec;

use file::InFlight;
pub(crate) use file::{CachedFile, Mark};
pub(crate) use invalidate::{Invalidator, RequestQueue};
use overtaken::PageReads;
pub(crate) use size::Risk;
pub(crate) use twins::{SavedTwins, Stretch};

/// How often a read into pages is repeated because the file is being truncated.
const FILL_TRIES: u32 = 3;
/// The kernel ends a request after this many buffers or pages at the earliest, or at the end of a page.
const REQUEST_PAGES_MIN: u64 = 256;

/// Work that a reply must wait for.
pub(crate) type Work<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// How the data of a read or write travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Direct,
    Pages,
}

/// A read or write request.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    pub(crate) request: u64,
    pub(crate) pid: u32,
    pub(crate) route: Route,
    pub(crate) range: Range<u64>,
}

/// A read into pages.
#[derive(Debug)]
pub(crate) struct Fill {
    ino: Ino,
    read: Transfer,
    /// Precedes the fetch of its data.
    requested: Mark,
    tries: u32,
}

/// A write that an application has made.
#[derive(Debug)]
pub(crate) struct Write {
    transfer: Transfer,
    /// The file's previous write through the pages.
    previous: u64,
    was_granted: bool,
    /// The write has `O_APPEND`, or its offset may be the file size that the kernel has cached.
    pub(crate) may_append: bool,
    /// The request is too short to be followed by more of its system call, and does not continue one that began under a grant.
    pub(crate) is_alone: bool,
    /// Dirty pages must be written back before it, because their writeback would undo it.
    pub(crate) follows_writeback: bool,
}

/// A writeback of mapped pages.
#[derive(Debug)]
pub(crate) struct Writeback {
    pub(crate) stretches: Vec<Stretch>,
    /// Must be dropped after the reply.
    pub(crate) in_flight: Option<InFlight>,
}

#[derive(Debug)]
pub(crate) struct PageCache {
    client: Client<TcpNet>,
    pub(crate) invalidator: Invalidator,
    reads: PageReads,
}

impl PageCache {
    pub(crate) fn new(client: Client<TcpNet>, invalidator: Invalidator) -> Arc<PageCache> {
        Arc::new(PageCache { client, invalidator, reads: PageReads::default() })
    }

    fn file<T: Default>(&self, ino: Ino, with: impl FnOnce(&mut CachedFile) -> T) -> T {
        self.invalidator.file(ino, with)
    }

    fn is_shared(&self, ino: Ino) -> bool {
        self.client.cache_state(ino) == CacheState::Shared
    }

    /// Returns the file's size if no other client can change it.
    pub(crate) fn own_size(&self, file: &FileHandle) -> Option<u64> {
        (!self.is_shared(file.ino())).then(|| file.known_size())
    }

    /// Writes back and drops the file's pages. The library lets rate-limited reads pass meanwhile, because they hold pages.
    pub(crate) fn drop_pages(&self, ino: Ino) -> Work<'_> {
        Box::pin(self.client.forget_pages(ino))
    }

    pub(crate) fn may_be_dirty(&self, ino: Ino) -> bool {
        self.invalidator.may_be_dirty(ino)
    }

    /// Writes back a sparse file that is opened for reading. cp and tar look for holes in a file that has fewer blocks than bytes,
    /// and tar skips one that has none. It also reports a file whose ctime changes later, as at a writeback for its first seek.
    pub(crate) async fn before_copy(&self, file: &FileHandle) {
        let is_dense =
            || self.client.try_getattr(file.ino()).is_some_and(|it| it.blocks.saturating_mul(512) >= it.size);
        if !file.access().write && self.may_be_dirty(file.ino()) && !is_dense() {
            self.drop_pages(file.ino()).await;
        }
    }

    /// Prepares the reply to an open. sendfile and mappings use the pages and the size without revalidating them.
    /// `requested` precedes the open.
    pub(crate) async fn before_open(&self, file: &FileHandle, requested: Mark, has_stale_attrs: bool) {
        let ino = file.ino();
        if self.invalidator.shrinks(ino, file.known_size(), requested) || self.invalidator.overshoots(ino) {
            Box::pin(self.invalidator.reset(ino)).await;
        }
        if file.access().read && (!file.cached() || (has_stale_attrs && !file.keeps_pages())) {
            // Otherwise the kernel has got a newer size from the truncation.
            let size = Some(file.known_size())
                .filter(|size| !self.file(ino, |file| file.is_outdated(*size, requested)));
            Box::pin(self.invalidator.refresh(ino, size.unwrap_or(0))).await;
        }
    }

    /// Records the end of a descriptor. `may_be_mapped` is the result of [`CachedFile::released`].
    pub(crate) fn released(&self, ino: Ino, may_be_mapped: bool) {
        if !may_be_mapped {
            self.invalidator.twins().dropped(ino, u64::MAX);
        }
    }

    /// Records a read into pages, before its data is fetched.
    pub(crate) fn fill_begins(&self, ino: Ino, read: Transfer) -> Fill {
        let requested = self.file(ino, |file| (file.fills(read.request), file.mark()).1);
        self.reads.begins(ino, read.clone());
        Fill { ino, read, requested, tries: 0 }
    }

    /// Records that such a read must wait. Invalidations wait until the result is dropped, which must follow its reply.
    pub(crate) fn fill_waits(&self, ino: Ino) -> Option<InFlight> {
        self.file(ino, |file| Some(file.read_waits()))
    }

    /// Prepares the reply to a read into pages. If the data is short, the kernel adds zeros, and returns them up to the size that it knows.
    /// If that may be too large, this returns work after which the read must be repeated.
    pub(crate) fn before_fill(&self, fill: &mut Fill, data: &[u8]) -> Option<Work<'static>> {
        let (ino, wanted) = (fill.ino, fill.read.range.clone());
        let found = wanted.start..wanted.start + data.len() as u64;
        if found != wanted && fill.tries < FILL_TRIES {
            let is_set = self.file(ino, |file| file.ends_at_new_size(&found));
            if !is_set && self.invalidator.shrinks(ino, found.end, fill.requested) {
                drop(self.invalidator.reset(ino));
            }
            let is_overtaken = || self.file(ino, |file| file.is_truncated_since(fill.requested));
            if is_set || self.invalidator.overshoots(ino) || is_overtaken() {
                (fill.requested, fill.tries) = (self.mark(ino), fill.tries + 1);
                return Some(Box::pin(self.invalidator.clone().until_size_is_set(ino, found)));
            }
        }
        let len = usize::try_from(wanted.end - wanted.start).unwrap_or(0);
        let is_shared = self.is_shared(ino);
        let kept = self.file(ino, |file| file.needs_twins(is_shared));
        self.invalidator.twins().fill(ino, fill.read.request, (wanted.start, len), data, kept);
        self.limit_twins(kept);
        None
    }

    fn limit_twins(&self, has_added: bool) {
        if let Some(ino) = has_added.then(|| self.invalidator.twins().excess()).flatten() {
            drop(self.invalidator.evict(ino));
        }
    }

    /// Records an application's write, before it is applied. `own_size` is [`PageCache::own_size`].
    pub(crate) fn write_begins(
        &self,
        ino: Ino,
        transfer: Transfer,
        (data, has_append_flag): (&[u8], bool),
        own_size: Option<u64>,
    ) -> Write {
        let Transfer { request, route, ref range, .. } = transfer;
        let mut is_alone = route == Route::Direct && range.end - range.start < REQUEST_PAGES_MIN;
        let (may_append, previous, follows_writeback, kept) = self.file(ino, |file| {
            is_alone &= !file.size.may_continue;
            let may_append = file.size.write_begins(range.start, has_append_flag, own_size);
            // This call has the inode's lock, so the last setattr has ended.
            file.forced().into_iter().for_each(|reply| file.applied(reply));
            if route == Route::Direct {
                return (may_append, 0, file.direct_write_begins(), false);
            }
            file.fills(request);
            file.cover(range.end);
            let previous = std::mem::replace(&mut file.last_write, request);
            (may_append, previous, false, file.needs_twins(own_size.is_none()))
        });
        if route == Route::Pages {
            self.invalidator.twins().write(ino, request, range.start, data, kept);
            self.limit_twins(kept);
        }
        Write {
            transfer,
            previous,
            was_granted: own_size.is_some(),
            may_append: may_append || has_append_flag,
            is_alone,
            follows_writeback,
        }
    }

    /// Records an append or a follower's read through the pages, until the result is dropped.
    pub(crate) fn append_waits(&self, ino: Ino) -> Option<InFlight> {
        self.file(ino, |file| Some(file.appends.get_or_insert_default().subscribe()))
    }

    /// Records that a write request is a whole call. The return of a grant need not wait for it, and it may wait for that return.
    pub(crate) fn call_is_whole(&self, ino: Ino) {
        self.file(ino, |file| file.size.may_continue = false);
    }

    /// Returns the invalidation that an applied write needs. A read that begins later fetches the new data.
    pub(crate) fn after_write(
        self: &Arc<Self>,
        file: &FileHandle,
        write: Write,
        appends: bool,
    ) -> Option<Work<'static>> {
        let (ino, range) = (file.ino(), write.transfer.range.clone());
        let is_last_part = range.end - range.start < REQUEST_PAGES_MIN
            && (write.transfer.route == Route::Direct || range.end % 4096 != 0);
        if write.was_granted && is_last_part {
            self.file(ino, |file| file.size.may_continue = false);
        }
        // The kernel assumes that an append has landed at the requested offset.
        let size = if appends { file.known_size() } else { range.end };
        match write.transfer.route {
            Route::Direct if size > range.end => Some(Box::pin(self.invalidator.refresh(ino, size))),
            Route::Direct => {
                self.file(ino, |file| file.last_fill())?;
                let this = Arc::clone(self);
                Some(Box::pin(async move {
                    this.drop_pages(ino).await;
                    this.file(ino, |file| file.cover(range.end));
                }))
            }
            Route::Pages if size != range.end => {
                self.file(ino, CachedFile::misplaced);
                // The writer may hold a page until it has its reply.
                drop(self.invalidator.refresh(ino, size));
                None
            }
            Route::Pages => {
                let overtaken = self.reads.overtaking(ino, &write.transfer, write.previous)?;
                Some(Box::pin(self.invalidator.clone().drop_overtaken(ino, range, overtaken)))
            }
        }
    }

    /// Raises the kernel's size if it lags although the file is no longer shared. Fewer writes then look like appends.
    pub(crate) fn catch_up(&self, file: &FileHandle) {
        if let Some(size) = self.own_size(file)
            && self.file(file.ino(), |it| it.size.may_be_below(size))
        {
            drop(self.invalidator.refresh(file.ino(), size));
        }
    }

    /// See [`SizeBounds::truncation_risk`](size::SizeBounds::truncation_risk).
    pub(crate) fn truncation_risk(&self, file: &FileHandle) -> Risk {
        let own_size = self.own_size(file);
        self.file(file.ino(), |file| Some(file.size.truncation_risk(own_size))).unwrap_or(Risk::None)
    }

    /// Records the writeback of mapped pages.
    pub(crate) fn writeback_begins(&self, ino: Ino, offset: u64, data: &[u8]) -> Writeback {
        let in_flight = self.file(ino, |file| Some(file.writeback_waits()));
        let twins = self.invalidator.twins().write_back(ino, offset, data);
        let stretches = twins.unwrap_or_else(|| vec![Stretch { range: 0..data.len(), base: None }]);
        Writeback { stretches, in_flight }
    }

    /// Returns whether the file's pages without twins may be from an earlier session.
    pub(crate) fn has_lapsed(&self, ino: Ino) -> bool {
        self.file(ino, |file| file.has_lapsed)
    }

    /// Records that pages have stores that are not in the file. They are dropped once their writeback has its reply.
    pub(crate) fn writeback_failed(&self, ino: Ino) {
        self.file(ino, CachedFile::misplaced);
        drop(self.invalidator.evict(ino));
    }

    /// Returns whether a reply can have these attributes at once. `revalidates` is true before the kernel uses its cache.
    pub(crate) fn is_ready_for(&self, attr: &Attr, revalidates: bool) -> bool {
        let is_behind =
            |file: &mut CachedFile| file.is_outgrown(attr.size) || revalidates && file.may_be_behind();
        attr.kind != FileKind::File || !self.file(attr.ino, is_behind)
    }

    /// Prepares a reply that has these attributes, except that to a getattr.
    pub(crate) async fn before_attrs(&self, attr: &Attr) {
        if !self.is_ready_for(attr, false) {
            self.invalidator.drop_outgrown(attr.ino, attr.size).await;
        }
    }

    /// Returns the mark for [`PageCache::before_getattr`]. Call it before fetching the attributes.
    pub(crate) fn mark(&self, ino: Ino) -> Mark {
        self.file(ino, |file| file.mark())
    }

    /// Updates the kernel's pages and size to `attr`, because the kernel may discard the reply. `route` is that of the descriptor
    /// for which the kernel revalidates, and `None` for an application's stat.
    ///
    /// Returns false if a truncation has intervened, and the attributes must be fetched again.
    pub(crate) async fn before_getattr(
        &self,
        attr: &mut Attr,
        requested: Mark,
        route: Option<Route>,
    ) -> bool {
        let (ino, is_outgrown) = (attr.ino, !self.is_ready_for(attr, false));
        if route.is_none() && !is_outgrown {
            return true;
        }
        // The reset cannot be awaited, because `SEEK_END` holds the inode's lock. An undisturbed reply has the same effect.
        if route.is_some() && self.invalidator.shrinks(ino, attr.size, requested) {
            drop(self.invalidator.reset(ino));
            return !self.file(ino, |file| file.is_touched_since(requested));
        }
        let is_shared = self.is_shared(ino);
        let size = attr.size;
        let is_current = || !self.file(ino, |file| file.is_outdated(size, requested));
        if !is_current() {
            return false;
        }
        if route == Some(Route::Pages) && self.file(ino, |file| file.must_drop(attr, is_shared)) {
            self.drop_pages(ino).await;
            self.file(ino, |file| file.dropped(attr, requested));
        } else if is_outgrown {
            self.invalidator.drop_outgrown(ino, attr.size).await;
        }
        self.invalidator.raise_size(ino, attr.size, requested, is_shared || is_outgrown).await;
        if route.is_some() && !is_shared && is_current() {
            self.file(ino, |file| file.granted(attr));
        }
        if route.is_some() && attr.mtime != attr.ctime && self.is_shared(ino) {
            // The kernel drops its pages only if the mtime changes, and another client may have written the file and restored its
            // mtime. Applications never see this value, because the kernel refetches the attributes for each of their calls.
            attr.mtime =
                Timespec { sec: attr.ctime.sec, nsec: (attr.ctime.nsec + attr.mtime.nsec) % 1_000_000_000 };
        }
        is_current()
    }

    /// Records a setattr or link request, whose reply must go through [`PageCache::force`]. `size` is the size that it sets.
    pub(crate) fn change_requested(&self, ino: Ino, size: Option<u64>) {
        self.file(ino, |file| file.change_requested(size));
    }

    /// Records that a setattr has failed, so that the kernel keeps its size.
    pub(crate) fn change_failed(&self, ino: Ino) {
        self.file(ino, |file| {
            file.change_requested(None);
            file.size.change_failed();
        });
    }

    /// Records that this client has set the size, before the reply is sent. A raise to an earlier size must not follow the reply.
    ///
    /// Returns whether another client's write has come meanwhile. It may have followed the truncation, so the size must be fetched again.
    pub(crate) async fn truncated(&self, ino: Ino) -> bool {
        let is_disturbed = self.file(ino, CachedFile::truncated) | self.invalidator.void_refreshes(ino);
        self.invalidator.until_raised(ino).await;
        is_disturbed
    }

    /// Calls `respond` with the size for the reply to a setattr, a link or a creation by the thread `pid`.
    pub(crate) fn force(&self, attr: &Attr, pid: u32, respond: impl FnOnce(u64)) {
        let forced = self.file(attr.ino, |file| Some(file.force(attr.size, pid)));
        respond(forced.map_or(attr.size, |forced| forced.size));
        if let Some(forced) = forced {
            self.file(attr.ino, |file| file.sent(forced));
        }
    }
}
