//! Many calls at once: one system call for each connection, and one wake-up of its peer.

use std::cell::RefCell;

use super::outbox::Cork;
use super::{CallError, Conn};
use crate::frame::wire::WireFrame;

thread_local! {
    /// Within [`together`]: the connections that were called on.
    static CALLED: RefCell<Option<Vec<Conn>>> = const { RefCell::new(None) };
}

/// Sends what waits, also after a panic.
struct Gathering {
    outer: Option<Vec<Conn>>,
}

impl Drop for Gathering {
    fn drop(&mut self) {
        for conn in CALLED.replace(self.outer.take()).into_iter().flatten() {
            conn.inner.after(conn.inner.outbox.flush());
        }
    }
}

/// Does all of `calls`; the requests that it begins on this thread leave at its end, those of one connection together.
pub fn together(calls: impl FnOnce()) {
    let _gathering = Gathering { outer: CALLED.replace(Some(Vec::new())) };
    calls();
}

/// Sends a call's request: at once, unless that is within [`together`].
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
