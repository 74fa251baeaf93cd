//! A thread that keeps files open on a mount and runs a test's calls on them.
//!
//! It has its own descriptor table. Otherwise every process that a test starts would flush these files, and would wait
//! for the cluster.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use dfs_tests::real::threads;

/// A call that takes longer hangs.
const LIMIT: Duration = Duration::from_secs(60);

type Call<S> = Box<dyn FnOnce(&mut S) + Send>;

/// A thread with state `S`, which it drops when this value is dropped.
pub(super) struct Application<S>(Sender<Call<S>>);

/// The result of a call that has begun.
pub(super) struct Pending<T>(Receiver<T>);

impl<S: 'static> Application<S> {
    /// Returns once `open` has made the state.
    #[track_caller]
    pub(super) fn start(open: impl FnOnce() -> S + Send + 'static) -> Application<S> {
        let (calls, queue) = channel::<Call<S>>();
        let serve = move || {
            let mut state = open();
            queue.into_iter().for_each(|call| call(&mut state));
        };
        threads::spawn("application".to_owned(), serve).unwrap();
        let application = Application(calls);
        application.run(|_| ());
        application
    }

    pub(super) fn begin<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut S) -> T + Send + 'static,
    ) -> Pending<T> {
        let (result, pending) = channel();
        // If the thread has panicked, `Pending::finish` reports it.
        drop(self.0.send(Box::new(move |state| drop(result.send(call(state))))));
        Pending(pending)
    }

    #[track_caller]
    pub(super) fn run<T: Send + 'static>(&self, call: impl FnOnce(&mut S) -> T + Send + 'static) -> T {
        self.begin(call).finish()
    }
}

/// Begins a call in an application of its own.
pub(super) fn begin<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Pending<T> {
    Application::start(|| ()).begin(|()| call())
}

impl<T> Pending<T> {
    #[track_caller]
    pub(super) fn finish(self) -> T {
        self.0.recv_timeout(LIMIT).expect("the call neither hangs nor panics")
    }

    /// Returns whether the call is still running after `time`. If not, its result is lost.
    pub(super) fn is_blocked_for(&self, time: Duration) -> bool {
        self.0.recv_timeout(time).err() == Some(RecvTimeoutError::Timeout)
    }
}
