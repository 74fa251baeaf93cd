//! Telling the kernel to forget: threads of its own, because the kernel answers such a call only when
//! it holds no lock on what is to be forgotten.
//!
//! The rules that keep this free of deadlock. Dropping pages waits for reads of those pages that are under way, and
//! writes dirty mapped pages back; both are requests to this very process. So: nothing is held while the kernel is
//! called, no request is answered by these threads, no request's answer waits for pages to be dropped but that of a
//! write around them, of an open and of the question before a read, which themselves hold none, and before pages are dropped
//! the reads begun earlier are awaited, by a task, so that one slow read does not hold up what concerns other inodes.
//! What other mounts wait for is waited for only so long ([`crate::page_cache`]). Attributes, which other requests
//! wait for too, are dropped by another thread ([`crate::callbacks`]).

use std::io;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use dfs_client::Ack;
use dfs_proto::ids::Ino;

/// The kernel's caches of this mount.
pub(crate) trait KernelCache: Send + Sync + 'static {
    /// Pages are read again, and attributes asked for. Waits for requests that are under way on them.
    fn forget_pages(&self, ino: Ino) -> io::Result<()>;
    /// The file is taken for at least so long. Waits for requests that are under way on its last page.
    fn raise_size(&self, ino: Ino, size: u64) -> io::Result<()>;
}

/// So many files may have dirty mapped pages that wait for a server, before others wait with them.
const THREADS: usize = 4;

/// The way to the notifying threads. When those are gone, there is no mount any more, and everything
/// counts as forgotten.
#[derive(Clone, Debug)]
pub(crate) struct Notify {
    /// Not bounded by itself: there is one for each grant that is recalled, and each request that waits.
    jobs: mpsc::Sender<Job>,
}

/// The receiving end, before [`Jobs::serve`].
#[derive(Debug)]
pub(crate) struct Jobs(mpsc::Receiver<Job>);

#[derive(Debug)]
struct Job {
    ino: Ino,
    what: What,
    done: Ack,
}

#[derive(Clone, Copy, Debug)]
enum What {
    ForgetPages,
    RaiseSize(u64),
}

/// Both ends. Jobs wait until they are served: there is no kernel to call before the mount is made.
pub(crate) fn channel() -> (Notify, Jobs) {
    let (jobs, receiver) = mpsc::channel();
    (Notify { jobs }, Jobs(receiver))
}

impl Notify {
    /// See [`KernelCache::forget_pages`].
    pub(crate) async fn forget_pages(&self, ino: Ino) {
        self.ask(ino, What::ForgetPages).await;
    }

    /// See [`KernelCache::raise_size`].
    pub(crate) async fn raise_size(&self, ino: Ino, size: u64) {
        self.ask(ino, What::RaiseSize(size)).await;
    }

    async fn ask(&self, ino: Ino, what: What) {
        let (done, told) = Ack::new();
        // A job that cannot be sent is dropped, and its Ack says so.
        drop(self.jobs.send(Job { ino, what, done }));
        let _ = told.await;
    }
}

impl Jobs {
    /// Starts the threads. They end with the last [`Notify`].
    pub(crate) fn serve(self, cache: impl KernelCache) -> io::Result<()> {
        let (jobs, cache) = (Arc::new(Mutex::new(self.0)), Arc::new(cache));
        for _ in 0..THREADS {
            let (jobs, cache) = (Arc::clone(&jobs), Arc::clone(&cache));
            std::thread::Builder::new().name("notify".into()).spawn(move || {
                while let Some(Job { ino, what, done }) = next(&jobs) {
                    let told = match what {
                        What::ForgetPages => cache.forget_pages(ino),
                        What::RaiseSize(size) => cache.raise_size(ino, size),
                    };
                    complain(ino, told);
                    done.ack();
                }
            })?;
        }
        Ok(())
    }
}

fn next(jobs: &Mutex<mpsc::Receiver<Job>>) -> Option<Job> {
    jobs.lock().unwrap_or_else(PoisonError::into_inner).recv().ok()
}

fn complain(ino: Ino, result: io::Result<()>) {
    match result {
        Ok(()) => {}
        // Between the end of the mount and the end of this thread.
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
        Err(error) => log::warn!(ino:%; "cannot invalidate the page cache: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has no pages of a file but the first one that it is asked for, which it never lets go.
    struct Fake(Mutex<mpsc::Receiver<()>>);

    impl KernelCache for Fake {
        fn forget_pages(&self, ino: Ino) -> io::Result<()> {
            if ino == Ino(7) {
                self.0.lock().unwrap().recv().unwrap_err();
            }
            Err(io::Error::from_raw_os_error(libc::EINVAL))
        }

        fn raise_size(&self, _: Ino, _: u64) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_file_whose_pages_stay_holds_up_no_other() {
        let (notify, jobs) = channel();
        let (stuck, waits) = mpsc::channel();
        jobs.serve(Fake(Mutex::new(waits))).unwrap();
        let mut first = std::pin::pin!(notify.forget_pages(Ino(7)));
        tokio::select! {
            biased;
            () = &mut first => panic!("its pages are held"),
            () = notify.forget_pages(Ino(8)) => {}
        }
        drop(stuck);
        first.await;
    }

    #[tokio::test]
    async fn without_a_mount_everything_is_forgotten() {
        let (notify, jobs) = channel();
        drop(jobs);
        tokio::time::timeout(std::time::Duration::from_secs(60), notify.forget_pages(Ino(1))).await.unwrap();
    }
}
