//! The state of the master link, as a value that tasks can wait for. Waiters wake in arrival order, so that simulations
//! are reproducible. tokio's watch channel wakes them in random order.

use super::Session;
use crate::deadline::wait_until;
use crate::net::LinkId;

/// A snapshot of the link's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct View {
    pub(crate) link: Option<LinkId>,
    pub(crate) incarnation: u64,
    pub(crate) closed: bool,
    /// The master refuses the credential.
    pub(crate) denied: bool,
    /// No link may be dialled, because of a handover.
    pub(crate) frozen: bool,
}

impl Session {
    /// Returns the current state of the link.
    pub(crate) fn view(&self) -> View {
        *self.view.lock()
    }

    pub(super) fn modify_view(&self, change: impl FnOnce(&mut View)) {
        change(&mut self.view.lock());
        self.view_changed.notify_waiters();
    }

    /// Waits until `pick` returns a value for the state of the link, which may be at once.
    pub(crate) fn wait_for<T>(&self, pick: impl Fn(&View) -> Option<T>) -> impl Future<Output = T> {
        wait_until(&self.view_changed, move || pick(&self.view()))
    }
}
