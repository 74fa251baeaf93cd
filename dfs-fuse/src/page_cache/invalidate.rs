//! Drops the kernel's pages of a file, and corrects its size.
//!
//! The kernel revalidates before a read(2), but not before sendfile, splice, copy_file_range,
//! a page fault or an asynchronous read. For those, the cache is refreshed at open, and by a callback before each write
//! of another client returns.
//!
//! The kernel cannot drop a page that a request holds, and that request may wait for a dead server, or for the very
//! client that waits for this one. Every wait for a refresh therefore has a timeout. Each file has at most one [`Task`]
//! of each kind in progress, which occupies one thread.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dfs_proto::ids::Ino;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Work;
use super::file::{CachedFile, ForcedReply, Mark};
use super::notify::Notify;
use super::overtaken::Overtaken;
use super::own_call::Call;
use super::twins::Twins;
use crate::inodes::Inodes;
use crate::procfs;

/// The time to wait for a refresh. It exceeds the duration of a read whose server dies.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a truncation waits for a raise of the size. The kernel takes the size at once, but the call may then wait for a
/// page whose read waits for this truncation.
const RAISE_TIMEOUT: Duration = Duration::from_millis(250);
/// The time that a callback waits while an append may hold a page. That append may be waiting for the callback's writer.
const APPEND_TIMEOUT: Duration = Duration::from_millis(5);
/// A thread that has run this long since its wake-up has applied its reply, which takes microseconds.
const APPLY_TIME: Duration = Duration::from_millis(1);

/// The kernel's queue of requests.
pub(crate) trait RequestQueue: std::fmt::Debug + Send + Sync {
    /// Waits until the requests that are queued now have reached their handlers.
    fn dispatched(&self) -> Work<'_>;
}

/// Coordinates the refreshes of one mount.
#[derive(Clone, Debug)]
pub(crate) struct Invalidator(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    inodes: Arc<Inodes>,
    notify: Notify,
    runtime: Handle,
    /// Held for map operations only.
    in_progress: Mutex<HashMap<(Ino, Task), InProgress>>,
    twins: Twins,
    /// Set if the kernel drops a page without waiting for its writeback.
    queue: OnceLock<Box<dyn RequestQueue>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Task {
    /// Drops the pages and raises the size.
    Refresh,
    /// Only drops the pages.
    Evict,
    /// [Lowers the size](super::own_call).
    Reset(Call),
}

/// A task that is running for a file.
#[derive(Debug)]
struct InProgress {
    since: Instant,
    /// One further run, which serves all requests made since.
    next: Option<Run>,
}

#[derive(Debug)]
struct Run {
    /// The size that a refresh raises.
    size: u64,
    /// Dropped when the run is done.
    waiters: watch::Sender<()>,
}

impl Invalidator {
    pub(crate) fn new(inodes: &Arc<Inodes>, notify: Notify, runtime: Handle) -> Invalidator {
        let (inodes, in_progress, twins) =
            (Arc::clone(inodes), Mutex::default(), Twins::new(crate::sizing::twin_bytes()));
        Invalidator(Arc::new(Shared { inodes, notify, runtime, in_progress, twins, queue: OnceLock::new() }))
    }

    pub(crate) fn twins(&self) -> &Twins {
        &self.0.twins
    }

    /// Makes invalidations wait for the writebacks in this queue, as Linux 6.16 does itself.
    pub(crate) fn await_writebacks_in(&self, queue: impl RequestQueue + 'static) {
        drop(self.0.queue.set(Box::new(queue)));
    }

    pub(super) fn file<T: Default>(&self, ino: Ino, with: impl FnOnce(&mut CachedFile) -> T) -> T {
        self.0.inodes.cached_file(ino, with)
    }

    pub(crate) fn may_be_dirty(&self, ino: Ino) -> bool {
        self.file(ino, |file| file.may_be_dirty())
    }

    /// Drops the pages that reads may have filled with older data than that of a write.
    pub(super) async fn drop_overtaken(self, ino: Ino, written: Range<u64>, overtaken: Overtaken) {
        let notify = self.0.notify.clone();
        let dropping = tokio::spawn(async move {
            for part in overtaken.parts {
                notify.invalidate_range(ino, part).await;
            }
        });
        drop(timeout(REFRESH_TIMEOUT, dropping).await);
        if overtaken.is_incomplete && !written.is_empty() {
            // The writer may hold one of these pages until it has its reply.
            let notify = self.0.notify.clone();
            tokio::spawn(async move { notify.invalidate_range(ino, written).await });
        }
    }

    /// Drops the pages that may have zeros where the file has grown to `size`. A stat or a lookup must not wait for reads of other pages.
    pub(super) async fn drop_outgrown(&self, ino: Ino, size: u64) {
        let grown = self.file(ino, |file| file.covered)..size;
        if !grown.is_empty() {
            drop(timeout(REFRESH_TIMEOUT, self.0.notify.invalidate_range(ino, grown)).await);
        }
    }

    /// Waits for in-flight reads, and then invalidates the file's pages and attributes.
    pub(crate) async fn invalidate(&self, ino: Ino) {
        // Later reads use a new channel, so they cannot prolong the wait.
        let (fill, reads, has_lapsed) =
            self.file(ino, |file| (file.last_fill(), file.reads.take(), file.has_lapsed));
        if let Some(reads) = reads {
            reads.closed().await;
        }
        self.0.notify.invalidate_pages(ino).await;
        // A mapping that is written without a pause must not hold up other clients.
        if timeout(REFRESH_TIMEOUT, self.until_written_back(ino)).await.is_ok() {
            self.file(ino, |file| {
                file.emptied(fill);
                file.has_lapsed &= !has_lapsed;
            });
            fill.into_iter().for_each(|request| self.0.twins.dropped(ino, request));
        }
    }

    /// Waits for the writebacks that the kernel has started. It queues more of them with each reply.
    pub(crate) async fn until_written_back(&self, ino: Ino) {
        let Some(queue) = self.0.queue.get().filter(|_| self.may_be_dirty(ino)) else {
            return;
        };
        let mut seen = None;
        loop {
            queue.dispatched().await;
            let Some(writebacks) = self.file(ino, |file| file.writebacks.clone()) else { return };
            let count = *writebacks.borrow();
            if seen.replace(count) == Some(count) {
                return;
            }
            writebacks.closed().await;
        }
    }

    /// Raises the kernel's file size, if necessary, to one that was fetched after `requested`.
    pub(super) async fn raise_size(&self, ino: Ino, size: u64, requested: Mark, is_shared: bool) {
        if let Some(reply) = self.file(ino, |file| file.will_raise(size, requested)) {
            drop(timeout(REFRESH_TIMEOUT, self.until_applied(ino, reply)).await);
            self.file(ino, |file| file.applied(reply));
        }
        let begin = |file: &mut CachedFile| {
            file.must_raise(size, requested, is_shared)
                .then(|| file.raises.get_or_insert_default().subscribe())
        };
        if let Some(_in_flight) = self.file(ino, begin) {
            self.0.notify.raise_size(ino, size).await;
            self.file(ino, |file| file.raised(size, requested));
        }
    }

    /// Waits until the kernel has been sent the raises that have begun.
    pub(crate) async fn until_raised(&self, ino: Ino) {
        if let Some(raises) = self.file(ino, |file| file.raises.clone()) {
            drop(timeout(RAISE_TIMEOUT, raises.closed()).await);
        }
    }

    /// Waits until the kernel has the size of a truncation, after a read that has ended early.
    pub(super) async fn until_size_is_set(self, ino: Ino, read: Range<u64>) {
        let is_set = async {
            if self.overshoots(ino) {
                tokio::select! {
                    () = self.schedule(ino, Task::Reset(Call::Stat), 0) => {}
                    () = self.until_lowered(ino) => {}
                }
            }
            while self.file(ino, |file| file.ends_at_new_size(&read) && file.is_truncating()) {
                sleep(APPLY_TIME).await;
            }
            if let Some(reply) = self.file(ino, |file| file.forced()) {
                self.until_applied(ino, reply).await;
                self.file(ino, |file| file.applied(reply));
            }
        };
        drop(timeout(REFRESH_TIMEOUT, is_set).await);
    }

    /// Waits for a reply that lowers the size. Its call cannot be awaited: once it has changed the size, it waits for the pages of reads.
    async fn until_lowered(&self, ino: Ino) {
        let threads = |file: &mut CachedFile| {
            [file.stat_thread, file.forced().filter(|reply| reply.is_sent).map(|reply| reply.thread)]
        };
        while self.overshoots(ino)
            && !self.file(ino, threads).into_iter().flatten().any(procfs::may_be_blocked)
        {
            sleep(APPLY_TIME).await;
        }
    }

    /// Waits until the kernel has applied the reply. The kernel does not report that, but the woken thread does it
    /// first, without sleeping.
    async fn until_applied(&self, ino: Ino, reply: ForcedReply) {
        let mut ran_before = None;
        while let Some(reply) = self.file(ino, |file| file.unapplied(reply)) {
            if reply.is_sent {
                let Some(ran) = procfs::time_if_running(reply.thread) else { return };
                if ran.saturating_sub(*ran_before.get_or_insert(ran)) >= APPLY_TIME {
                    return;
                }
            }
            sleep(APPLY_TIME).await;
        }
    }

    /// Refreshes a file that another client has written and that now has this size. The refresh completes in the background. The
    /// returned future resolves then, or when the kernel has taken too long for this file.
    pub(super) fn refresh(&self, ino: Ino, size: u64) -> impl Future<Output = ()> + Send + use<> {
        // A truncation below this size must void the raise.
        self.file(ino, |file| file.size.may_reach(size));
        self.schedule(ino, Task::Refresh, size)
    }

    /// Drops the pages. The future is like that of [`Invalidator::refresh`].
    pub(super) fn evict(&self, ino: Ino) -> impl Future<Output = ()> + Send + use<> {
        self.schedule(ino, Task::Evict, 0)
    }

    /// Drops the pages that have twins.
    pub(crate) async fn evict_twins(&self) {
        for evicted in Vec::from_iter(self.0.twins.files().into_iter().map(|ino| self.evict(ino))) {
            evicted.await;
        }
    }

    /// Makes the kernel take the file's current size. The future is like that of [`Invalidator::refresh`].
    pub(super) fn reset(&self, ino: Ino) -> impl Future<Output = ()> + Send + use<> {
        self.schedule(ino, Task::Reset(Call::Chown), 0)
    }

    fn schedule(&self, ino: Ino, task: Task, size: u64) -> impl Future<Output = ()> + Send + use<> {
        let mut all = self.0.in_progress.lock();
        let file = all.entry((ino, task)).or_insert_with(|| {
            self.0.runtime.spawn(self.clone().run(ino, task));
            InProgress { since: Instant::now(), next: None }
        });
        let next = file.next.get_or_insert_with(|| Run { size, waiters: watch::Sender::default() });
        next.size = next.size.max(size);
        let (until, mut done) = (file.since + REFRESH_TIMEOUT, next.waiters.subscribe());
        async move { drop(timeout_at(until, done.changed()).await) }
    }

    /// Keeps a refresh that has not begun from raising a size that predates a truncation. Returns whether any refresh is in progress.
    pub(super) fn void_refreshes(&self, ino: Ino) -> bool {
        let mut all = self.0.in_progress.lock();
        all.get_mut(&(ino, Task::Refresh))
            .map(|file| file.next.iter_mut().for_each(|next| next.size = 0))
            .is_some()
    }

    /// Records a size that was fetched after `requested`. Returns whether it reveals a truncation, so that a reset must follow.
    pub(super) fn shrinks(&self, ino: Ino, size: u64, requested: Mark) -> bool {
        let shrinks = !ino.is_in_snapshot() && self.file(ino, |file| file.shrinks_to(size, requested));
        if shrinks {
            self.void_refreshes(ino);
        }
        shrinks
    }

    pub(crate) fn overshoots(&self, ino: Ino) -> bool {
        self.file(ino, |file| file.size.overshoots())
    }

    /// Returns a future that resolves once no append is in progress, if there may be one.
    pub(crate) fn after_appends(&self, ino: Ino) -> Option<Work<'static>> {
        let may_append = self.file(ino, |file| file.size.may_continue && !file.is_truncating());
        let (this, reset) = (self.clone(), may_append.then(|| self.reset(ino))?);
        Some(Box::pin(async move {
            // The next call may get the inode's lock first, and then wait for its turn.
            let mut reset = std::pin::pin!(reset);
            while timeout(APPLY_TIME, &mut reset).await.is_err()
                && this.file(ino, |file| file.size.may_continue)
            {}
        }))
    }

    /// Starts to update the files in a callback. Call it in the order of the callbacks. Their writers wait for the future.
    pub(crate) fn called_back(&self, files: &[(Ino, u64)]) -> impl Future<Output = ()> + Send + use<> {
        let start = |&(ino, size): &(Ino, u64)| {
            // The reset needs the inode's lock, whose holder may be waiting for this very writer. Only a truncation therefore waits for it,
            // and not if one on this mount is that holder.
            let (waits, now) = self.file(ino, |file| {
                let is_truncation = size < file.called_size || !file.size.overshoots();
                (is_truncation && !file.is_truncating(), file.mark())
            });
            let is_due = self.shrinks(ino, size, now) || waits && self.overshoots(ino);
            self.file(ino, |file| file.called_back(size));
            let reset = is_due.then(|| self.reset(ino)).filter(|_| waits);
            (ino, self.refresh(ino, size), reset)
        };
        let (this, started): (_, Vec<_>) = (self.clone(), files.iter().map(start).collect());
        async move {
            for (ino, refresh, reset) in started {
                let is_appending =
                    || this.file(ino, |file| file.appends.as_ref().is_some_and(|it| !it.is_closed()));
                let mut refresh = std::pin::pin!(refresh);
                while timeout(APPEND_TIMEOUT, &mut refresh).await.is_err() && !is_appending() {}
                if let Some(reset) = reset {
                    reset.await;
                }
            }
        }
    }

    async fn run(self, ino: Ino, task: Task) {
        while let Some((Run { size, waiters: _waiters }, requested)) = self.take_next(ino, task) {
            match task {
                Task::Refresh => {
                    self.file(ino, CachedFile::drop_begins);
                    // Drop the pages first, because the last one has zeros where the file has grown.
                    self.invalidate(ino).await;
                    self.file(ino, |file| file.covered = size);
                    self.raise_size(ino, size, requested, true).await;
                }
                Task::Evict => self.invalidate(ino).await,
                Task::Reset(call) => {
                    let is_reset = self.0.notify.reset_size(ino, call).await && call == Call::Chown;
                    self.file(ino, |file| {
                        if is_reset && !file.is_truncated_since(requested) {
                            file.size.was_reset();
                        }
                        file.stat_thread = None;
                    });
                }
            }
        }
    }

    /// Begins the next run. The mark is taken first: a truncation then either outdates it, or still finds the run in the queue.
    fn take_next(&self, ino: Ino, task: Task) -> Option<(Run, Mark)> {
        let (requested, mut all) = (self.file(ino, |file| file.mark()), self.0.in_progress.lock());
        let next = all.remove(&(ino, task))?.next?;
        all.insert((ino, task), InProgress { since: Instant::now(), next: None });
        Some((next, requested))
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
    use crate::page_cache::notify::{self, KernelCache};

    const HELD: Ino = Ino(7);
    const FREE: Ino = Ino(8);

    /// Blocks the invalidation of [`HELD`] until it is released, and reports each raised size.
    struct Fake(Mutex<mpsc::Receiver<()>>, UnboundedSender<(Ino, u64)>);

    impl KernelCache for Fake {
        fn invalidate_pages(&self, ino: Ino, _: u64, _: u64) -> io::Result<()> {
            if ino == HELD {
                self.0.lock().recv().unwrap_err();
            }
            Ok(())
        }

        fn raise_size(&self, ino: Ino, size: u64) -> io::Result<()> {
            self.1.send((ino, size)).map_err(io::Error::other)
        }
    }

    #[tokio::test]
    async fn locked_pages_delay_writers_once_and_do_not_block_other_files() {
        let (inodes, (notify, jobs)) = (Arc::new(Inodes::new()), notify::channel());
        let ((holder, held), (raised, mut sizes)) = (mpsc::channel(), unbounded_channel());
        jobs.serve(Fake(Mutex::new(held), raised), "/dev/null".as_ref()).unwrap();
        for ino in [HELD, FREE] {
            inodes.entry(&Attr::new(ino, FileKind::File), NameHash::default());
        }
        let (pages, began) = (Invalidator::new(&inodes, notify, Handle::current()), Instant::now());
        for size in 1..=20 {
            pages.called_back(&[(HELD, size)]).await;
        }
        assert!((REFRESH_TIMEOUT..10 * REFRESH_TIMEOUT).contains(&began.elapsed()), "{:?}", began.elapsed());
        pages.called_back(&[(FREE, 5)]).await;
        assert_eq!(sizes.try_recv(), Ok((FREE, 5)));
        drop(holder);
        assert_eq!([sizes.recv().await, sizes.recv().await], [Some((HELD, 1)), Some((HELD, 20))]);
    }
}
