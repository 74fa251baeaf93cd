//! Runs operations that cannot complete at once, so that every request gets exactly one reply, in time.
//!
//! The kernel keeps a caller waiting until it has a reply, even after SIGKILL. The caller is released here when it was
//! killed, when a signal ends its call ([`interrupts`]), or when a `soft` mount times out. The operation still runs to
//! completion, so its effect is unknown to the caller, as on NFS. A write is cancelled instead, because it could
//! overwrite a later write.
//!
//! An operation starts on the thread that read its request. Most operations begin by sending an RPC, and a handoff to
//! another thread before that would cost as much as the RPC's trip to the server. An operation that must wait is kept
//! in [`parked`] and resumes on the runtime.
//!
//! A panic in an operation or a handler causes EIO, which fuser sends for a dropped reply. The mount keeps running,
//! because exiting would lose the buffered writes of all other applications. Operations share only maps whose locks are
//! held just for map operations, so a panic elsewhere leaves none of them half updated.

mod interrupts;
mod parked;
mod released;
mod told;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use dfs_client::Error;
use dfs_client::fs::common::errno;
use dfs_proto::trace;
use fuser::Errno;
use tokio::runtime::Handle;

use super::retries::Retries;
use crate::config::RetryMode;
use crate::inodes::Inodes;
use crate::procfs;
use crate::stats::{Kind, Stats};
pub(super) use interrupts::Interrupts;
use interrupts::Registration;
use parked::{Parked, Started, begin};
pub(super) use released::{caller_waits, uncancellable};
use told::Call;

/// The interval at which a waiting caller is checked for signals. Shorter calls are never interrupted.
const CHECK: Duration = Duration::from_secs(1);

/// How much longer than the library's timeout a `soft` mount waits. The library's error is more specific, so this
/// timeout is only a backstop for waits that the library fails to bound.
const GRACE: Duration = Duration::from_secs(5);

/// Runs the operations of one mount.
pub(crate) struct Tasks {
    runtime: Handle,
    retry_mode: RetryMode,
    parked: Arc<Parked>,
    stats: Arc<Stats>,
    pub(super) retries: Arc<Retries>,
    pub(super) interrupts: Arc<Interrupts>,
    /// Each operation that waits holds a clone of one of these. Lock waits are apart, because a successor can repeat them.
    in_progress: Arc<[Arc<()>; 2]>,
}

/// The thread that made a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiter {
    pub(super) pid: u32,
    /// The request fills the page cache and may be read-ahead. The kernel never interrupts read-ahead, which outlives
    /// its reader and occupies one of the mount's `max_background` slots. It therefore also ends when its reader has exited.
    pub(super) fills_pages: bool,
    /// The request waits for another application's lock, so a `soft` mount's timeout does not apply.
    pub(super) awaits_lock: bool,
    /// The operation limits its own wait, so that timeout does not apply either.
    pub(super) has_own_timeout: bool,
}

impl From<u32> for Waiter {
    fn from(pid: u32) -> Waiter {
        Waiter { pid, fills_pages: false, awaits_lock: false, has_own_timeout: false }
    }
}

impl Tasks {
    /// Creates a runner whose tasks run on `runtime`.
    pub(crate) fn new(
        runtime: Handle,
        retry_mode: RetryMode,
        stats: Arc<Stats>,
        inodes: Arc<Inodes>,
    ) -> Tasks {
        let (parked, retries) = (Arc::new(Parked::default()), Retries::new(inodes));
        // Only a task checks for signals, so parked operations become tasks well before the first check is due.
        runtime.spawn(Arc::clone(&parked).resume_old(CHECK / 4));
        let (interrupts, in_progress) = Default::default();
        Tasks { runtime, retry_mode, parked, stats, retries, interrupts, in_progress }
    }

    /// Returns the number of operations that have not ended, apart from [`Tasks::lock_waits`].
    pub(crate) fn in_progress(&self) -> usize {
        Arc::strong_count(&self.in_progress[0]) - 1
    }

    pub(crate) fn lock_waits(&self) -> usize {
        Arc::strong_count(&self.in_progress[1]) - 1
    }

    /// Runs `operation` for a thread and passes its result to `respond`.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        waiter: impl Into<Waiter>,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        respond: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_or_undo(waiter, operation, respond, drop);
    }

    /// Like [`Tasks::run`], but passes the result to `undo` if it arrives after the caller was released.
    pub(crate) fn run_or_undo<T: Send + 'static>(
        &self,
        waiter: impl Into<Waiter>,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        respond: impl FnOnce(Result<T, Errno>) + Send + 'static,
        undo: impl FnOnce(T) + Send + 'static,
    ) {
        self.run_for(waiter.into(), operation, respond, Some(undo));
    }

    /// Like [`Tasks::run`], but cancels the operation before the caller is released.
    pub(crate) fn run_or_cancel<T: Send + 'static>(
        &self,
        waiter: impl Into<Waiter>,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        respond: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_for(waiter.into(), operation, respond, None::<fn(T)>);
    }

    /// Runs work that continues after the reply was sent. Like an operation, it starts on this thread.
    pub(crate) fn run_after_reply(&self, rest: impl Future<Output = ()> + Send + 'static) {
        self.stats.leave();
        let _entered = self.runtime.enter();
        if let Started::Waits(rest, parking) = begin(Box::pin(trace::carry(Box::pin(rest)))) {
            self.parked.park(parking, rest, &self.runtime);
        }
    }

    fn run_for<T: Send + 'static>(
        &self,
        waiter: Waiter,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        respond: impl FnOnce(Result<T, Errno>) + Send + 'static,
        undo: Option<impl FnOnce(T) + Send + 'static>,
    ) {
        let _entered = self.runtime.enter();
        let pid = waiter.pid;
        let call = Call { request: Stats::current(), pid };
        let (operation, parking) = match begin(Box::pin(operation)) {
            Started::Done(result) => {
                return respond(result.map_err(|error| call.report(error, &self.retries)));
            }
            Started::Waits(operation, parking) => (operation, parking),
        };
        let (stats, deferred) = (Arc::clone(&self.stats), self.stats.defer(pid));
        let registration = self.interrupts.register();
        let retry_mode =
            if waiter.awaits_lock || waiter.has_own_timeout { RetryMode::Hard } else { self.retry_mode };
        let retries = Arc::clone(&self.retries);
        let replied = move || deferred.into_iter().for_each(|deferred| stats.finish_deferred(deferred));
        let in_progress = Arc::clone(&self.in_progress[usize::from(waiter.awaits_lock)]);
        let rest = async move {
            let _in_progress = in_progress;
            let mut operation = operation;
            let waited = tokio::select! {
                // Poll the result first: it causes most wake-ups, and then no timer is created.
                biased;
                result = &mut operation => Ok(result),
                code = wait_for_release(waiter, call.request.map(|request| request.kind), &registration, retry_mode) => Err(code),
            };
            match waited {
                Ok(result) => {
                    respond(result.map_err(|error| call.report(error, &retries)));
                    replied();
                }
                Err(code) => {
                    let rest = undo.map(|undo| (undo, operation));
                    respond(Err(code));
                    replied();
                    if let Some((undo, operation)) = rest
                        && let Ok(late) = released::finish(operation).await
                    {
                        undo(late);
                    }
                }
            }
        };
        self.parked.park(parking, Box::pin(trace::carry(rest)), &self.runtime);
    }
}

impl Waiter {
    /// Returns whether a signal, or the thread's exit, ends a request that has waited this long.
    async fn is_released(self, kind: Option<Kind>, registration: &Registration, waited: Duration) -> bool {
        let Waiter { pid, fills_pages, .. } = self;
        // A request gets one interrupt at most, so a later SIGKILL must be polled for.
        if procfs::killed(pid) || fills_pages && procfs::has_exited(pid) {
            // An invalidation by a killed predecessor writes back the mapped pages of applications that are still running.
            return !procfs::has_name(pid, crate::page_cache::notify::THREAD_NAME);
        }
        // A failed page fault would raise SIGBUS instead of running the handler.
        let may_be_fault = fills_pages && Box::pin(procfs::blocking::may_be_in_page_fault(pid)).await;
        let Some(kind) = kind.filter(|_| !may_be_fault) else { return false };
        let signals = procfs::deliverable_signals(pid);
        let signalled = registration.is_interrupted() || fills_pages && signals.is_some();
        if signalled && interrupts::ends_call(kind, signals, waited) {
            registration.note_signalled(pid);
            return true;
        }
        registration.follows_signal(pid, kind)
    }
}

/// Resolves with an errno when the caller must stop waiting.
async fn wait_for_release(
    waiter: Waiter,
    kind: Option<Kind>,
    registration: &Registration,
    retry_mode: RetryMode,
) -> Errno {
    let released = async {
        let since = tokio::time::Instant::now();
        loop {
            let follows = kind.is_some_and(|kind| registration.follows_signal(waiter.pid, kind));
            tokio::time::sleep(if follows { CHECK / 4 } else { CHECK }).await;
            if waiter.is_released(kind, registration, since.elapsed()).await {
                return Errno::EINTR;
            }
        }
    };
    match retry_mode {
        RetryMode::Hard => released.await,
        RetryMode::Soft { timeo } => {
            tokio::time::timeout(timeo + GRACE, released).await.unwrap_or(Errno::ETIMEDOUT)
        }
    }
}

/// Returns the errno of a failed operation.
pub(crate) fn code(error: Error) -> Errno {
    Errno::from_i32(errno(error.status()))
}

/// Runs a handler on a fuser thread, and catches a panic so that the thread survives.
pub(crate) fn guarded(handler: impl FnOnce()) {
    // The panic hook has logged the panic. Dropping the handler's reply has sent EIO.
    drop(catch_unwind(AssertUnwindSafe(handler)));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn soft_mount_times_out_and_undoes_the_late_result() {
        let retry_mode = RetryMode::Soft { timeo: Duration::from_secs(2) };
        let tasks = Tasks::new(Handle::current(), retry_mode, Arc::default(), Arc::new(Inodes::new()));
        let (replies, replied) = mpsc::channel();
        let (undone, undo) = tokio::sync::oneshot::channel();
        let slow = async {
            tokio::time::sleep(Duration::from_secs(60)).await;
            Ok(7)
        };
        let respond = move |result: Result<i32, Errno>| replies.send(result).unwrap();
        tasks.run_or_undo(0, slow, respond, move |late| undone.send(late).unwrap());
        assert_eq!(undo.await.unwrap(), 7);
        assert_eq!(replied.recv().unwrap(), Err(Errno::ETIMEDOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn operation_is_cancelled_before_the_caller_is_released() {
        let retry_mode = RetryMode::Soft { timeo: Duration::from_secs(2) };
        let tasks = Tasks::new(Handle::current(), retry_mode, Arc::default(), Arc::new(Inodes::new()));
        let alive = Arc::new(());
        let (replies, replied) = tokio::sync::oneshot::channel();
        let seen = Arc::downgrade(&alive);
        let slow = async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            drop(alive);
            Ok(())
        };
        let respond = move |result: Result<(), Errno>| replies.send((result, seen.strong_count())).unwrap();
        tasks.run_or_cancel(0, slow, respond);
        assert_eq!(replied.await.unwrap(), (Err(Errno::ETIMEDOUT), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn hard_mount_never_times_out() {
        let tasks = Tasks::new(Handle::current(), RetryMode::Hard, Arc::default(), Arc::new(Inodes::new()));
        let (replies, replied) = tokio::sync::oneshot::channel();
        let slow = async {
            tokio::time::sleep(Duration::from_secs(86_400)).await;
            Err::<(), Error>(Error::NoSpace)
        };
        tasks.run(std::process::id(), slow, |result| replies.send(result).unwrap());
        assert_eq!(replied.await.unwrap(), Err(Errno::ENOSPC));
    }

    #[tokio::test(start_paused = true)]
    async fn work_after_the_reply_runs_to_completion() {
        let tasks = Tasks::new(Handle::current(), RetryMode::Hard, Arc::default(), Arc::new(Inodes::new()));
        let (ends, ended) = tokio::sync::oneshot::channel();
        tasks.run_after_reply(async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            ends.send(()).unwrap();
        });
        ended.await.unwrap();
    }

    #[test]
    fn handler_panic_is_caught() {
        guarded(|| panic!("expected by this test"));
    }
}
