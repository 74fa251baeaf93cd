//! Directory handles: listing and fsync. Pages of the maximum size are fetched from the master, the next while one is
//! being read.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{Commit, DirEntry};
use dfs_proto::units::Micros;
use parking_lot::Mutex;

use crate::cache::{FRESH, Page};
use crate::error::{Error, Result};
use crate::lease::LeaseStamp;
use crate::namespace::Namespace;
use crate::net::Net;
use crate::rpc::{Refused, Scope};

/// The interval of polls for the master's durable log index.
const DURABLE_PAUSE: Duration = Duration::from_millis(5);

/// An open directory: a listing in progress, with its prefetched page.
#[derive(Clone, Debug)]
pub struct DirHandle {
    inner: Arc<Dir>,
}

#[derive(Debug)]
struct Dir {
    ino: Ino,
    /// Held only for lookups and for copying entries.
    pages: Mutex<Pages>,
    /// Held while the next page is being fetched.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Pages {
    current: Option<Arc<Page>>,
    next: Option<Arc<Page>>,
}

impl DirHandle {
    pub(crate) fn new(ino: Ino) -> DirHandle {
        DirHandle { inner: Arc::new(Dir { ino, pages: Mutex::default(), fetching: Arc::default() }) }
    }

    /// Returns the directory's inode number.
    #[must_use]
    pub fn ino(&self) -> Ino {
        self.inner.ino
    }
}

/// Consecutive entries of a directory, without `.` and `..`.
#[derive(Clone, Debug)]
pub struct DirPage {
    /// The inode of `..`.
    pub parent: Ino,
    /// Not empty unless `end`.
    pub entries: Vec<DirEntry>,
    /// Whether these are the last entries.
    pub end: bool,
    /// The lease on the directory and on the entries that have attributes.
    pub told: LeaseStamp,
    /// The time from the request to the master until this call.
    pub age: Duration,
}

impl<N: Net> Namespace<N> {
    /// Returns the entries after `cookie`.
    pub(crate) async fn readdir(self: &Arc<Self>, dir: &DirHandle, cookie: u64) -> Result<DirPage> {
        if let Some(page) = self.try_readdir(dir, cookie) {
            return Ok(page);
        }
        let is_next =
            dir.inner.pages.lock().current.as_ref().is_some_and(|page| page.last_cookie() == cookie);
        if cookie != 0 && is_next {
            // Wait for a prefetch in flight instead of repeating it.
            drop(dir.inner.fetching.lock().await);
            if let Some(page) = self.try_readdir(dir, cookie) {
                return Ok(page);
            }
        }
        let called = self.env.now();
        let (ino, starts) = (dir.inner.ino, cookie == 0);
        let prefetched = if starts { self.prefetch.take_listing(ino).await } else { None };
        let page = match prefetched {
            Some(page) => page,
            None => self.cache.fetch_page(&self.rpc, ino, cookie).await?,
        };
        self.prefetch.listed(ino, starts, &page.entries, page.end);
        if starts {
            self.request_grants_below(ino);
            self.prefetch.list_next(ino, &page.entries);
        }
        let page = Arc::new(page);
        *dir.inner.pages.lock() = Pages { current: Some(Arc::clone(&page)), next: None };
        let at = page.position(cookie).unwrap_or(0);
        Ok(self.serve(&page, at, called))
    }

    /// Returns the entries after `cookie` if they are already fetched.
    pub(crate) fn try_readdir(self: &Arc<Self>, dir: &DirHandle, cookie: u64) -> Option<DirPage> {
        if cookie == 0 {
            // A listing that starts or rewinds must show the current entries.
            return None;
        }
        let called = self.env.now();
        let usable = |page: &Arc<Page>| {
            let at = page.position(cookie).filter(|_| page.age(called) <= FRESH)?;
            self.is_leased(dir.inner.ino, page, at, called).then(|| (Arc::clone(page), at))
        };
        let found = {
            let mut pages = dir.inner.pages.lock();
            if let Some(next) = pages.next.as_ref().and_then(usable) {
                pages.current = pages.next.take();
                Some(next)
            } else {
                pages.current.as_ref().and_then(usable)
            }
        };
        let (page, at) = found?;
        // Prefetch only once a page is reused. A caller that stops after a fresh page, or finds it changed, does not
        // need the next.
        self.prefetch_next(dir, &page);
        Some(self.serve(&page, at, called))
    }

    /// Makes the changes to the directory's entries durable, and all queued changes.
    pub(crate) async fn fsyncdir(&self, dir: &DirHandle) -> Result<()> {
        if dir.inner.ino.is_in_snapshot() {
            return Ok(());
        }
        let mut synced = self.dirs.sync(self.env.default_deadline()).await;
        if synced.is_ok() {
            synced = self.sync_dir(dir.inner.ino).await;
        }
        let synced = if self.report_loss(dir.inner.ino) { Err(Error::Io) } else { synced };
        if synced == Err(Error::Io) {
            // The caller checks next what was lost, and must not find those names in the kernel's cache.
            self.cache.invalidate_all_after_loss().await;
        }
        synced
    }

    /// Waits until the master's log is durable up to the last record that this client has seen.
    pub(crate) async fn sync_dir(&self, dir: Ino) -> Result<()> {
        let incarnation = self.session.incarnation();
        let (seen, durable) = self.session.log_seen();
        // A read-only client has changed nothing, and may not commit.
        if seen <= durable || self.env.net.export().read_only {
            return Ok(());
        }
        let until = self.env.default_deadline();
        let request = Commit { durable: true, ..Commit::nothing(dir, SizeEpoch(0)) };
        match self.rpc.call_in(&request, Scope::Any, until).await {
            Ok(_) => return Ok(()),
            // Opening the new session made every earlier record durable, or marked it as lost.
            Err(Refused::Final(Error::Io)) if self.session.incarnation() != incarnation => return Ok(()),
            // The directory was removed, and the removal must become durable too.
            Err(Refused::Final(Error::Stale)) => {}
            Err(refused) => return Err(refused.into()),
        }
        while self.session.incarnation() == incarnation && self.session.log_seen().1 < seen {
            until.check()?;
            tokio::time::sleep(DURABLE_PAUSE).await;
            self.rpc.renew(until).await?;
        }
        Ok(())
    }

    /// Prefetches the page after this one.
    fn prefetch_next(self: &Arc<Self>, dir: &DirHandle, page: &Arc<Page>) {
        if page.end {
            return;
        }
        let Ok(fetching) = Arc::clone(&dir.inner.fetching).try_lock_owned() else { return };
        if dir.inner.pages.lock().next.is_some() {
            return;
        }
        let (namespace, dir, page) = (Arc::clone(self), dir.clone(), Arc::clone(page));
        self.env.spawn(async move {
            let next = namespace.cache.fetch_page(&namespace.rpc, dir.inner.ino, page.last_cookie()).await;
            if let Ok(next) = &next {
                namespace.prefetch.listed(dir.inner.ino, false, &next.entries, next.end);
            }
            let mut pages = dir.inner.pages.lock();
            // Discarded if the listing was rewound since, because it would lack names created before the rewind.
            if pages.current.as_ref().is_some_and(|current| Arc::ptr_eq(current, &page)) {
                // The request for that page will report a failure.
                pages.next = next.ok().map(Arc::new);
            }
            drop((pages, fetching));
        });
    }

    /// Returns whether the names in the part at `at` are still valid. Otherwise each name and its attributes would need
    /// a lookup. The part may lack names that other clients have created since the listing began, as POSIX allows.
    fn is_leased(&self, dir: Ino, page: &Page, at: usize, now: Micros) -> bool {
        let leases = self.leases.lock();
        let is_trusted = |ino| !leases.trust(ino, page.told, now).is_zero();
        let is_valid = |entry: &DirEntry| entry.attr.is_some() && is_trusted(entry.ino);
        is_trusted(dir)
            || !leases.trust_listed(dir, page.told, now).is_zero() && page.part(at).iter().all(is_valid)
    }

    fn serve(&self, page: &Page, at: usize, called: Micros) -> DirPage {
        let mut entries = page.part(at).to_vec();
        let age = page.age(called);
        // A page that was fetched for this call may be served even without a lease.
        if !age.is_zero() {
            let (leases, now) = (self.leases.lock(), self.env.now());
            for entry in &mut entries {
                // The caller looks up an entry that has changed since.
                entry.attr.take_if(|_| leases.trust(entry.ino, page.told, now).is_zero());
            }
        }
        for entry in entries.iter_mut().filter(|entry| entry.attr.is_some()) {
            if let Some(inode) = self.inodes.get(entry.ino) {
                let state = inode.lock();
                // The caller looks up an entry without attributes. An older page was checked against its leases above.
                let is_outdated =
                    if age.is_zero() { state.outdates(page.index) } else { state.attrs.need_commit() };
                entry.attr = entry.attr.filter(|_| !is_outdated).map(|attr| state.show(attr));
            }
        }
        let end = page.end && at + entries.len() == page.entries.len();
        DirPage { parent: page.parent, entries, end, told: page.told, age }
    }
}
