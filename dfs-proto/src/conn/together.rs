//! Batches calls, so that each connection needs one system call and its peer one wake-up.

use std::cell::RefCell;

use super::outbox::Cork;
use super::{CallError, Conn};
use crate::frame::wire::WireFrame;

thread_local! {
    /// Inside [`together`], the connections that have corked requests.
    static CALLED: RefCell<Option<Vec<Conn>>> = const { RefCell::new(None) };
}

/// Flushes the corked requests on drop, even after a panic.
struct FlushGuard {
    outer: Option<Vec<Conn>>,
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        for conn in CALLED.replace(self.outer.take()).into_iter().flatten() {
            conn.inner.handle_outcome(conn.inner.outbox.flush());
        }
    }
}

/// Runs `calls`, and holds back the requests that it starts on this thread until it returns. Each connection's requests
/// are then written together.
pub fn together(calls: impl FnOnce()) {
    let _guard = FlushGuard { outer: CALLED.replace(Some(Vec::new())) };
    calls();
}

/// Sends a call's request, or corks it inside [`together`].
pub(super) fn send(conn: &Conn, frame: WireFrame) -> Result<(), CallError> {
    let _cork = CALLED.with_borrow_mut(|called| {
        let called = called.as_mut()?;
        if called.iter().all(|known| known.id() != conn.id()) {
            called.push(conn.clone());
        }
        Some(Cork::new(conn.id()))
    });
    conn.inner.send(frame)
}
