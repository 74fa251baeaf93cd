//! Lists directories speculatively. A tree walk would otherwise wait for the master at each directory.
//!
//! A prefetched page is used only while its lease holds, which proves that the directory is unchanged.

pub(super) mod predict;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{DirEntry, FileKind};
use dfs_proto::units::Micros;
use tokio::sync::oneshot;

use crate::cache::{FRESH, Page};
use crate::net::Net;
use crate::prefetch::Prefetch;
use crate::prefetch::tree::predict::Walk;

/// How long a prefetched listing waits for the application. It must still be fresh when it is served.
const LIFE: Duration = Duration::from_millis(200);
const _: () = assert!(LIFE.as_millis() < FRESH.as_millis());

/// The speculative listings and their predictor.
#[derive(Debug, Default)]
pub(super) struct Walks {
    walk: Walk,
    /// The first pages of a few directories. Expired ones are evicted when new ones are requested.
    pages: BTreeMap<Ino, Fetching>,
}

/// A speculative listing, in flight or complete.
#[derive(Debug)]
struct Fetching {
    since: Micros,
    /// `None` once the application has claimed the page.
    page: Option<oneshot::Receiver<Page>>,
}

impl<N: Net> Prefetch<N> {
    /// Returns the directory's first page if it was prefetched and is still valid.
    pub(crate) async fn take_listing(&self, dir: Ino) -> Option<Page> {
        let called = self.env.now();
        let fetching = self.walks.lock().pages.get_mut(&dir)?.page.take()?;
        let page = fetching.await.ok()?;
        let fresh = page.age(called) < LIFE;
        (fresh && !self.cache.trust(dir, page.told).is_zero()).then_some(page)
    }

    /// Reports the first page of an application's listing to the predictor, and prefetches the next directories.
    pub(crate) fn list_next(self: &Arc<Self>, dir: Ino, entries: &[DirEntry]) {
        let dirs = self.in_order(entries, FileKind::Dir);
        {
            let Walks { walk, pages } = &mut *self.walks.lock();
            pages.remove(&dir);
            walk.listed(dir, dirs);
        }
        self.list_coming();
    }

    /// See [`Walk::files`].
    pub(super) fn coming_files(&self) -> Vec<Ino> {
        self.walks.lock().walk.files()
    }

    fn list_coming(self: &Arc<Self>) {
        let now = self.env.now();
        let coming = {
            let Walks { walk, pages } = &mut *self.walks.lock();
            pages.retain(|_, fetching| Duration::from_micros(now.0.saturating_sub(fetching.since.0)) < LIFE);
            walk.dirs()
        };
        for dir in coming {
            self.prefetch_listing(dir, now);
        }
    }

    fn prefetch_listing(self: &Arc<Self>, dir: Ino, since: Micros) {
        let sender = match self.walks.lock().pages.entry(dir) {
            Entry::Vacant(slot) => {
                let (sender, page) = oneshot::channel();
                slot.insert(Fetching { since, page: Some(page) });
                sender
            }
            Entry::Occupied(_) => return,
        };
        let prefetch = Arc::clone(self);
        self.env.spawn(async move {
            // The application's own request will report the failure.
            let Ok(first) = prefetch.cache.fetch_page(&prefetch.rpc, dir, 0).await else { return };
            let entries = Arc::clone(&first.entries);
            // Only a new directory triggers more prefetching, so that it stops when the application does.
            let is_new = {
                let Walks { walk, pages } = &*prefetch.walks.lock();
                pages.get(&dir).is_some_and(|fetching| fetching.page.is_some()) && !walk.is_seen(dir)
            };
            if sender.send(first).is_ok() && is_new {
                let [dirs, files] =
                    [FileKind::Dir, FileKind::File].map(|kind| prefetch.in_order(&entries, kind));
                prefetch.walks.lock().walk.seen(dir, dirs, files);
                prefetch.list_coming();
            }
        });
    }
}
