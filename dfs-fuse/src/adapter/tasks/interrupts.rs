//! Tracks FUSE_INTERRUPT and decides which signals end a call that waits for the cluster.
//!
//! The kernel sends an interrupt for any signal, but a reply cannot restart the call as SA_RESTART requires. Programs
//! do not expect EINTR from a filesystem, so routine signals such as SIGCHLD and SIGURG must not fail a call.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::RequestId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::adapter::appends::reader_index;
use crate::saved::{Entry, Record, Saved};
use crate::stats::{Effect, Kind};

/// A wait this long is an outage: it outlasts the failover from a dead chunk server.
const OUTAGE: Duration = Duration::from_secs(15);

/// For this long after a signal has ended a call, the same thread's read-only calls do not wait for the cluster
/// either. A shell's `cd`, for example, tries several calls before it acts on Ctrl-C.
const AFTERMATH: Duration = Duration::from_secs(5);

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// Signals that ask a program to stop.
const STOP: u64 = bit(libc::SIGINT) | bit(libc::SIGQUIT) | bit(libc::SIGTERM);
/// Signals that mean a timeout or a hangup to some programs, and a progress tick or a reload to others.
const AMBIGUOUS: u64 = bit(libc::SIGALRM) | bit(libc::SIGHUP);

thread_local! {
    /// The request that this thread is dispatching.
    static CURRENT: Cell<u64> = const { Cell::new(0) };
}

/// The requests that are waiting, and whether each was interrupted.
#[derive(Debug, Default)]
pub(crate) struct Interrupts {
    waiting: Mutex<BTreeMap<u64, bool>>,
    changed: Notify,
    /// Threads whose call a signal has ended, and when.
    signalled: Mutex<BTreeMap<u32, Instant>>,
    /// Set if a successor must find the unanswered requests by itself.
    saved: OnceLock<Saved>,
}

/// Keeps a request in [`Interrupts`] until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    interrupts: Arc<Interrupts>,
    request: u64,
    _record: Option<Record>,
}

impl Interrupts {
    /// Records the request that this thread is about to dispatch.
    pub(crate) fn dispatching(&self, request: u64) {
        CURRENT.set(request);
        if let Some(saved) = self.saved.get() {
            saved.note_request(reader_index().unwrap_or(0), request);
        }
    }

    /// Returns the request that this thread is dispatching.
    pub(crate) fn current() -> u64 {
        CURRENT.get()
    }

    /// Records the requests from now on, for a kernel that cannot resend them after a crash.
    pub(crate) fn record_in(&self, saved: Saved) {
        _ = self.saved.set(saved);
    }

    /// Marks a request as interrupted. If its handler has not registered it yet, fuser calls again afterwards.
    pub(crate) fn interrupt(&self, request: RequestId) {
        if let Some(interrupted) = self.waiting.lock().get_mut(&request.0) {
            *interrupted = true;
        }
        self.changed.notify_waiters();
    }

    /// Returns a future that resolves when any signal interrupts the request being dispatched.
    pub(crate) fn any_signal(self: &Arc<Self>) -> impl Future<Output = ()> + Send + use<> {
        let (interrupts, request) = (Arc::clone(self), CURRENT.get());
        async move {
            loop {
                let changed = interrupts.changed.notified();
                if interrupts.is_interrupted(request) {
                    return;
                }
                changed.await;
            }
        }
    }

    pub(super) fn register(self: &Arc<Self>) -> Registration {
        let request = CURRENT.get();
        self.waiting.lock().insert(request, false);
        let _record = self.saved.get().and_then(|saved| saved.add(Entry::Request { id: request }, 0));
        Registration { interrupts: Arc::clone(self), request, _record }
    }

    fn is_interrupted(&self, request: u64) -> bool {
        self.waiting.lock().get(&request) == Some(&true)
    }
}

impl Registration {
    /// Records that a signal has ended this thread's call.
    pub(super) fn note_signalled(&self, pid: u32) {
        self.signalled().insert(pid, Instant::now());
    }

    /// Returns whether the call is read-only and follows one that a signal ended within [`AFTERMATH`].
    pub(super) fn follows_signal(&self, pid: u32, kind: Kind) -> bool {
        pid != 0 && kind.effect() == Effect::ReadOnly && self.signalled().contains_key(&pid)
    }

    fn signalled(&self) -> MutexGuard<'_, BTreeMap<u32, Instant>> {
        let mut threads = self.interrupts.signalled.lock();
        threads.retain(|_, at| at.elapsed() < AFTERMATH);
        threads
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupts.is_interrupted(self.request)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.interrupts.waiting.lock().remove(&self.request);
    }
}

/// Returns whether handled signals end a call that has waited this long. `signals` is `None` for a hidden caller.
pub(super) fn ends_call(kind: Kind, signals: Option<u64>, waited: Duration) -> bool {
    let outage = waited >= OUTAGE;
    let Some(signals) = signals else { return outage };
    let stops = signals & STOP != 0;
    match kind {
        // Databases treat a failed sync as fatal, and PostgreSQL requests checkpoints with SIGINT.
        Kind::Fsync | Kind::Fsyncdir | Kind::Flush => stops && outage,
        _ => stops || outage && signals & AMBIGUOUS != 0 && kind.effect() == Effect::ReadOnly,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_end_calls_by_kind_and_duration() {
        for (kind, signal, expected) in [
            (Kind::Mkdir, Some(libc::SIGINT), [true, true]),
            (Kind::Fsync, Some(libc::SIGINT), [false, true]),
            (Kind::Read, Some(libc::SIGALRM), [false, true]),
            (Kind::Write, Some(libc::SIGALRM), [false, false]),
            (Kind::Read, Some(libc::SIGCHLD), [false, false]),
            (Kind::Write, None, [false, true]),
        ] {
            let ends = [14, 15].map(|seconds| ends_call(kind, signal.map(bit), Duration::from_secs(seconds)));
            assert_eq!(ends, expected, "{kind:?} {signal:?}");
        }
    }
}
