//! Decides every invalidation of the kernel's pages, from one record per file of what the kernel may have ([`CachedFile`]).
//! Handlers report their requests here, and wait for the work that they get back.
//!
//! The kernel may have:
//! - **Pages**, from a request that fills one until an invalidation that began after it has ended. Closing the file drops none.
//! - **Dirty pages**, if it may have pages and a descriptor reads and writes. A store into a mapping sends no request.
//! - **A size**, from any reply, write or notification. It applies a larger size before it drops its last page, which has zeros
//!   after the old end.
//!
//! Four rules follow:
//! 1. A change that bypasses the pages drops them before it returns: a direct write, a write that a read has overtaken, or another
//!    client's write.
//! 2. The last page is dropped before the kernel learns a size that it does not cover.
//! 3. Dirty pages are written back before an operation that bypasses them: a recall, a sync, a search for holes, or direct I/O.
//! 4. A read that a truncation on this mount has shortened gets its reply after the kernel has the new size.

mod file;
mod invalidate;
pub(crate) mod notify;
mod overtaken;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;

use dfs_client::net::tcp::TcpNet;
use dfs_client::{CacheState, Client, FileHandle};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::units::Timespec;

pub(crate) use file::{CachedFile, Mark};
use file::{InFlight, SharedWrite};
pub(crate) use invalidate::{Invalidator, RequestQueue};
use overtaken::PageReads;

/// Work that a reply must wait for.
pub(crate) type Work<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// How the data of a read or write travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Direct,
    Pages,
    /// The kernel writes back a mapped page.
    Writeback,
}

/// A read or write request.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    pub(crate) request: u64,
    pub(crate) route: Route,
    pub(crate) range: Range<u64>,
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

    /// Writes back and drops the file's pages. The library lets rate-limited reads pass meanwhile, because they hold pages.
    pub(crate) fn drop_pages(&self, ino: Ino) -> Work<'_> {
        Box::pin(self.client.forget_pages(ino))
    }

    pub(crate) fn may_be_dirty(&self, ino: Ino) -> bool {
        self.file(ino, |file| file.may_be_dirty())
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
    pub(crate) async fn before_open(&self, file: &FileHandle, has_stale_attrs: bool) {
        if file.access().read && (!file.cached() || (has_stale_attrs && !file.keeps_pages())) {
            Box::pin(self.invalidator.refresh(file.ino(), file.known_size())).await;
        }
    }

    /// Records a read into pages, before its data is fetched.
    pub(crate) fn fill_begins(&self, ino: Ino, request: u64, range: Range<u64>) {
        self.file(ino, |file| file.fills(request));
        self.reads.begins(request, ino, range);
    }

    /// Records that such a read must wait. Invalidations wait until the result is dropped, which must follow its reply.
    pub(crate) fn fill_waits(&self, ino: Ino) -> Option<InFlight> {
        self.file(ino, |file| Some(file.read_waits()))
    }

    /// Prepares the reply to a read into pages that found `len` of `wanted` bytes. The kernel fills the rest with zeros, and
    /// returns them up to the size that it knows.
    pub(crate) fn before_fill(
        &self,
        ino: Ino,
        offset: u64,
        len: usize,
        wanted: u32,
    ) -> Option<Work<'static>> {
        let read = offset..offset + len as u64;
        if len == wanted as usize || !self.file(ino, |file| file.ends_at_new_size(&read)) {
            return None;
        }
        Some(Box::pin(self.invalidator.clone().until_size_is_set(ino, read)))
    }

    /// Records a write, before it is applied.
    pub(crate) fn write_begins(&self, ino: Ino, write: &Transfer) {
        match write.route {
            Route::Direct => {}
            Route::Pages => self.file(ino, |file| {
                file.fills(write.request);
                file.cover(write.range.end);
            }),
            Route::Writeback => {
                // Counted even if it does not wait, because the kernel may queue more with its reply.
                self.file(ino, |file| drop(file.writeback_waits()));
                self.invalidator.note_shared_write(ino, SharedWrite::Mapped);
            }
        }
    }

    /// Returns the invalidation that an applied write needs. A read that begins later fetches the new data.
    pub(crate) fn after_write(
        self: &Arc<Self>,
        file: &FileHandle,
        write: Transfer,
        appends: bool,
    ) -> Option<Work<'static>> {
        let (ino, Transfer { request, route, range }) = (file.ino(), write);
        match route {
            // The data landed after another client's append, but the kernel assumes that it is at the requested offset.
            Route::Direct if appends && file.known_size() > range.end => {
                // This thread may be outside the runtime, on which the refresh spawns a task.
                let (invalidator, size) = (self.invalidator.clone(), file.known_size());
                Some(Box::pin(async move { invalidator.refresh(ino, size).await }))
            }
            Route::Direct => {
                self.file(ino, |file| file.last_fill())?;
                let this = Arc::clone(self);
                Some(Box::pin(async move {
                    this.drop_pages(ino).await;
                    this.file(ino, |file| file.cover(range.end));
                }))
            }
            Route::Pages => {
                let overtaken = self.reads.overtaking(request, ino, &range)?;
                Some(Box::pin(self.invalidator.clone().drop_overtaken(ino, range, overtaken)))
            }
            Route::Writeback => None,
        }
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
    pub(crate) async fn before_getattr(&self, attr: &mut Attr, requested: Mark, route: Option<Route>) {
        let (ino, is_outgrown) = (attr.ino, !self.is_ready_for(attr, false));
        if route.is_none() && !is_outgrown {
            return;
        }
        let is_shared = self.is_shared(ino);
        let is_current = || !self.file(ino, |file| file.is_truncated_since(requested));
        if is_current() {
            if route == Some(Route::Pages)
                && self.file(ino, |file| file.must_drop(attr, requested, is_shared))
            {
                self.drop_pages(ino).await;
                self.file(ino, |file| file.dropped(attr, requested));
            } else if is_outgrown {
                self.invalidator.drop_outgrown(ino, attr.size).await;
            }
        }
        if is_current() {
            self.invalidator.raise_size(ino, attr.size, requested, is_shared || is_outgrown).await;
            if route.is_some() && !is_shared {
                self.file(ino, |file| file.granted(attr));
            }
        }
        if route.is_some() && attr.mtime != attr.ctime && self.is_shared(ino) {
            // The kernel drops its pages only if the mtime changes, and another client may have written the file and restored its
            // mtime. Applications never see this value, because the kernel refetches the attributes for each of their calls.
            attr.mtime =
                Timespec { sec: attr.ctime.sec, nsec: (attr.ctime.nsec + attr.mtime.nsec) % 1_000_000_000 };
        }
    }

    /// Records a setattr or link request, whose reply must go through [`PageCache::force`]. `size` is the size that it sets.
    pub(crate) fn change_requested(&self, ino: Ino, size: Option<u64>) {
        self.file(ino, |file| file.change_requested(size));
    }

    /// Records that a setattr has failed, so that the kernel keeps its size.
    pub(crate) fn change_failed(&self, ino: Ino) {
        self.change_requested(ino, None);
    }

    /// Records that this client has set the size, before the reply is sent. A raise to an earlier size must not follow the reply.
    pub(crate) async fn truncated(&self, ino: Ino) {
        self.file(ino, CachedFile::truncated);
        self.invalidator.until_raised(ino).await;
    }

    /// Calls `respond` with the size for the reply to a setattr or a link by the thread `pid`.
    pub(crate) fn force(&self, attr: &Attr, truncates: bool, pid: u32, respond: impl FnOnce(u64)) {
        let forced = self.file(attr.ino, |file| Some(file.force(attr.size, truncates, pid)));
        respond(forced.map_or(attr.size, |forced| forced.size));
        if let Some(forced) = forced {
            self.file(attr.ino, |file| file.sent(forced));
        }
    }
}
