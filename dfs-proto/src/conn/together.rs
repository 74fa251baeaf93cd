//! Batches frames, so that each connection needs one system call and its peer one wake-up.

use std::cell::RefCell;

use super::outbox::Cork;
use super::{CallError, Conn};
use crate::frame::wire::WireFrame;

thread_local! {
    /// Inside [`together`], the connections that have corked requests.
    static CALLED: RefCell<Option<Corked>> = const { RefCell::new(None) };
}

/// Connections whose frames are queued in order, but not written. Dropping it writes them, on any thread.
#[derive(Debug, Default)]
pub struct Corked(Vec<Conn>);

impl Corked {
    /// Holds back what this thread sends on `conn` while the returned guard lives.
    #[must_use]
    pub fn cork(&mut self, conn: &Conn) -> impl Sized + use<> {
        // A repeated entry finds nothing to write, which is cheaper than a search among thousands.
        if self.0.last().is_none_or(|last| last.id() != conn.id()) {
            self.0.push(conn.clone());
        }
        Cork::new(conn.id())
    }
}

impl Drop for Corked {
    fn drop(&mut self) {
        for conn in &self.0 {
            conn.inner.handle_outcome(conn.inner.outbox.flush());
        }
    }
}

/// Flushes the corked requests on drop, even after a panic.
struct FlushGuard {
    outer: Option<Corked>,
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        drop(CALLED.replace(self.outer.take()));
    }
}

/// Runs `calls`, and holds back the requests that it starts on this thread until it returns. Each connection's requests
/// are then written together.
pub fn together(calls: impl FnOnce()) {
    let _guard = FlushGuard { outer: CALLED.replace(Some(Corked::default())) };
    calls();
}

/// Sends a call's request, or corks it inside [`together`].
pub(super) fn send(conn: &Conn, frame: WireFrame) -> Result<(), CallError> {
    let _cork = CALLED.with_borrow_mut(|called| called.as_mut().map(|called| called.cork(conn)));
    conn.inner.send(frame)
}
