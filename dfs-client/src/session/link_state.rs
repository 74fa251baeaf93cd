//! The state of the master link, as a value that tasks can wait for. Waiters wake in arrival order, so that simulations
//! are reproducible. tokio's watch channel wakes them in random order.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::net::LinkId;

/// A snapshot of the link's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct View {
    pub(crate) link: Option<LinkId>,
    pub(crate) incarnation: u64,
    pub(crate) closed: bool,
    /// The master refuses the credential.
    pub(crate) denied: bool,
    /// No link may be dialled, because of a handover.
    pub(crate) frozen: bool,
}

/// A [`View`] that can be waited for.
#[derive(Debug)]
pub(super) struct Watched {
    view: Mutex<View>,
    changed: Notify,
}

impl Watched {
    pub(super) fn new(view: View) -> Watched {
        Watched { view: Mutex::new(view), changed: Notify::new() }
    }

    pub(super) fn get(&self) -> View {
        *self.view.lock()
    }

    pub(super) fn modify(&self, change: impl FnOnce(&mut View)) {
        change(&mut self.view.lock());
        self.changed.notify_waiters();
    }

    /// Waits until `pick` returns a value, which may be at once.
    pub(super) async fn wait<T>(&self, pick: impl Fn(&View) -> Option<T>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // From here on no change is missed.
            changed.as_mut().enable();
            if let Some(found) = pick(&self.get()) {
                return found;
            }
            changed.await;
        }
    }
}
