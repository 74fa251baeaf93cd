//! Refreshes the kernel's cached pages and sizes of files that other clients write.
//!
//! The kernel revalidates before a read(2) ([`crate::inodes::Lag`]), but not before sendfile, splice, copy_file_range,
//! a page fault or an asynchronous read. For those, the cache is refreshed at open, and by a callback before each write
//! of another client returns.
//!
//! The kernel cannot drop a page that a request holds, and that request may wait for a dead server, or for the very
//! client that waits for this one. Every wait for a refresh therefore has a timeout. Each file has at most one refresh
//! in progress, which occupies one thread.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_proto::ids::Ino;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::inodes::{Forced, Inodes, Mark, SharedWrite};
use crate::notify::Notify;
use crate::procfs;

/// The time to wait for a refresh. It exceeds the duration of a read whose server dies.
const PATIENCE: Duration = Duration::from_secs(2);
/// The time that a callback waits while mapped pages are written back, which clients that map the same file trigger in
/// each other constantly. It exceeds the duration of most writes.
const BESIDE_MAPPED: Duration = Duration::from_millis(10);
/// A thread that has run this long since its wake-up has applied its reply, which takes microseconds.
const TAKING_IN: Duration = Duration::from_millis(1);

/// Coordinates the refreshes of one mount.
#[derive(Clone, Debug)]
pub(crate) struct PageCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    inodes: Arc<Inodes>,
    notify: Notify,
    /// Held for map operations only.
    under_way: Mutex<HashMap<Ino, UnderWay>>,
    mapped: MappedWrite,
}

/// Each clone represents an in-flight write of mapped pages.
#[derive(Clone, Debug, Default)]
pub(crate) struct MappedWrite(Arc<()>);

/// A file that is being refreshed.
#[derive(Debug)]
struct UnderWay {
    since: Instant,
    /// One further refresh, which serves all requests made since.
    next: Option<Refresh>,
}

#[derive(Debug)]
struct Refresh {
    size: u64,
    /// Dropped when the refresh is done.
    waiters: watch::Sender<()>,
}

impl PageCache {
    pub(crate) fn new(inodes: &Arc<Inodes>, notify: Notify) -> PageCache {
        let (inodes, under_way, mapped) = (Arc::clone(inodes), Mutex::default(), MappedWrite::default());
        PageCache(Arc::new(Shared { inodes, notify, under_way, mapped }))
    }

    pub(crate) fn mapped_write_begins(&self) -> MappedWrite {
        self.0.mapped.clone()
    }

    /// Waits for in-flight reads, and then invalidates the file's pages and attributes.
    pub(crate) async fn forget(&self, ino: Ino) {
        if let Some(reads) = self.0.inodes.reads(ino) {
            reads.wait().await;
        }
        self.0.notify.forget_pages(ino).await;
    }

    /// Raises the kernel's file size, if necessary, to one that was fetched after `requested`.
    pub(crate) async fn raise_size(&self, ino: Ino, size: u64, asked: Mark, is_shared: bool) {
        let Shared { inodes, notify, .. } = &*self.0;
        if let Some(answer) = inodes.lag(ino, |lag| lag.will_raise(size, asked)) {
            drop(timeout(PATIENCE, self.until_taken(ino, answer)).await);
            inodes.lag(ino, |lag| lag.taken(answer));
        }
        if inodes.lag(ino, |lag| lag.must_raise(size, asked, is_shared)) {
            notify.raise_size(ino, size).await;
            inodes.lag(ino, |lag| lag.raised(size, asked));
        }
    }

    /// Waits until the kernel has applied the reply. The kernel does not report that, but the woken thread does it
    /// first, without sleeping.
    async fn until_taken(&self, ino: Ino, answer: Forced) {
        let mut ran_before = None;
        while let Some(answer) = self.0.inodes.lag(ino, |lag| lag.untaken(answer)) {
            if answer.is_sent {
                let Some(ran) = procfs::time_if_running(answer.thread) else { return };
                if ran.saturating_sub(*ran_before.get_or_insert(ran)) >= TAKING_IN {
                    return;
                }
            }
            sleep(TAKING_IN).await;
        }
    }

    /// Refreshes a file that another client has written and that now has this size. If the file has shrunk, the kernel
    /// notices at its next read. The refresh completes in the background. The returned future resolves then, or when
    /// the kernel has taken too long for this file.
    pub(crate) fn refresh(&self, ino: Ino, size: u64) -> impl Future<Output = ()> + Send + use<> {
        let mut all = self.under_way();
        let file = all.entry(ino).or_insert_with(|| {
            tokio::spawn(self.clone().refresh_while_asked(ino));
            UnderWay { since: Instant::now(), next: None }
        });
        let next = file.next.get_or_insert_with(|| Refresh { size, waiters: watch::Sender::default() });
        next.size = next.size.max(size);
        let (until, mut over) = (file.since + PATIENCE, next.waiters.subscribe());
        async move { drop(timeout_at(until, over.changed()).await) }
    }

    /// Refreshes the files in a callback, whose writers wait for it.
    pub(crate) async fn called_back(&self, files: &[(Ino, u64)]) {
        for (ino, _) in files {
            self.0.inodes.note_shared_write(*ino, SharedWrite::Remote);
        }
        let refreshes: Vec<_> = files.iter().map(|(ino, size)| self.refresh(*ino, *size)).collect();
        for refresh in refreshes {
            let mut refresh = std::pin::pin!(refresh);
            while timeout(BESIDE_MAPPED, &mut refresh).await.is_err() {
                if Arc::strong_count(&self.0.mapped.0) > 1 {
                    return;
                }
            }
        }
    }

    async fn refresh_while_asked(self, ino: Ino) {
        while let Some(Refresh { size, waiters: _waiters }) = self.take_next(ino) {
            let asked = self.0.inodes.lag(ino, |lag| {
                lag.drops_unasked();
                lag.mark()
            });
            // Drop the pages first, because the last one has zeros where the file has grown.
            self.forget(ino).await;
            self.0.inodes.lag(ino, |lag| lag.dropped_unasked(size));
            self.raise_size(ino, size, asked, true).await;
        }
    }

    fn take_next(&self, ino: Ino) -> Option<Refresh> {
        let mut all = self.under_way();
        let next = all.remove(&ino)?.next?;
        all.insert(ino, UnderWay { since: Instant::now(), next: None });
        Some(next)
    }

    fn under_way(&self) -> MutexGuard<'_, HashMap<Ino, UnderWay>> {
        self.0.under_way.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc;

    use dfs_proto::meta::{Attr, FileKind};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    use super::*;
    use crate::inodes::NameHash;
    use crate::notify::{self, KernelCache};

    const HELD: Ino = Ino(7);
    const FREE: Ino = Ino(8);

    /// Blocks the invalidation of [`HELD`] until it is released, and reports each raised size.
    struct Fake(Mutex<mpsc::Receiver<()>>, UnboundedSender<(Ino, u64)>);

    impl KernelCache for Fake {
        fn forget_pages(&self, ino: Ino) -> io::Result<()> {
            if ino == HELD {
                self.0.lock().unwrap().recv().unwrap_err();
            }
            Ok(())
        }

        fn raise_size(&self, ino: Ino, size: u64) -> io::Result<()> {
            self.1.send((ino, size)).map_err(io::Error::other)
        }
    }

    #[tokio::test]
    async fn pages_that_are_held_keep_writers_waiting_once_and_no_other_file() {
        let (inodes, (notify, jobs)) = (Arc::new(Inodes::new()), notify::channel());
        let ((holder, held), (raised, mut sizes)) = (mpsc::channel(), unbounded_channel());
        jobs.serve(Fake(Mutex::new(held), raised)).unwrap();
        for ino in [HELD, FREE] {
            inodes.entry(&Attr::new(ino, FileKind::File), NameHash::default());
        }
        let (pages, began) = (PageCache::new(&inodes, notify), Instant::now());
        for size in 1..=20 {
            pages.called_back(&[(HELD, size)]).await;
        }
        assert!((PATIENCE..10 * PATIENCE).contains(&began.elapsed()), "{:?}", began.elapsed());
        pages.called_back(&[(FREE, 5)]).await;
        assert_eq!(sizes.try_recv(), Ok((FREE, 5)));
        drop(holder);
        assert_eq!([sizes.recv().await, sizes.recv().await], [Some((HELD, 1)), Some((HELD, 20))]);
    }
}
