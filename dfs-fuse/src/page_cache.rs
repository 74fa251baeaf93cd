//! The kernel's pages and sizes of files that other mounts write.
//!
//! Before a read(2) the kernel asks ([`crate::inodes::Lag`]). Before sendfile, splice, copy_file_range, a page fault and an
//! asynchronous read it does not: for those it is refreshed at the open, and by a callback before each write of another
//! mount returns.
//!
//! The kernel drops no page that a request holds, which may wait for a dead server, or for the very mount that waits for us. So
//! nobody waits for a refresh for long, and a file has one under way, which takes one thread.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_proto::ids::Ino;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::inodes::{Forced, Inodes, Mark, SharedWrite};
use crate::notify::Notify;
use crate::procfs;

/// How long a refresh is waited for: longer than a read takes whose server dies.
const PATIENCE: Duration = Duration::from_secs(2);
/// And by a callback while mapped pages are written back, which mounts that map one file make each other do all the time:
/// longer than most writes take.
const BESIDE_MAPPED: Duration = Duration::from_millis(10);
/// A thread that has run for so long since it was woken has taken its answer in, which takes microseconds.
const TAKING_IN: Duration = Duration::from_millis(1);

/// See the module.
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

/// Each clone stands for a write of mapped pages that is under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct MappedWrite(Arc<()>);

/// A file that is being refreshed.
#[derive(Debug)]
struct UnderWay {
    since: Instant,
    /// One for all who have asked since.
    next: Option<Refresh>,
}

#[derive(Debug)]
struct Refresh {
    size: u64,
    /// Dropped when it is done.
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

    /// Has pages and attributes dropped, after the reads that are under way.
    pub(crate) async fn forget(&self, ino: Ino) {
        if let Some(reads) = self.0.inodes.reads(ino) {
            reads.wait().await;
        }
        self.0.notify.forget_pages(ino).await;
    }

    /// The file reaches so far, as was found after `asked`.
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

    /// The kernel does not say when it has taken an answer in. Its thread does that first, and does not sleep before.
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

    /// Another mount has written the file, which is so long now; where that is shorter, the kernel finds out by its next read.
    /// Goes to its end by itself. What is returned resolves then, or when the kernel has taken too long over this file.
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

    /// [`PageCache::refresh`] of files whose writers wait for it.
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
            // First: the last page has zeros where the file has grown.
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

    /// Keeps the pages of [`HELD`] until it is let go, and says which sizes it is told.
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
