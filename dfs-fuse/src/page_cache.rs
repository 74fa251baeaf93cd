//! The kernel's pages and sizes of files that other mounts write.
//!
//! Before a read(2) the kernel asks ([`crate::inodes::Lag`]). Before sendfile, splice, copy_file_range, a page fault and an
//! asynchronous read it does not: for those it is brought up to date at the open, and by a callback before each write of another
//! mount returns.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use tokio::time::{Instant, timeout};

use crate::inodes::{Inodes, Mark};
use crate::notify::Notify;

/// How long a callback waits for the kernel while mapped pages are written: longer than most writes take.
const BESIDE_MAPPED: Duration = Duration::from_millis(10);
/// And while other writes hold pages. Only one mount has such descriptors of a file, so a circle takes more files than there are
/// threads that tell the kernel.
const BESIDE_WRITES: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct PageCache {
    inodes: Arc<Inodes>,
    notify: Notify,
    writes: Arc<Writes>,
}

/// Writes for which the kernel holds pages.
#[derive(Debug, Default)]
struct Writes {
    mapped: UnderWay,
    others: UnderWay,
}

/// Each clone stands for a write that is under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnderWay(Arc<()>);

impl UnderWay {
    fn any(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl PageCache {
    pub(crate) fn new(inodes: &Arc<Inodes>, notify: Notify) -> PageCache {
        PageCache { inodes: Arc::clone(inodes), notify, writes: Arc::default() }
    }

    /// Of one that comes out of the kernel's pages.
    pub(crate) fn write_begins(&self, mapped: bool) -> UnderWay {
        if mapped { self.writes.mapped.clone() } else { self.writes.others.clone() }
    }

    /// Has pages and attributes dropped, after the reads that are under way.
    pub(crate) async fn forget(&self, ino: Ino) {
        if let Some(reads) = self.inodes.reads(ino) {
            reads.wait().await;
        }
        self.notify.forget_pages(ino).await;
    }

    /// The file reaches so far, as was found after `asked`.
    pub(crate) async fn raise_size(&self, ino: Ino, size: u64, asked: Mark, is_shared: bool) {
        if self.inodes.lag(ino, |lag| lag.must_raise(size, asked, is_shared)) {
            self.notify.raise_size(ino, size).await;
            self.inodes.lag(ino, |lag| lag.raised(size, asked));
        }
    }

    /// Another mount has written the file, which is so long now. Where that is shorter, the kernel finds out by its next read.
    pub(crate) async fn refresh(&self, ino: Ino, size: u64) {
        let asked = self.inodes.lag(ino, |lag| {
            lag.drops_unasked();
            lag.mark()
        });
        // First: the last page has zeros where the file has grown.
        self.forget(ino).await;
        self.raise_size(ino, size, asked, true).await;
    }

    /// [`PageCache::refresh`], for which another mount's write waits. A write of this mount may hold pages while it waits for that
    /// mount in the same way: then this resolves early, and the kernel is refreshed when it can be.
    pub(crate) async fn called_back(&self, files: Vec<(Ino, u64)>) {
        let this = self.clone();
        let mut refreshed = tokio::spawn(async move {
            for (ino, size) in files {
                this.refresh(ino, size).await;
            }
        });
        let began = Instant::now();
        while timeout(BESIDE_MAPPED, &mut refreshed).await.is_err() {
            if self.writes.mapped.any() || (self.writes.others.any() && began.elapsed() >= BESIDE_WRITES) {
                return;
            }
        }
    }
}
