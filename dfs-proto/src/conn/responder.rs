//! The handle that sends exactly one reply to a request.

use tokio::time::Instant;

use crate::admin::Side;
use crate::conn::Conn;
use crate::conn::flight::Entry;
use crate::frame::{Frame, Outgoing};
use crate::header::{CallId, Flags};
use crate::request::Op;
use crate::status::Status;

/// Replies to one request, from any thread. If it is dropped unused, it sends [`Status::Io`], so that the caller does
/// not wait in vain. For a one-way request it sends nothing.
#[must_use]
#[derive(Debug)]
pub struct Responder {
    pending: Option<PendingRequest>,
}

#[derive(Debug)]
struct PendingRequest {
    conn: Conn,
    op: Op,
    call: CallId,
    /// The request's share of the connection's limit on bytes being served.
    bytes: usize,
    one_way: bool,
    /// The request's slot in the connection's table.
    slot: usize,
}

impl Responder {
    pub(crate) fn new(conn: Conn, frame: &Frame, bytes: usize) -> Responder {
        let header = &frame.header;
        let slot =
            conn.inner.serving_now.begin(Entry::new(header.op, &frame.meta, Instant::now(), header.trace()));
        let one_way = header.flags.contains(Flags::ONE_WAY);
        Responder {
            pending: Some(PendingRequest { conn, op: header.op, call: header.call, bytes, one_way, slot }),
        }
    }

    /// Sends the reply without blocking. The reply is queued if the socket is full, and dropped if the connection is
    /// broken.
    pub fn send(mut self, out: Outgoing) {
        if let Some(pending) = self.pending.take() {
            pending.finish(out);
        }
    }

    /// Sends an error.
    pub fn fail(mut self, status: Status, detail: &str) {
        if let Some(pending) = self.pending.take() {
            let out = Outgoing::failure(pending.op, status, detail);
            pending.finish(out);
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if let Some(pending) = self.pending.take() {
            if !pending.one_way {
                log::warn!(
                    op:? = pending.op, peer:% = pending.conn.peer().addr;
                    "a request was dropped without a reply"
                );
            }
            let out = Outgoing::failure(pending.op, Status::Io, "the request was dropped without a reply");
            pending.finish(out);
        }
    }
}

impl PendingRequest {
    fn finish(self, out: Outgoing) {
        let inner = &self.conn.inner;
        inner.done_serving(self.bytes);
        if let Some(entry) = inner.serving_now.end(self.slot) {
            entry.complete(Side::Serves, &inner.peer);
        }
        if !self.one_way {
            self.conn.inner.send_reply(self.op, self.call, out);
        }
    }
}
