//! Other mounts' changes of names and attributes, on their way into the kernel: what it was told of them has to go before
//! their programs hear that they are done.
//!
//! The kernel drops a name under its directory's lock, which an operation of this mount may hold that itself waits for
//! another mount to do the same. So nothing waits for that lock for long: where the kernel can forget all names at once, without
//! a lock (since Linux 6.16), it is made to. Older kernels are told names for a second only, and one whose directory is locked
//! goes when it can (docs/reference/semantics.md). So are all while other file systems are mounted inside ours, which a kernel that
//! forgets all names would unmount.
//!
//! Two threads of their own, since a call into the kernel may wait: for attributes while an inode is on its way out, which may
//! take writes that this process serves; for names, see above.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::Duration;

use dfs_client::{Ack, Changed};
use dfs_proto::ids::Ino;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::inodes::Inodes;

/// How long names are believed by a kernel that can't forget all at once.
const OLD_KERNEL: Duration = Duration::from_secs(1);
/// How long a directory's lock is waited for: longer than most operations hold it.
const LOCKED: Duration = Duration::from_millis(2);
/// The same of a directory that was being listed so long ago at most. A listing holds the lock for longer, and waits for no other
/// mount; and to forget all names would have its program ask for each one that it has just read.
const LISTED: Duration = Duration::from_millis(20);
/// Between two looks at what is mounted inside.
const MOUNTS_PAUSE: Duration = Duration::from_secs(1);
/// Between two looks whether the kernel has taken in what it was just told.
const TAKING_IN: Duration = Duration::from_micros(50);
/// How often: 100 ms in all, after which the kernel has forgotten the inode and its word is on its way.
const LOOKS: u32 = 2000;

/// A name in a directory.
type DirName = (Ino, Vec<u8>);

/// What the kernel knows of an inode.
#[derive(Clone, Copy, Debug)]
enum Known {
    Attributes(Ino),
    /// Its names, too.
    Directory(Ino),
}

/// The kernel's caches of names and attributes.
pub(crate) trait KernelNames: Send + Sync + 'static {
    /// Attributes are asked for again before they are used. False: the kernel does not know the inode.
    fn forget_attributes(&self, ino: Ino) -> io::Result<bool>;
    /// The same, and the directory is read again. Waits for who is reading it out of the kernel's memory.
    fn forget_directory(&self, dir: Ino) -> io::Result<bool>;
    /// The name is looked up again. Waits for the directory's lock.
    fn forget_name(&self, dir: Ino, name: &[u8]) -> io::Result<()>;
    /// All names are looked up again. Takes no lock; an error where the kernel does not know how.
    fn forget_names(&self) -> io::Result<()>;
}

/// The way to the kernel.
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

/// What is to be forgotten, and who waits for that.
#[derive(Debug)]
struct Job<T> {
    what: Vec<T>,
    done: oneshot::Sender<()>,
}

struct Mounted {
    kernel: Arc<dyn KernelNames>,
    /// It knows how to forget all names.
    is_new: bool,
    /// Whether other file systems are mounted inside ours now.
    submounts: Box<dyn Fn() -> bool + Send + Sync>,
    /// A leaf.
    names: Mutex<Names>,
}

/// How long the kernel believes names.
#[derive(Debug)]
struct Names {
    /// It could be made to forget all at the last look: so it is told them for as long as they are promised.
    forgets_all: bool,
    /// When the last of those that it was told so ends.
    until: Instant,
    /// Of which directory it asked for entries last, and when.
    listed: Option<(Ino, Instant)>,
}

impl Mounted {
    fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has all names looked up again. False where that can't be done, or would unmount something.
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

/// Both ends.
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

/// Has a thread do it; resolves when it is done, or the thread is gone and with it the mount.
async fn ask<T>(thread: &mpsc::Sender<Job<T>>, what: Vec<T>) {
    let (done, waiter) = oneshot::channel();
    if thread.send(Job { what, done }).is_ok() {
        let _ = waiter.await;
    }
}

impl Callbacks {
    /// For how long the kernel may believe a name that is promised for `left`.
    pub(crate) fn name_ttl(&self, left: Duration) -> Duration {
        let names = self.mounted.get().map(Mounted::names);
        let Some(mut names) = names.filter(|names| names.forgets_all) else { return left.min(OLD_KERNEL) };
        names.until = names.until.max(Instant::now() + left);
        left
    }

    /// The kernel asks for entries of the directory, whose lock it holds until it has taken them in.
    pub(crate) fn lists(&self, dir: Ino) {
        if let Some(mounted) = self.mounted.get() {
            mounted.names().listed = Some((dir, Instant::now()));
        }
    }

    /// It was closed. What holds its lock next may be a change that waits for another mount.
    pub(crate) fn listing_ends(&self, dir: Ino) {
        if let Some(mounted) = self.mounted.get() {
            mounted.names().listed.take_if(|(listed, _)| *listed == dir);
        }
    }

    /// Has the attributes asked for again. Waits for no page: requests may wait for this.
    pub(crate) async fn attributes(&self, ino: Ino) {
        ask(&self.attributes, vec![Known::Attributes(ino)]).await;
    }

    /// See [`dfs_client::Upcalls::changed`]; but for pages and sizes.
    pub(crate) fn changed(&self, runtime: &Handle, changed: Changed, done: Ack) {
        // Before there is a mount there is nothing to forget.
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
                // Which names of a directory it knows is not known here. Last, since a name goes only once the kernel has taken in the
                // listings of its directory that are under way.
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

    /// Has names looked up again whose directories an operation has locked that is about to be answered.
    pub(crate) fn doubt(&self, names: Vec<DirName>) {
        if self.mounted.get().is_some_and(|mounted| !mounted.forget_names()) {
            // An old kernel drops them a moment after. The thread is gone only with the mount.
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
    /// Starts the threads. They end with the last [`Callbacks`]. `submounts` says whether other file systems are mounted inside.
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
        // Set once, by the only one who serves.
        let _ = mounted.set(new);
        std::thread::Builder::new().name("attributes".into()).spawn(move || {
            for job in attributes {
                job.what.iter().for_each(|known| forget(&*by_attributes, &inodes, *known));
                // Nobody waits any more when the mount ends.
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
                    // All names were forgotten meanwhile, but a listing that held the lock may have brought them back.
                    mounted.forget_names();
                }
            }
        })?;
        Ok(())
    }
}

/// An answer that the kernel has not taken in yet would bring the inode back as it was.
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
        // Between the end of the mount and the end of this thread.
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
