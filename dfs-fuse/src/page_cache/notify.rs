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

use std::io;
use std::sync::{Arc, mpsc};

use dfs_client::Ack;
use dfs_proto::ids::Ino;
use parking_lot::Mutex;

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
    jobs: mpsc::Sender<Job>,
}

/// The receiving end, before [`Jobs::serve`].
#[derive(Debug)]
pub(crate) struct Jobs(mpsc::Receiver<Job>);

#[derive(Debug)]
struct Job {
    ino: Ino,
    action: Action,
    done: Ack,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    InvalidatePages { offset: u64, len: u64 },
    RaiseSize(u64),
}

/// Creates the sending and the receiving end. Jobs queue up until [`Jobs::serve`], because the kernel cannot be called
/// before the mount exists.
pub(crate) fn channel() -> (Notify, Jobs) {
    let (jobs, receiver) = mpsc::channel();
    (Notify { jobs }, Jobs(receiver))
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

    async fn submit(&self, ino: Ino, action: Action) {
        let (done, result) = Ack::new();
        // A job that cannot be sent is dropped, which resolves its Ack.
        drop(self.jobs.send(Job { ino, action, done }));
        let _ = result.await;
    }
}

impl Jobs {
    /// Starts the threads. They end with the last [`Notify`].
    pub(crate) fn serve(self, cache: impl KernelCache) -> io::Result<()> {
        let (jobs, cache) = (Arc::new(Mutex::new(self.0)), Arc::new(cache));
        for _ in 0..THREADS {
            let (jobs, cache) = (Arc::clone(&jobs), Arc::clone(&cache));
            std::thread::Builder::new().name(THREAD_NAME.into()).spawn(move || {
                while let Some(Job { ino, action, done }) = next(&jobs) {
                    let result = match action {
                        Action::InvalidatePages { offset, len } => cache.invalidate_pages(ino, offset, len),
                        Action::RaiseSize(size) => cache.raise_size(ino, size),
                    };
                    log_failure(ino, result);
                    done.ack();
                }
            })?;
        }
        Ok(())
    }
}

fn next(jobs: &Mutex<mpsc::Receiver<Job>>) -> Option<Job> {
    jobs.lock().recv().ok()
}

fn log_failure(ino: Ino, result: io::Result<()>) {
    match result {
        Ok(()) => {}
        // The mount has ended, but this thread has not yet.
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
        Err(error) => log::warn!(ino:%; "cannot invalidate the page cache: {error}"),
    }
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
        jobs.serve(Fake(Mutex::new(waits))).unwrap();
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
