//! Parks operations that were first polled on the reader thread and now wait. They have no task until they are woken,
//! usually by the awaited reply on a runtime thread.
//!
//! Invariant: a parked operation resumes as a task when its waker is woken, or at the latest when
//! [`Parked::resume_old`] finds it older than the given age.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// The remainder of an operation.
type Rest = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The result of the first poll.
pub(super) enum Started<F: Future> {
    Done(F::Output),
    Waits(Pin<Box<F>>, Arc<Parking>),
}

/// The slot and waker of one operation.
#[derive(Default)]
pub(super) struct Parking {
    slot: Mutex<Slot>,
}

#[derive(Default)]
enum Slot {
    /// The first poll has not finished.
    #[default]
    Empty,
    /// Woken before there was anything to resume.
    Woken,
    Waits(Rest, Handle),
    /// The operation has resumed as a task.
    Gone,
}

/// All parked operations.
#[derive(Default)]
pub(super) struct Parked {
    /// Oldest first. Operations that have resumed leave dead references.
    queue: Mutex<VecDeque<(Instant, Weak<Parking>)>>,
}

/// Polls the operation once on this thread. Must be called within the runtime's context.
pub(super) fn begin<F: Future>(mut operation: Pin<Box<F>>) -> Started<F> {
    let parking = Arc::new(Parking::default());
    let waker = Waker::from(Arc::clone(&parking));
    match operation.as_mut().poll(&mut Context::from_waker(&waker)) {
        Poll::Ready(output) => Started::Done(output),
        Poll::Pending => Started::Waits(operation, parking),
    }
}

impl Parking {
    fn resume(&self) {
        let mut slot = self.slot.lock();
        match std::mem::replace(&mut *slot, Slot::Gone) {
            Slot::Empty | Slot::Woken => *slot = Slot::Woken,
            Slot::Waits(rest, runtime) => {
                drop(slot);
                runtime.spawn(rest);
            }
            Slot::Gone => {}
        }
    }
}

impl Wake for Parking {
    fn wake(self: Arc<Self>) {
        self.resume();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.resume();
    }
}

impl Parked {
    /// Parks the remainder of an operation until it is woken.
    pub(super) fn park(&self, parking: Arc<Parking>, rest: Rest, runtime: &Handle) {
        let before = std::mem::replace(&mut *parking.slot.lock(), Slot::Waits(rest, runtime.clone()));
        if matches!(before, Slot::Woken) {
            parking.resume();
        } else {
            self.queue.lock().push_back((Instant::now(), Arc::downgrade(&parking)));
        }
    }

    /// Resumes operations that have waited for `age`, in an endless loop. Only a task can also check for signals and
    /// timeouts.
    pub(super) async fn resume_old(self: Arc<Self>, age: Duration) {
        loop {
            tokio::time::sleep(age).await;
            let now = Instant::now();
            let pop_old = || self.queue.lock().pop_front_if(|(since, _)| now.duration_since(*since) >= age);
            for parking in std::iter::from_fn(pop_old).filter_map(|(_, old)| old.upgrade()) {
                parking.resume();
            }
        }
    }
}
