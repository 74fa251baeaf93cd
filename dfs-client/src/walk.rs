//! Directories that are listed before their program asks: one that goes through a tree would wait for the master at each.
//!
//! What came is shown while it is promised: then nobody has changed the directory since.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{DirEntry, FileKind};
use dfs_proto::units::Micros;
use tokio::sync::oneshot;

use crate::core::walk::Walk;
use crate::dirs::{FRESH, Page};
use crate::net::Net;
use crate::shared::{Shared, lock};

/// How long a listing waits for its program. It has to be fresh still when that has it.
const LIFE: Duration = Duration::from_millis(200);
const _: () = assert!(LIFE.as_millis() < FRESH.as_millis());

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Walks {
    walk: Walk,
    /// The first pages of some directories: few, and old ones go when the next come.
    pages: BTreeMap<Ino, Fetching>,
}

/// A page that is being fetched, or was.
#[derive(Debug)]
struct Fetching {
    since: Micros,
    page: oneshot::Receiver<Page>,
}

impl<N: Net> Shared<N> {
    /// The first page of the directory, if it was asked for already and holds.
    pub(crate) async fn listed_early(&self, dir: Ino) -> Option<Page> {
        let called = self.now();
        let fetching = lock(&self.walks).pages.remove(&dir)?;
        let page = fetching.page.await.ok()?;
        let fresh = page.age(called) < LIFE;
        (fresh && !self.trust(dir, page.told).is_zero()).then_some(page)
    }

    /// A program lists the directory, whose first entries these are.
    pub(crate) fn list_next(self: &Arc<Self>, dir: Ino, entries: &[DirEntry]) {
        let dirs =
            entries.iter().filter(|entry| entry.kind == FileKind::Dir).map(|entry| entry.ino).collect();
        let now = self.now();
        let mut coming = lock(&self.walks).walk.listed(dir, dirs);
        coming.retain(|next| !self.has_listing(*next));
        let mut fetched = Vec::new();
        {
            let pages = &mut lock(&self.walks).pages;
            pages.retain(|_, fetching| Duration::from_micros(now.0.saturating_sub(fetching.since.0)) < LIFE);
            for next in coming {
                pages.entry(next).or_insert_with(|| {
                    let (page, receiver) = oneshot::channel();
                    fetched.push((next, page));
                    Fetching { since: now, page: receiver }
                });
            }
        }
        for (dir, page) in fetched {
            let shared = Arc::clone(self);
            self.spawn(async move {
                // A failure shows when its program asks.
                if let Ok(first) = shared.ask_page(dir, 0).await {
                    let _ = page.send(first);
                }
            });
        }
    }
}
