//! Invalidates the kernel's cached names and attributes when other clients change them. The invalidation must finish
//! before the change returns to its application.
//!
//! The kernel invalidates a name under its directory's lock. An operation of this client may hold that lock while it
//! waits for another client to invalidate in turn. To avoid a deadlock, no callback waits long for the lock:
//! - Since Linux 6.16, the kernel can invalidate all names at once without a lock, and that is the fallback.
//! - Older kernels cache names for only one second. A name in a locked directory is invalidated when the lock is
//!   released (docs/reference/semantics.md).
//! - The same applies to any kernel while other filesystems are mounted inside this one, because invalidating all names
//!   would unmount them.
//!
//! Two dedicated threads make the calls, because each can block in the kernel. An invalidation of attributes waits
//! while its inode is being evicted, which may need writes that this process serves. An invalidation of a name waits
//! for the lock.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::Duration;

use dfs_client::{Ack, Changed};
use dfs_proto::ids::Ino;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::inodes::Inodes;

/// The TTL of names if the kernel cannot invalidate all of them at once.
const OLD_KERNEL: Duration = Duration::from_secs(1);
/// The time to wait for a directory's lock. Most operations hold it for less.
const LOCKED: Duration = Duration::from_millis(2);
/// The time to wait for the lock of a directory that was being listed within this same period. A listing holds the lock
/// longer, but waits for no other client. Invalidating all names would make its application look up each name that it
/// has just read.
const LISTED: Duration = Duration::from_millis(20);
/// The interval between checks for submounts.
const MOUNTS_PAUSE: Duration = Duration::from_secs(1);
/// The interval between checks whether the kernel has applied a recent reply.
const TAKING_IN: Duration = Duration::from_micros(50);
/// The most checks, 100 ms in total. After that, the kernel must have evicted the inode, and its FORGET is in flight.
const LOOKS: u32 = 2000;

/// A name in a directory.
type DirName = (Ino, Vec<u8>);

/// The cached state of an inode to invalidate.
#[derive(Clone, Copy, Debug)]
enum Known {
    Attributes(Ino),
    /// The attributes and the cached listing.
    Directory(Ino),
}

/// The kernel's caches of names and attributes.
pub(crate) trait KernelNames: Send + Sync + 'static {
    /// Invalidates an inode's attributes. Returns false if the kernel does not have the inode.
    fn forget_attributes(&self, ino: Ino) -> io::Result<bool>;
    /// Also invalidates the directory's cached listing. Waits for readers of that cache.
    fn forget_directory(&self, dir: Ino) -> io::Result<bool>;
    /// Invalidates one name. Waits for the directory's lock.
    fn forget_name(&self, dir: Ino, name: &[u8]) -> io::Result<()>;
    /// Invalidates all names, without taking a lock. Fails if the kernel does not support this.
    fn forget_names(&self) -> io::Result<()>;
}

/// Submits invalidations to the two threads.
#[derive(Clone, Debug)]
pub(crate) struct Callbacks {
    attributes: mpsc::Sender<Job<Known>>,
    names: mpsc::Sender<Job<DirName>>,
    inodes: Arc<Inodes>,
    mounted: Arc<OnceLock<Mounted>>,
}

/// The receiving ends, before [`Jobs::serve`].
#[derive(Debug)]
pub(crate) struct Jobs {
    attributes: mpsc::Receiver<Job<Known>>,
    names: mpsc::Receiver<Job<DirName>>,
    inodes: Arc<Inodes>,
    mounted: Arc<OnceLock<Mounted>>,
}

/// A batch of invalidations, and the channel that reports its completion.
#[derive(Debug)]
struct Job<T> {
    what: Vec<T>,
    done: oneshot::Sender<()>,
}

struct Mounted {
    kernel: Arc<dyn KernelNames>,
    /// The kernel can invalidate all names at once.
    is_new: bool,
    /// Returns whether other filesystems are currently mounted inside this one.
    submounts: Box<dyn Fn() -> bool + Send + Sync>,
    /// No other lock is taken under it.
    names: Mutex<Names>,
}

/// The state that determines the TTL of names.
#[derive(Debug)]
struct Names {
    /// At the last check, all names could be invalidated at once. Names are then cached for their full lease.
    forgets_all: bool,
    /// The time when the last name with a full lease expires.
    until: Instant,
    /// The directory that the kernel listed last, and when.
    listed: Option<(Ino, Instant)>,
}

impl Mounted {
    fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Invalidates all names. Returns false if the kernel cannot, or if that would unmount a submount.
    fn forget_names(&self) -> bool {
        self.may_forget_names() && self.kernel.forget_names().is_ok()
    }

    fn may_forget_names(&self) -> bool {
        let may = self.is_new && !(self.submounts)();
        self.names().forgets_all = may;
        may
    }
}

impl std::fmt::Debug for Mounted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mounted").field("names", &self.names).finish_non_exhaustive()
    }
}

/// Creates the sending and the receiving end.
pub(crate) fn channel(inodes: &Arc<Inodes>) -> (Callbacks, Jobs) {
    let (attributes, attribute_jobs) = mpsc::channel();
    let (names, name_jobs) = mpsc::channel();
    let mounted = Arc::new(OnceLock::new());
    let jobs = Jobs {
        attributes: attribute_jobs,
        names: name_jobs,
        inodes: Arc::clone(inodes),
        mounted: Arc::clone(&mounted),
    };
    (Callbacks { attributes, names, inodes: Arc::clone(inodes), mounted }, jobs)
}

/// Submits a job to a thread. Resolves when the job is done, or when the thread has ended with the mount.
async fn ask<T>(thread: &mpsc::Sender<Job<T>>, what: Vec<T>) {
    let (done, waiter) = oneshot::channel();
    if thread.send(Job { what, done }).is_ok() {
        let _ = waiter.await;
    }
}

impl Callbacks {
    /// Returns how long the kernel may cache a name whose lease lasts for `left`.
    pub(crate) fn name_ttl(&self, left: Duration) -> Duration {
        let names = self.mounted.get().map(Mounted::names);
        let Some(mut names) = names.filter(|names| names.forgets_all) else { return left.min(OLD_KERNEL) };
        names.until = names.until.max(Instant::now() + left);
        left
    }

    /// Records a readdir request. The kernel holds the directory's lock until it has applied the entries.
    pub(crate) fn lists(&self, dir: Ino) {
        if let Some(mounted) = self.mounted.get() {
            mounted.names().listed = Some((dir, Instant::now()));
        }
    }

    /// Records that the directory was closed. The next holder of its lock may be a change that waits for another
    /// client.
    pub(crate) fn listing_ends(&self, dir: Ino) {
        if let Some(mounted) = self.mounted.get() {
            mounted.names().listed.take_if(|(listed, _)| *listed == dir);
        }
    }

    /// Invalidates an inode's attributes. This never waits for a page, so requests may await it.
    pub(crate) async fn attributes(&self, ino: Ino) {
        ask(&self.attributes, vec![Known::Attributes(ino)]).await;
    }

    /// Implements [`dfs_client::Upcalls::changed`], except for pages and sizes.
    pub(crate) fn changed(&self, runtime: &Handle, changed: Changed, done: Ack) {
        // Before the mount exists, there is nothing to invalidate.
        if self.mounted.get().is_none() {
            return done.ack();
        }
        let this = self.clone();
        runtime.spawn(async move {
            let Changed { inos, names, dirs, files: _ } = changed;
            let parents = names.iter().map(|(dir, _)| Known::Directory(*dir));
            let told: Vec<_> = inos.into_iter().map(Known::Attributes).chain(parents).collect();
            if !told.is_empty() {
                ask(&this.attributes, told).await;
            }
            if !names.is_empty() {
                this.drop_names(names).await;
            }
            if !dirs.is_empty() {
                // The kernel's cached names of a directory are not tracked. This step comes last, because invalidating
                // a name waits until the kernel has applied the in-flight listings of its directory.
                this.drop_all_names().await;
            }
            done.ack();
        });
    }

    async fn drop_names(&self, names: Vec<DirName>) {
        let Some(mounted) = self.mounted.get() else { return };
        let is_listed = mounted
            .names()
            .listed
            .is_some_and(|(listed, at)| at.elapsed() < LISTED && names.iter().any(|(dir, _)| *dir == listed));
        let patience = if is_listed { LISTED } else { LOCKED };
        let dropped = tokio::time::timeout(patience, ask(&self.names, names)).await;
        if dropped.is_err() && !mounted.forget_names() {
            log::debug!("entry invalidation deferred until its directory is unlocked");
        }
    }

    /// Invalidates names without waiting, for an operation that holds their directories' locks until its reply.
    pub(crate) fn doubt(&self, names: Vec<DirName>) {
        if self.mounted.get().is_some_and(|mounted| !mounted.forget_names()) {
            // An old kernel invalidates them shortly after the reply. The thread ends only with the mount.
            drop(self.names.send(Job { what: names, done: oneshot::channel().0 }));
        }
    }

    async fn drop_all_names(&self) {
        let Some(mounted) = self.mounted.get() else { return };
        if !mounted.forget_names() {
            let until = mounted.names().until.max(Instant::now() + OLD_KERNEL);
            tokio::time::sleep_until(until).await;
        }
    }

    /// See [`dfs_client::Upcalls::forget_all`].
    pub(crate) fn forget_all(&self, runtime: &Handle, done: Ack) {
        if self.mounted.get().is_none() {
            return done.ack();
        }
        let this = self.clone();
        runtime.spawn(async move {
            let told = this.inodes.told_lately().into_iter().map(Known::Attributes).collect();
            ask(&this.attributes, told).await;
            this.drop_all_names().await;
            done.ack();
        });
    }
}

impl Jobs {
    /// Starts the threads, which end with the last [`Callbacks`]. `submounts` tells whether other filesystems are
    /// mounted inside.
    pub(crate) fn serve(
        self,
        kernel: impl KernelNames,
        submounts: impl Fn() -> bool + Send + Sync + 'static,
    ) -> io::Result<()> {
        let kernel: Arc<dyn KernelNames> = Arc::new(kernel);
        let Jobs { attributes, names, inodes, mounted } = self;
        let by_attributes = Arc::clone(&kernel);
        let believed = Mutex::new(Names { forgets_all: false, until: Instant::now(), listed: None });
        let is_new = kernel.forget_names().is_ok();
        let new = Mounted { kernel, is_new, submounts: Box::new(submounts), names: believed };
        new.may_forget_names();
        // Only this function sets it, and it runs once.
        let _ = mounted.set(new);
        std::thread::Builder::new().name("attributes".into()).spawn(move || {
            for job in attributes {
                job.what.iter().for_each(|known| forget(&*by_attributes, &inodes, *known));
                // The waiter may be gone when the mount ends.
                let _ = job.done.send(());
            }
        })?;
        std::thread::Builder::new().name("names".into()).spawn(move || {
            let mounted = mounted.wait();
            let mut looked = Instant::now();
            loop {
                if looked.elapsed() >= MOUNTS_PAUSE {
                    mounted.may_forget_names();
                    looked = Instant::now();
                }
                let job = match names.recv_timeout(MOUNTS_PAUSE.saturating_sub(looked.elapsed())) {
                    Ok(job) => job,
                    Err(mpsc::RecvTimeoutError::Disconnected) => return,
                    Err(mpsc::RecvTimeoutError::Timeout) => continue,
                };
                for (dir, name) in &job.what {
                    complain(*dir, mounted.kernel.forget_name(*dir, name));
                }
                if job.done.send(()).is_err() {
                    // The waiter timed out and invalidated all names, but a listing that held the lock may have cached
                    // them again.
                    mounted.forget_names();
                }
            }
        })?;
        Ok(())
    }
}

/// Invalidates an inode. Retries while the kernel has yet to apply a reply for it, which would restore the stale state.
fn forget(kernel: &dyn KernelNames, inodes: &Inodes, known: Known) {
    for _ in 0..LOOKS {
        let (ino, forgot) = match known {
            Known::Attributes(ino) => (ino, kernel.forget_attributes(ino)),
            Known::Directory(dir) => (dir, kernel.forget_directory(dir)),
        };
        match forgot {
            Ok(false) if inodes.is_known(ino) => std::thread::park_timeout(TAKING_IN),
            Ok(_) => return,
            Err(error) => return complain(ino, Err(error)),
        }
    }
}

fn complain(ino: Ino, result: io::Result<()>) {
    match result {
        Ok(()) => {}
        // The mount has ended, but this thread has not yet.
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
        Err(error) => log::warn!(ino:%; "cannot invalidate the kernel's metadata cache: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A kernel whose directories are locked while `locked` is set.
    #[derive(Clone, Default)]
    struct Fake {
        calls: Arc<Mutex<Vec<String>>>,
        locked: Arc<AtomicBool>,
        old: bool,
    }

    impl Fake {
        fn note(&self, call: String) {
            self.calls.lock().unwrap().push(call);
        }

        fn take(&self) -> Vec<String> {
            std::mem::take(&mut *self.calls.lock().unwrap())
        }
    }

    impl KernelNames for Fake {
        fn forget_attributes(&self, ino: Ino) -> io::Result<bool> {
            self.note(format!("attr {ino}"));
            Ok(true)
        }

        fn forget_directory(&self, dir: Ino) -> io::Result<bool> {
            self.note(format!("dir {dir}"));
            Ok(true)
        }

        fn forget_name(&self, dir: Ino, name: &[u8]) -> io::Result<()> {
            while self.locked.load(Ordering::Relaxed) {
                std::thread::park_timeout(TAKING_IN);
            }
            self.note(format!("name {dir} {}", String::from_utf8_lossy(name)));
            Ok(())
        }

        fn forget_names(&self) -> io::Result<()> {
            if self.old {
                return Err(io::Error::from_raw_os_error(libc::EINVAL));
            }
            self.note("all".into());
            Ok(())
        }
    }

    async fn change(callbacks: &Callbacks) {
        let (ack, done) = Ack::new();
        let names = vec![(Ino(5), b"x".to_vec())];
        let changed = Changed { inos: vec![Ino(7)], names, ..Changed::default() };
        callbacks.changed(&Handle::current(), changed, ack);
        done.await.unwrap();
    }

    #[tokio::test]
    async fn a_change_is_forgotten_before_it_is_acknowledged() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        change(&callbacks).await;
        let kernel = Fake::default();
        jobs.serve(kernel.clone(), || false).unwrap();
        assert_eq!(callbacks.name_ttl(Duration::from_secs(5)), Duration::from_secs(5));
        kernel.take();
        change(&callbacks).await;
        let calls = kernel.take();
        assert_eq!(calls[..2], ["attr 7", "dir 5"]);
        // A busy machine can be as slow as a locked directory.
        assert!(matches!(&*calls[2], "name 5 x" | "all"), "{calls:?}");
    }

    #[tokio::test]
    async fn a_locked_directory_holds_nobody_up() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        let kernel = Fake::default();
        jobs.serve(kernel.clone(), || false).unwrap();
        kernel.take();
        kernel.locked.store(true, Ordering::Relaxed);
        change(&callbacks).await;
        assert_eq!(kernel.take(), ["attr 7", "dir 5", "all"]);
        kernel.locked.store(false, Ordering::Relaxed);
    }

    #[tokio::test(start_paused = true)]
    async fn a_listing_is_given_longer_to_let_go_of_its_directory() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        let kernel = Fake::default();
        jobs.serve(kernel.clone(), || false).unwrap();
        kernel.locked.store(true, Ordering::Relaxed);
        let wait = async |dir| {
            let began = Instant::now();
            callbacks.drop_names(vec![(dir, b"x".to_vec())]).await;
            began.elapsed()
        };
        callbacks.lists(Ino(5));
        assert_eq!([wait(Ino(6)).await, wait(Ino(5)).await, wait(Ino(5)).await], [LOCKED, LISTED, LOCKED]);
        callbacks.lists(Ino(5));
        callbacks.listing_ends(Ino(5));
        assert_eq!(wait(Ino(5)).await, LOCKED);
        kernel.locked.store(false, Ordering::Relaxed);
    }

    #[tokio::test(start_paused = true)]
    async fn a_kernel_that_cannot_forget_all_is_told_names_for_a_second() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        jobs.serve(Fake { old: true, ..Fake::default() }, || false).unwrap();
        assert_eq!(callbacks.name_ttl(Duration::from_secs(5)), OLD_KERNEL);
        let began = Instant::now();
        let (ack, done) = Ack::new();
        callbacks.forget_all(&Handle::current(), ack);
        done.await.unwrap();
        assert!(began.elapsed() >= OLD_KERNEL);
    }

    #[tokio::test(start_paused = true)]
    async fn with_something_mounted_inside_names_are_left_to_end_by_themselves() {
        const LONG: Duration = Duration::from_secs(5);
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        let (kernel, inside) = (Fake::default(), Arc::new(AtomicBool::new(false)));
        let seen = Arc::clone(&inside);
        jobs.serve(kernel.clone(), move || seen.load(Ordering::Relaxed)).unwrap();
        assert_eq!((callbacks.name_ttl(LONG), kernel.take().len()), (LONG, 1));
        inside.store(true, Ordering::Relaxed);
        for wait in [LONG, OLD_KERNEL] {
            let began = Instant::now();
            callbacks.drop_all_names().await;
            assert_eq!((began.elapsed(), callbacks.name_ttl(LONG)), (wait, OLD_KERNEL));
        }
        assert!(kernel.take().is_empty());
        inside.store(false, Ordering::Relaxed);
        callbacks.drop_all_names().await;
        assert_eq!((callbacks.name_ttl(LONG), kernel.take().len()), (LONG, 1));
    }
}
