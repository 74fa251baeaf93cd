//! Invalidates the kernel's page cache from dedicated threads, because such a call blocks while the kernel holds a lock
//! on the affected pages.
//!
//! Dropping pages waits for in-flight reads of them, and writes back dirty mapped pages. Both are requests to this very
//! process. These rules prevent a deadlock:
//! - No lock is held during a call into the kernel.
//! - These threads serve no requests.
//! - A reply waits only for pages that its request does not hold ([`super::overtaken`]).
//! - Before pages are dropped, a task waits for the earlier reads, so that one slow read does not delay other inodes.
//! - Waits on behalf of other clients have a timeout ([`super::invalidate`]).
//! - Attributes, for which other requests wait too, are invalidated by another thread ([`crate::callbacks`]).
//! - The [calls on the mount](own_call) have their own threads, because the holder of an inode's lock may wait for an invalidation.

use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};

use dfs_proto::ids::Ino;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::own_call::{self, Call};

/// The kernel's caches of this mount.
pub(crate) trait KernelCache: Send + Sync + 'static {
    /// Invalidates the file's attributes, and its pages in `len` bytes from `offset`, or all if `len` is 0. Waits for in-flight
    /// requests on the pages.
    fn invalidate_pages(&self, ino: Ino, offset: u64, len: u64) -> io::Result<()>;
    /// Raises the cached file size to at least `size`. Waits for in-flight requests on the last page.
    fn raise_size(&self, ino: Ino, size: u64) -> io::Result<()>;
}

/// The number of files whose dirty mapped pages can wait for a server before other files are delayed too.
const THREADS: usize = 4;
pub(crate) const THREAD_NAME: &str = "dfs-notify";

/// Submits jobs to the notification threads. If those have ended, the mount is gone and every job counts as done.
#[derive(Clone, Debug)]
pub(crate) struct Notify {
    /// Unbounded, but there is only one job per recalled grant and per waiting request.
    notifications: mpsc::Sender<Job<Action>>,
    calls: mpsc::Sender<Job<Call>>,
}

/// The receiving end, before [`Jobs::serve`].
#[derive(Debug)]
pub(crate) struct Jobs {
    notifications: mpsc::Receiver<Job<Action>>,
    calls: mpsc::Receiver<Job<Call>>,
}

#[derive(Debug)]
struct Job<A> {
    ino: Ino,
    action: A,
    done: oneshot::Sender<io::Result<()>>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    InvalidatePages { offset: u64, len: u64 },
    RaiseSize(u64),
}

/// Creates the sending and the receiving end. Jobs queue up until [`Jobs::serve`], because the kernel cannot be called
/// before the mount exists.
pub(crate) fn channel() -> (Notify, Jobs) {
    let (notifications, calls) = (mpsc::channel(), mpsc::channel());
    (
        Notify { notifications: notifications.0, calls: calls.0 },
        Jobs { notifications: notifications.1, calls: calls.1 },
    )
}

impl Notify {
    /// See [`KernelCache::invalidate_pages`].
    pub(super) async fn invalidate_pages(&self, ino: Ino) {
        self.submit(ino, Action::InvalidatePages { offset: 0, len: 0 }).await;
    }

    /// Invalidates only the pages that overlap a range, which must not be empty.
    pub(super) async fn invalidate_range(&self, ino: Ino, range: std::ops::Range<u64>) {
        self.submit(ino, Action::InvalidatePages { offset: range.start, len: range.end - range.start }).await;
    }

    /// See [`KernelCache::raise_size`].
    pub(super) async fn raise_size(&self, ino: Ino, size: u64) {
        self.submit(ino, Action::RaiseSize(size)).await;
    }

    /// Lowers the kernel's cached file size by a call on the mount itself (see [`own_call`]). Returns whether that succeeded.
    pub(super) async fn reset_size(&self, ino: Ino, call: Call) -> bool {
        // The file may have been closed, or the mount detached.
        let failed = |error: &io::Error| log::debug!(ino:%; "cannot reset the kernel's file size: {error}");
        submit(&self.calls, ino, call).await.inspect_err(failed).is_ok()
    }

    async fn submit(&self, ino: Ino, action: Action) {
        // With ENODEV, the mount has ended.
        if let Err(error) = submit(&self.notifications, ino, action).await
            && error.raw_os_error() != Some(libc::ENODEV)
        {
            log::warn!(ino:%; "cannot invalidate the page cache: {error}");
        }
    }
}

async fn submit<A>(threads: &mpsc::Sender<Job<A>>, ino: Ino, action: A) -> io::Result<()> {
    let (done, result) = oneshot::channel();
    drop(threads.send(Job { ino, action, done }));
    result.await.unwrap_or(Ok(()))
}

impl Jobs {
    /// Starts the threads. They end with the last [`Notify`].
    pub(crate) fn serve(self, cache: impl KernelCache, mount_point: &Path) -> io::Result<()> {
        let (notifications, calls) =
            (Arc::new(Mutex::new(self.notifications)), Arc::new(Mutex::new(self.calls)));
        let cache = Arc::new(cache);
        for _ in 0..THREADS {
            let (cache, reset_size) = (Arc::clone(&cache), own_call::start(mount_point)?);
            start(Arc::clone(&calls), reset_size)?;
            start(Arc::clone(&notifications), move |ino, action| match action {
                Action::InvalidatePages { offset, len } => cache.invalidate_pages(ino, offset, len),
                Action::RaiseSize(size) => cache.raise_size(ino, size),
            })?;
        }
        Ok(())
    }
}

fn start<A: Send + 'static>(
    jobs: Arc<Mutex<mpsc::Receiver<Job<A>>>>,
    mut run: impl FnMut(Ino, A) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let serve = move || {
        while let Some(Job { ino, action, done }) = next(&jobs) {
            drop(done.send(run(ino, action)));
        }
    };
    std::thread::Builder::new().name(THREAD_NAME.into()).spawn(serve).map(drop)
}

fn next<A>(jobs: &Mutex<mpsc::Receiver<Job<A>>>) -> Option<Job<A>> {
    jobs.lock().recv().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Blocks the invalidation of inode 7 until the sender is dropped, and fails every invalidation.
    struct Fake(Mutex<mpsc::Receiver<()>>);

    impl KernelCache for Fake {
        fn invalidate_pages(&self, ino: Ino, _: u64, _: u64) -> io::Result<()> {
            if ino == Ino(7) {
                self.0.lock().recv().unwrap_err();
            }
            Err(io::Error::from_raw_os_error(libc::EINVAL))
        }

        fn raise_size(&self, _: Ino, _: u64) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn blocked_invalidation_does_not_delay_other_files() {
        let (notify, jobs) = channel();
        let (stuck, waits) = mpsc::channel();
        jobs.serve(Fake(Mutex::new(waits)), Path::new("/dev/null")).unwrap();
        let mut first = std::pin::pin!(notify.invalidate_pages(Ino(7)));
        tokio::select! {
            biased;
            () = &mut first => panic!("its pages are held"),
            () = notify.invalidate_pages(Ino(8)) => {}
        }
        drop(stuck);
        first.await;
    }

    #[tokio::test]
    async fn invalidation_completes_without_a_mount() {
        let (notify, jobs) = channel();
        drop(jobs);
        tokio::time::timeout(std::time::Duration::from_secs(60), notify.invalidate_pages(Ino(1)))
            .await
            .unwrap();
    }
}
