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
use crate::config::Patience;
use crate::inodes::Inodes;
use crate::procfs;
use crate::stats::{Kind, Stats};
pub(super) use interrupts::Interrupts;
use interrupts::Registration;
use parked::{Parked, Started, begin};
use told::Call;

/// The interval at which a waiting caller is checked for signals. Shorter calls are never interrupted.
const CHECK: Duration = Duration::from_secs(1);

/// How much longer than the library's timeout a `soft` mount waits. The library's error is more specific, so this
/// timeout is only a backstop for waits that the library fails to bound.
const GRACE: Duration = Duration::from_secs(5);

/// Runs the operations of one mount.
#[derive(Clone, Debug)]
pub(crate) struct Tasks {
    runtime: Handle,
    patience: Patience,
    parked: Arc<Parked>,
    stats: Arc<Stats>,
    pub(super) retries: Arc<Retries>,
    pub(super) interrupts: Arc<Interrupts>,
}

/// The thread that made a request.
#[derive(Clone, Copy, Debug)]
struct Waiter {
    pid: u32,
    /// The request fills the page cache and may be read-ahead. The kernel never interrupts read-ahead, which outlives
    /// its reader and occupies one of the mount's `max_background` slots.
    fills_pages: bool,
}

impl From<u32> for Waiter {
    fn from(pid: u32) -> Waiter {
        Waiter { pid, fills_pages: false }
    }
}

/// The reason for releasing a caller before its operation has finished.
#[derive(Clone, Copy, Debug)]
enum GaveUp {
    Interrupted,
    TimedOut,
}

impl Tasks {
    /// Creates a runner whose tasks run on `runtime`.
    pub(crate) fn new(runtime: Handle, patience: Patience, stats: Arc<Stats>, inodes: Arc<Inodes>) -> Tasks {
        let parked = Arc::new(Parked::default());
        // Only a task checks for signals, so parked operations become tasks well before the first check is due.
        runtime.spawn(Arc::clone(&parked).resume_old(CHECK / 4));
        Tasks { runtime, patience, parked, stats, retries: Retries::new(inodes), interrupts: Arc::default() }
    }

    /// Runs `operation` for the thread `pid` and passes its result to `respond`.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        pid: u32,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        answer: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_or_undo(pid, operation, answer, drop);
    }

    /// Like [`Tasks::run`], but passes the result to `undo` if it arrives after the caller was released.
    pub(crate) fn run_or_undo<T: Send + 'static>(
        &self,
        pid: u32,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        answer: impl FnOnce(Result<T, Errno>) + Send + 'static,
        undo: impl FnOnce(T) + Send + 'static,
    ) {
        self.run_for(self.patience, pid.into(), operation, answer, Some(undo));
    }

    /// Like [`Tasks::run`], but cancels the operation before the caller is released.
    pub(crate) fn run_or_stop<T: Send + 'static>(
        &self,
        pid: u32,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        answer: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_for(self.patience, pid.into(), operation, answer, None::<fn(T)>);
    }

    /// [`Tasks::run_or_stop`] without the `soft` timeout, for an operation that waits for other applications.
    pub(crate) fn run_patiently<T: Send + 'static>(
        &self,
        pid: u32,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        answer: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_for(Patience::Hard, pid.into(), operation, answer, None::<fn(T)>);
    }

    /// [`Tasks::run`] for a read. One that fills the page cache also ends when its reader has exited.
    pub(crate) fn run_read<T: Send + 'static>(
        &self,
        pid: u32,
        fills_pages: bool,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        answer: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_for(self.patience, Waiter { pid, fills_pages }, operation, answer, Some(drop));
    }

    /// Runs work that continues after the reply was sent. Like an operation, it starts on this thread.
    pub(crate) fn run_on(&self, rest: impl Future<Output = ()> + Send + 'static) {
        self.stats.leave();
        let _entered = self.runtime.enter();
        if let Started::Waits(rest, parking) = begin(Box::pin(trace::carry(Box::pin(rest)))) {
            self.parked.park(parking, rest, &self.runtime);
        }
    }

    fn run_for<T: Send + 'static>(
        &self,
        patience: Patience,
        waiter: Waiter,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
        answer: impl FnOnce(Result<T, Errno>) + Send + 'static,
        undo: Option<impl FnOnce(T) + Send + 'static>,
    ) {
        let _entered = self.runtime.enter();
        let pid = waiter.pid;
        let call = Call { what: Stats::at(), pid };
        let (operation, parking) = match begin(Box::pin(operation)) {
            Started::Done(result) => return answer(result.map_err(|error| call.told(error, &self.retries))),
            Started::Waits(operation, parking) => (operation, parking),
        };
        let (stats, place) = (Arc::clone(&self.stats), self.stats.take_along(pid));
        let registration = self.interrupts.register();
        let retries = Arc::clone(&self.retries);
        let answered = move || place.into_iter().for_each(|place| stats.late_answer(place));
        let rest = async move {
            let mut operation = operation;
            let waited = tokio::select! {
                // Poll the result first: it causes most wake-ups, and then no timer is created.
                biased;
                result = &mut operation => Ok(result),
                reason = let_go(waiter, call.what.map(|what| what.kind), &registration, patience) => Err(reason),
            };
            match waited {
                Ok(result) => {
                    answer(result.map_err(|error| call.told(error, &retries)));
                    answered();
                }
                Err(reason) => {
                    let rest = undo.map(|undo| (undo, operation));
                    answer(Err(reason.code()));
                    answered();
                    if let Some((undo, operation)) = rest
                        && let Ok(late) = operation.await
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
    fn is_released(self, kind: Option<Kind>, registration: &Registration, waited: Duration) -> bool {
        let Waiter { pid, fills_pages } = self;
        // A request gets one interrupt at most, so a later SIGKILL must be polled for.
        if procfs::killed(pid) || fills_pages && procfs::has_exited(pid) {
            return true;
        }
        // A failed page fault would raise SIGBUS instead of running the handler.
        let Some(kind) = kind.filter(|_| !(fills_pages && procfs::in_page_fault(pid))) else { return false };
        let signals = procfs::deliverable_signals(pid);
        let signalled = registration.is_interrupted() || fills_pages && signals.is_some();
        if signalled && interrupts::ends_call(kind, signals, waited) {
            registration.note_signalled(pid);
            return true;
        }
        registration.follows_signal(pid, kind)
    }
}

/// Resolves when the caller must stop waiting.
async fn let_go(
    waiter: Waiter,
    kind: Option<Kind>,
    registration: &Registration,
    patience: Patience,
) -> GaveUp {
    let released = async {
        let since = tokio::time::Instant::now();
        loop {
            let follows = kind.is_some_and(|kind| registration.follows_signal(waiter.pid, kind));
            tokio::time::sleep(if follows { CHECK / 4 } else { CHECK }).await;
            if waiter.is_released(kind, registration, since.elapsed()) {
                return GaveUp::Interrupted;
            }
        }
    };
    match patience {
        Patience::Hard => released.await,
        Patience::Soft { timeo } => {
            tokio::time::timeout(timeo + GRACE, released).await.unwrap_or(GaveUp::TimedOut)
        }
    }
}

impl GaveUp {
    fn code(self) -> Errno {
        match self {
            GaveUp::Interrupted => Errno::EINTR,
            GaveUp::TimedOut => Errno::ETIMEDOUT,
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
    async fn a_soft_mount_lets_go_and_undoes_what_came_late() {
        let patience = Patience::Soft { timeo: Duration::from_secs(2) };
        let tasks = Tasks::new(Handle::current(), patience, Arc::default(), Arc::new(Inodes::new()));
        let (answers, answered) = mpsc::channel();
        let (undone, undo) = tokio::sync::oneshot::channel();
        let slow = async {
            tokio::time::sleep(Duration::from_secs(60)).await;
            Ok(7)
        };
        let answer = move |result: Result<i32, Errno>| answers.send(result).unwrap();
        tasks.run_or_undo(0, slow, answer, move |late| undone.send(late).unwrap());
        assert_eq!(undo.await.unwrap(), 7);
        assert_eq!(answered.recv().unwrap(), Err(Errno::ETIMEDOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_to_stop_has_stopped_when_the_program_is_let_go() {
        let patience = Patience::Soft { timeo: Duration::from_secs(2) };
        let tasks = Tasks::new(Handle::current(), patience, Arc::default(), Arc::new(Inodes::new()));
        let alive = Arc::new(());
        let (answers, answered) = tokio::sync::oneshot::channel();
        let seen = Arc::downgrade(&alive);
        let slow = async move {
            tokio::time::sleep(Duration::from_secs(60)).await;
            drop(alive);
            Ok(())
        };
        let answer = move |result: Result<(), Errno>| answers.send((result, seen.strong_count())).unwrap();
        tasks.run_or_stop(0, slow, answer);
        assert_eq!(answered.await.unwrap(), (Err(Errno::ETIMEDOUT), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hard_mount_waits() {
        let tasks = Tasks::new(Handle::current(), Patience::Hard, Arc::default(), Arc::new(Inodes::new()));
        let (answers, answered) = tokio::sync::oneshot::channel();
        let slow = async {
            tokio::time::sleep(Duration::from_secs(86_400)).await;
            Err::<(), Error>(Error::NoSpace)
        };
        tasks.run(std::process::id(), slow, |result| answers.send(result).unwrap());
        assert_eq!(answered.await.unwrap(), Err(Errno::ENOSPC));
    }

    #[tokio::test(start_paused = true)]
    async fn what_goes_on_after_an_answer_comes_to_its_end() {
        let tasks = Tasks::new(Handle::current(), Patience::Hard, Arc::default(), Arc::new(Inodes::new()));
        let (ends, ended) = tokio::sync::oneshot::channel();
        tasks.run_on(async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            ends.send(()).unwrap();
        });
        ended.await.unwrap();
    }

    #[test]
    fn a_panic_stays_in_the_handler() {
        guarded(|| panic!("expected by this test"));
    }
}
