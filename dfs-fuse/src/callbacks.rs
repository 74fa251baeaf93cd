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

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use dfs_client::{Ack, Changed};
use dfs_proto::ids::Ino;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::inodes::Inodes;
use crate::saved::Cached;

/// The TTL of names if the kernel cannot invalidate all of them at once.
const SHORT_NAME_TTL: Duration = Duration::from_secs(1);
/// The time to wait for a directory's lock. Most operations hold it for less.
const LOCK_WAIT: Duration = Duration::from_millis(2);
/// The time to wait for the lock of a directory that was being listed within this same period. A listing holds the lock
/// longer, but waits for no other client. Invalidating all names would make its application look up each name that it
/// has just read.
const LISTING_LOCK_WAIT: Duration = Duration::from_millis(20);
/// The interval between checks for submounts.
const SUBMOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between checks whether the kernel has applied a recent reply.
const APPLY_CHECK_INTERVAL: Duration = Duration::from_micros(50);
/// The most checks, 100 ms in total. After that, the kernel must have evicted the inode, and its FORGET is in flight.
const APPLY_CHECKS_MAX: u32 = 2000;

/// The time that a thread gets to apply the reply of a client that has crashed since.
const LAST_REPLY_WAIT: Duration = Duration::from_millis(50);

/// A name in a directory.
type DirName = (Ino, Vec<u8>);

/// The cached state of an inode to invalidate.
#[derive(Clone, Copy, Debug)]
enum Target {
    Attributes(Ino),
    /// The attributes and the cached listing.
    Directory(Ino),
}

/// The kernel's caches of names and attributes.
pub(crate) trait KernelNames: Send + Sync + 'static {
    /// Invalidates an inode's attributes. Returns false if the kernel does not have the inode.
    fn invalidate_attrs(&self, ino: Ino) -> io::Result<bool>;
    /// Also invalidates the directory's cached listing. Waits for readers of that cache.
    fn invalidate_dir(&self, dir: Ino) -> io::Result<bool>;
    /// Invalidates one name. Waits for the directory's lock.
    fn invalidate_entry(&self, dir: Ino, name: &[u8]) -> io::Result<()>;
    /// Invalidates all names, without taking a lock. Fails if the kernel does not support this.
    fn invalidate_all_entries(&self) -> io::Result<()>;
}

/// Submits invalidations to the two threads.
#[derive(Clone)]
pub(crate) struct Callbacks {
    attributes: mpsc::Sender<Job<Target>>,
    names: mpsc::Sender<Job<DirName>>,
    inodes: Arc<Inodes>,
    mounted: Arc<OnceLock<Mounted>>,
    /// The kernel may cache nothing, because a handover is near.
    is_suspended: Arc<AtomicBool>,
}

/// The receiving ends, before [`Jobs::serve`].
pub(crate) struct Jobs {
    attributes: mpsc::Receiver<Job<Target>>,
    names: mpsc::Receiver<Job<DirName>>,
    inodes: Arc<Inodes>,
    mounted: Arc<OnceLock<Mounted>>,
}

/// A batch of invalidations, and the channel that reports its completion.
#[derive(Debug)]
struct Job<T> {
    items: Vec<T>,
    done: oneshot::Sender<()>,
}

struct Mounted {
    kernel: Arc<dyn KernelNames>,
    /// The kernel can invalidate all names at once.
    supports_epoch: bool,
    /// Returns whether other filesystems are currently mounted inside this one.
    submounts: Box<dyn Fn() -> bool + Send + Sync>,
    /// No other lock is taken under it.
    names: Mutex<Names>,
}

/// The state that determines the TTL of names.
#[derive(Debug)]
struct Names {
    /// At the last check, all names could be invalidated at once. Names are then cached for their full lease.
    can_invalidate_all: bool,
    /// The time when the last name with a full lease expires.
    until: Instant,
    /// The directory that the kernel listed last, and when.
    listed: Option<(Ino, Instant)>,
}

impl Mounted {
    /// Invalidates all names. Returns false if the kernel cannot, or if that would unmount a submount.
    fn invalidate_all_entries(&self) -> bool {
        self.check_invalidate_all() && self.kernel.invalidate_all_entries().is_ok()
    }

    fn check_invalidate_all(&self) -> bool {
        let may = self.supports_epoch && !(self.submounts)();
        self.names.lock().can_invalidate_all = may;
        may
    }
}

/// Creates the sending and the receiving end.
pub(crate) fn channel(inodes: &Arc<Inodes>) -> (Callbacks, Jobs) {
    let (attributes, attribute_jobs) = mpsc::channel();
    let (names, name_jobs) = mpsc::channel();
    let (inodes, mounted, is_suspended) = (Arc::clone(inodes), Arc::default(), Arc::default());
    let callbacks = Callbacks { attributes, names, inodes, mounted, is_suspended };
    let (inodes, mounted) = (Arc::clone(&callbacks.inodes), Arc::clone(&callbacks.mounted));
    (callbacks, Jobs { attributes: attribute_jobs, names: name_jobs, inodes, mounted })
}

/// Submits a job to a thread. Resolves when the job is done, or when the thread has ended with the mount.
async fn submit<T>(thread: &mpsc::Sender<Job<T>>, items: Vec<T>) {
    let (done, waiter) = oneshot::channel();
    if thread.send(Job { items, done }).is_ok() {
        let _ = waiter.await;
    }
}

impl Callbacks {
    /// Returns how long the kernel may cache a name whose lease lasts for `left`.
    pub(crate) fn name_ttl(&self, left: Duration) -> Duration {
        let names = self.mounted.get().map(|mounted| mounted.names.lock());
        let ttl = match names.filter(|names| names.can_invalidate_all) {
            _ if self.is_suspended.load(Ordering::SeqCst) => Duration::ZERO,
            None => left.min(SHORT_NAME_TTL),
            Some(mut names) => {
                names.until = names.until.max(Instant::now() + left);
                left
            }
        };
        self.inodes.saved.iter().for_each(|saved| saved.note_cached_name(ttl));
        ttl
    }

    /// Returns how long the kernel may cache attributes that are valid for `left`.
    pub(crate) fn attr_ttl(&self, ino: Ino, left: Duration) -> Duration {
        let ttl = if self.is_suspended.load(Ordering::SeqCst) { Duration::ZERO } else { left };
        self.inodes.saved.iter().for_each(|saved| saved.note_cached_attrs(ino, ttl));
        ttl
    }

    /// Empties the kernel's caches of names and attributes, and keeps them empty until [`Callbacks::resume_caching`].
    pub(crate) async fn suspend_caching(&self) {
        self.is_suspended.store(true, Ordering::SeqCst);
        self.drop_all().await;
    }

    pub(crate) fn resume_caching(&self) {
        self.is_suspended.store(false, Ordering::SeqCst);
    }

    /// Invalidates what a crashed client has let the kernel cache, or waits until it has expired.
    pub(crate) async fn drop_inherited(&self, Cached { inos, others_left, names_left }: Cached) {
        let began = Instant::now();
        // The kernel may not have applied that client's last replies yet.
        tokio::time::sleep(LAST_REPLY_WAIT).await;
        submit(&self.attributes, inos.into_iter().map(Target::Attributes).collect()).await;
        let has_names = !self.mounted.get().is_some_and(Mounted::invalidate_all_entries);
        tokio::time::sleep_until(began + if has_names { others_left.max(names_left) } else { others_left })
            .await;
    }

    /// Records a readdir request. The kernel holds the directory's lock until it has applied the entries.
    pub(crate) fn listing_begins(&self, dir: Ino) {
        if let Some(mounted) = self.mounted.get() {
            mounted.names.lock().listed = Some((dir, Instant::now()));
        }
    }

    /// Records that the directory was closed. The next holder of its lock may be a change that waits for another
    /// client.
    pub(crate) fn listing_ends(&self, dir: Ino) {
        if let Some(mounted) = self.mounted.get() {
            mounted.names.lock().listed.take_if(|(listed, _)| *listed == dir);
        }
    }

    /// Invalidates an inode's attributes. This never waits for a page, so requests may await it.
    pub(crate) async fn invalidate_attrs(&self, ino: Ino) {
        submit(&self.attributes, vec![Target::Attributes(ino)]).await;
    }

    /// Invalidates a directory's attributes and its cached listing.
    pub(crate) async fn invalidate_listing(&self, dir: Ino) {
        submit(&self.attributes, vec![Target::Directory(dir)]).await;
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
            let parents = BTreeSet::from_iter(names.iter().map(|(dir, _)| *dir));
            let others = inos.into_iter().filter(|ino| !parents.contains(ino)).map(Target::Attributes);
            let targets = Vec::from_iter(others.chain(parents.iter().copied().map(Target::Directory)));
            if !targets.is_empty() {
                this.drop_cached(targets).await;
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

    /// Invalidates the targets that the kernel may have cached. Even if there is none, it waits for the earlier invalidations that
    /// have made them needless.
    async fn drop_cached(&self, mut targets: Vec<Target>) {
        targets.retain(|target| match *target {
            Target::Attributes(ino) => self.inodes.begin_invalidation(ino, false),
            Target::Directory(dir) => self.inodes.begin_invalidation(dir, true),
        });
        submit(&self.attributes, targets).await;
    }

    async fn drop_names(&self, names: Vec<DirName>) {
        let Some(mounted) = self.mounted.get() else { return };
        let is_listed = mounted.names.lock().listed.is_some_and(|(listed, at)| {
            at.elapsed() < LISTING_LOCK_WAIT && names.iter().any(|(dir, _)| *dir == listed)
        });
        let limit = if is_listed { LISTING_LOCK_WAIT } else { LOCK_WAIT };
        let dropped = tokio::time::timeout(limit, submit(&self.names, names)).await;
        if dropped.is_err() && !mounted.invalidate_all_entries() {
            log::debug!("entry invalidation deferred until its directory is unlocked");
        }
    }

    /// Invalidates names without waiting, for an operation that holds their directories' locks until its reply.
    pub(crate) fn invalidate_locked_entries(&self, names: Vec<DirName>) {
        if self.mounted.get().is_some_and(|mounted| !mounted.invalidate_all_entries()) {
            // An old kernel invalidates them shortly after the reply. The thread ends only with the mount.
            drop(self.names.send(Job { items: names, done: oneshot::channel().0 }));
        }
    }

    async fn drop_all_names(&self) {
        let Some(mounted) = self.mounted.get() else { return };
        if !mounted.invalidate_all_entries() {
            let until = mounted.names.lock().until.max(Instant::now() + SHORT_NAME_TTL);
            tokio::time::sleep_until(until).await;
        }
    }

    /// See [`dfs_client::Upcalls::forget_all`].
    pub(crate) fn invalidate_all(&self, runtime: &Handle, done: Ack) {
        if self.mounted.get().is_none() {
            return done.ack();
        }
        let this = self.clone();
        runtime.spawn(async move {
            this.drop_all().await;
            done.ack();
        });
    }

    async fn drop_all(&self) {
        self.drop_cached(self.inodes.recently_reported().into_iter().map(Target::Attributes).collect()).await;
        self.drop_all_names().await;
    }
}

impl Jobs {
    /// Starts the threads, which end with the last [`Callbacks`]. `supports_epoch` says that the kernel can invalidate all
    /// names at once, and `submounts` tells whether other filesystems are mounted inside.
    pub(crate) fn serve(
        self,
        kernel: impl KernelNames,
        supports_epoch: bool,
        submounts: impl Fn() -> bool + Send + Sync + 'static,
    ) -> io::Result<()> {
        let kernel: Arc<dyn KernelNames> = Arc::new(kernel);
        let Jobs { attributes, names, inodes, mounted } = self;
        let by_attributes = Arc::clone(&kernel);
        let name_state = Mutex::new(Names { can_invalidate_all: false, until: Instant::now(), listed: None });
        let new = Mounted { kernel, supports_epoch, submounts: Box::new(submounts), names: name_state };
        new.check_invalidate_all();
        // Only this function sets it, and it runs once.
        let _ = mounted.set(new);
        std::thread::Builder::new().name("attributes".into()).spawn(move || {
            for job in attributes {
                job.items.iter().for_each(|target| invalidate_inode(&*by_attributes, &inodes, *target));
                // The waiter may be gone when the mount ends.
                let _ = job.done.send(());
            }
        })?;
        std::thread::Builder::new().name("names".into()).spawn(move || {
            let mounted = mounted.wait();
            let mut checked = Instant::now();
            loop {
                if checked.elapsed() >= SUBMOUNT_CHECK_INTERVAL {
                    mounted.check_invalidate_all();
                    checked = Instant::now();
                }
                let until_check = SUBMOUNT_CHECK_INTERVAL.saturating_sub(checked.elapsed());
                let job = match names.recv_timeout(until_check) {
                    Ok(job) => job,
                    Err(mpsc::RecvTimeoutError::Disconnected) => return,
                    Err(mpsc::RecvTimeoutError::Timeout) => continue,
                };
                for (dir, name) in &job.items {
                    if let Err(error) = mounted.kernel.invalidate_entry(*dir, name) {
                        log_failure(*dir, &error);
                    }
                }
                if job.done.send(()).is_err() {
                    // The waiter timed out and invalidated all names, but a listing that held the lock may have cached
                    // them again.
                    mounted.invalidate_all_entries();
                }
            }
        })?;
        Ok(())
    }
}

/// Invalidates an inode. Retries while the kernel has yet to apply a reply for it, which would restore the stale state.
fn invalidate_inode(kernel: &dyn KernelNames, inodes: &Inodes, target: Target) {
    for _ in 0..APPLY_CHECKS_MAX {
        let (ino, result) = match target {
            Target::Attributes(ino) => (ino, kernel.invalidate_attrs(ino)),
            Target::Directory(dir) => (dir, kernel.invalidate_dir(dir)),
        };
        match result {
            Ok(false) if inodes.is_known(ino) => std::thread::park_timeout(APPLY_CHECK_INTERVAL),
            Ok(_) => return,
            Err(error) => return log_failure(ino, &error),
        }
    }
}

fn log_failure(ino: Ino, error: &io::Error) {
    // ENODEV means that the mount has ended, but this thread has not yet.
    if error.raw_os_error() != Some(libc::ENODEV) {
        log::warn!(ino:%; "cannot invalidate the kernel's metadata cache: {error}");
    }
}

#[cfg(test)]
mod tests {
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
            self.calls.lock().push(call);
        }

        fn take(&self) -> Vec<String> {
            std::mem::take(&mut *self.calls.lock())
        }
    }

    impl KernelNames for Fake {
        fn invalidate_attrs(&self, ino: Ino) -> io::Result<bool> {
            self.note(format!("attr {ino}"));
            Ok(true)
        }

        fn invalidate_dir(&self, dir: Ino) -> io::Result<bool> {
            self.note(format!("dir {dir}"));
            Ok(true)
        }

        fn invalidate_entry(&self, dir: Ino, name: &[u8]) -> io::Result<()> {
            while self.locked.load(Ordering::Relaxed) {
                std::thread::park_timeout(APPLY_CHECK_INTERVAL);
            }
            self.note(format!("name {dir} {}", String::from_utf8_lossy(name)));
            Ok(())
        }

        fn invalidate_all_entries(&self) -> io::Result<()> {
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
    async fn change_is_invalidated_before_it_is_acknowledged() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        change(&callbacks).await;
        let kernel = Fake::default();
        jobs.serve(kernel.clone(), true, || false).unwrap();
        assert_eq!(callbacks.name_ttl(Duration::from_secs(5)), Duration::from_secs(5));
        kernel.take();
        change(&callbacks).await;
        let calls = kernel.take();
        assert_eq!(calls[..2], ["attr 7", "dir 5"]);
        // A busy machine can be as slow as a locked directory.
        assert!(matches!(&*calls[2], "name 5 x" | "all"), "{calls:?}");
    }

    #[tokio::test]
    async fn locked_directory_does_not_block_the_callback() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        let kernel = Fake::default();
        jobs.serve(kernel.clone(), true, || false).unwrap();
        kernel.take();
        kernel.locked.store(true, Ordering::Relaxed);
        change(&callbacks).await;
        assert_eq!(kernel.take(), ["attr 7", "dir 5", "all"]);
        kernel.locked.store(false, Ordering::Relaxed);
    }

    #[tokio::test(start_paused = true)]
    async fn lock_wait_is_longer_during_a_listing() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        let kernel = Fake::default();
        jobs.serve(kernel.clone(), true, || false).unwrap();
        kernel.locked.store(true, Ordering::Relaxed);
        let wait = async |dir| {
            let began = Instant::now();
            callbacks.drop_names(vec![(dir, b"x".to_vec())]).await;
            began.elapsed()
        };
        callbacks.listing_begins(Ino(5));
        assert_eq!(
            [wait(Ino(6)).await, wait(Ino(5)).await, wait(Ino(5)).await],
            [LOCK_WAIT, LISTING_LOCK_WAIT, LOCK_WAIT]
        );
        callbacks.listing_begins(Ino(5));
        callbacks.listing_ends(Ino(5));
        assert_eq!(wait(Ino(5)).await, LOCK_WAIT);
        kernel.locked.store(false, Ordering::Relaxed);
    }

    #[tokio::test(start_paused = true)]
    async fn old_kernel_caches_names_for_one_second() {
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        jobs.serve(Fake { old: true, ..Fake::default() }, false, || false).unwrap();
        assert_eq!(callbacks.name_ttl(Duration::from_secs(5)), SHORT_NAME_TTL);
        let began = Instant::now();
        let (ack, done) = Ack::new();
        callbacks.invalidate_all(&Handle::current(), ack);
        done.await.unwrap();
        assert!(began.elapsed() >= SHORT_NAME_TTL);
    }

    #[tokio::test(start_paused = true)]
    async fn names_expire_instead_of_being_invalidated_with_submounts() {
        const LONG: Duration = Duration::from_secs(5);
        let (callbacks, jobs) = channel(&Arc::new(Inodes::new()));
        let (kernel, inside) = (Fake::default(), Arc::new(AtomicBool::new(false)));
        let seen = Arc::clone(&inside);
        jobs.serve(kernel.clone(), true, move || seen.load(Ordering::Relaxed)).unwrap();
        assert_eq!((callbacks.name_ttl(LONG), kernel.take().len()), (LONG, 0));
        inside.store(true, Ordering::Relaxed);
        for wait in [LONG, SHORT_NAME_TTL] {
            let began = Instant::now();
            callbacks.drop_all_names().await;
            assert_eq!((began.elapsed(), callbacks.name_ttl(LONG)), (wait, SHORT_NAME_TTL));
        }
        assert!(kernel.take().is_empty());
        inside.store(false, Ordering::Relaxed);
        callbacks.drop_all_names().await;
        assert_eq!((callbacks.name_ttl(LONG), kernel.take().len()), (LONG, 1));
    }
}
