//! The tasks of a connection:
//! - the reader receives frames and dispatches them;
//! - the flusher writes the frames that remained queued when the socket was full;
//! - the sweeper fails overdue calls.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep_until, timeout};

use crate::conn::calls::Sweep;
use crate::conn::flight::in_flight;
use crate::conn::outbox::{Cork, SendOutcome, Waiter};
use crate::conn::stream::ReadHalf;
use crate::conn::{Conn, Handler, Inner, Responder, tcp_stats};
use crate::frame::{Decoder, Frame, Outgoing};
use crate::header::{CallId, Flags, FrameError};
use crate::request::Op;
use crate::request::columns::callers;
use crate::security::{self, Authn};
use crate::status::Status;
use crate::{previous, trace};

/// A peer that reads nothing for this long is dead, or deadlocked with this process.
const STALL_MAX: Duration = Duration::from_secs(30);
/// The time that a refused peer has to read the reason before the socket is closed.
pub(super) const LINGER: Duration = Duration::from_secs(1);
/// The most bytes to discard from a refused peer. Closing with unread input would reset the connection before the peer
/// has read the reason.
const LINGER_BYTES: usize = 4 << 20;

/// Frames that a peer without a credential may send. A join takes two.
const JOINER_FRAMES_MAX: u32 = 8;

/// The state of the reader task.
pub(crate) struct Reader {
    pub(crate) conn: Conn,
    pub(crate) read: ReadHalf,
    pub(crate) decoder: Decoder,
    pub(crate) handler: Arc<dyn Handler>,
    /// Frames received from a joiner.
    pub(crate) joiner_frames: u32,
    /// The peer was refused as too old, which is logged once.
    pub(crate) has_refused: bool,
}

/// Why the reader stopped dispatching buffered frames.
#[derive(PartialEq, Eq)]
enum Dispatched {
    /// The next frame is incomplete.
    All,
    /// The send queue is full, so the peer must read replies first.
    UntilFull,
}

/// Closes the connection when the reader ends: by returning, by a handler's panic, or by the runtime's shutdown.
struct CloseGuard {
    conn: Conn,
    handler: Arc<dyn Handler>,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.conn.close();
        self.handler.closed(&self.conn);
    }
}

impl Reader {
    pub(crate) async fn run(mut self) {
        let guard = CloseGuard { conn: self.conn.clone(), handler: Arc::clone(&self.handler) };
        self.handler.opened(&self.conn);
        if let Err(error) = self.read_all().await {
            log::info!("{}: {error}", self.conn.peer().addr);
            self.refuse(&error).await;
        }
        drop(guard);
    }

    /// Reads until the stream ends or breaks. An error is a protocol violation, which should be reported to the peer.
    async fn read_all(&mut self) -> Result<(), FrameError> {
        loop {
            while self.dispatch_frames()? == Dispatched::UntilFull {
                self.conn.inner.outbox.wait_for_space(Waiter::Reader).await;
            }
            match self.read.read_buf(&mut self.decoder.space()).await {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    log::debug!("{}: read: {error}", self.conn.peer().addr);
                    return Ok(());
                }
            }
        }
    }

    /// Dispatches the complete buffered frames. Replies produced meanwhile are written together at the end.
    fn dispatch_frames(&mut self) -> Result<Dispatched, FrameError> {
        let inner = Arc::clone(&self.conn.inner);
        let cork = Cork::new(inner.id);
        let result = loop {
            // One read can hold a thousand requests for a megabyte each, so checking once per read is not enough.
            if inner.outbox.is_full(Waiter::Reader) && !inner.is_closed() {
                break Ok(Dispatched::UntilFull);
            }
            match self.decoder.next_frame() {
                Ok(Some(frame)) => self.dispatch(frame),
                Ok(None) => break Ok(Dispatched::All),
                Err(error) => break Err(error),
            }
        };
        drop(cork);
        inner.handle_outcome(inner.outbox.flush());
        result
    }

    fn dispatch(&mut self, frame: Frame) {
        let header = &frame.header;
        self.joiner_frames += u32::from(self.conn.peer().authn == Authn::Joiner);
        if self.joiner_frames > JOINER_FRAMES_MAX {
            self.conn.close();
        } else if header.flags.contains(Flags::CLOSING) {
            let addr = &self.conn.peer().addr;
            log::info!("{addr} closed the connection: {}: {:?}", header.status, frame.detail());
            self.conn.close();
        } else if header.is_reply() {
            self.conn.inner.calls.complete(frame);
        } else {
            self.serve(frame);
        }
    }

    fn serve(&mut self, frame: Frame) {
        let header = &frame.header;
        let bytes = frame.meta.len() + frame.payload.len();
        let admitted = self.conn.inner.start_serving(bytes);
        let reply = Responder::new(self.conn.clone(), &frame, bytes);
        if !admitted {
            reply.fail(Status::Overloaded, "too many requests in flight on this connection");
        } else if !security::allows(self.conn.peer().authn, header.op) {
            reply.fail(Status::WrongRole, &denial(self.conn.peer().authn, header.op));
        } else if header.status == Status::UnknownOp {
            let detail = "the server runs an older release than the caller; upgrade the server";
            reply.fail(Status::UnknownOp, detail);
        } else if let Some(why) = previous::refusal(self.conn.peer(), &frame) {
            if !std::mem::replace(&mut self.has_refused, true) {
                log::warn!("refused {}: {why}", self.conn.peer().addr);
            }
            reply.fail(Status::WrongVersion, &why);
        } else if header.op == Op::Hello {
            reply.fail(Status::Malformed, "duplicate HELLO");
        } else if header.op == Op::Ping {
            reply.send(Outgoing::reply_to(header));
        } else if header.op == Op::InFlight {
            match frame.decode() {
                Ok(request) => reply.send(Outgoing::reply(header, &in_flight(&request))),
                Err(error) => reply.fail(Status::Malformed, &error.to_string()),
            }
        } else {
            let _trace = trace::enter(header.trace());
            self.handler.handle(&self.conn, frame, reply);
        }
    }

    /// Reports a framing error to the peer, and gives it time to read the report.
    async fn refuse(&mut self, error: &FrameError) {
        let mut out = Outgoing::failure(Op::Hello, error.status(), &error.to_string());
        out.flags = out.flags.with(Flags::CLOSING);
        self.conn.inner.send_reply(Op::Hello, CallId::default(), out);
        self.conn.inner.handle_outcome(self.conn.inner.outbox.end());
        linger(&mut self.read).await;
    }
}

/// Explains why the table of operations denies a request.
fn denial(peer: Authn, op: Op) -> String {
    let Some(role) = peer.role() else {
        return format!(
            "{op:?} needs a credential; name one with --credential, or secure an open cluster with `dfs secure begin`"
        );
    };
    let needed = match security::allows(Authn::LocalAdmin, op) {
        true if op.row().callers & callers::MONITOR != 0 => "a monitor or an admin credential",
        true => "an admin credential",
        false => "another role",
    };
    format!(
        "a {role} credential lacks the right for this request ({op:?}); it needs {needed}, named with --credential"
    )
}

/// Discards input until the peer closes, for at most [`LINGER`] and [`LINGER_BYTES`].
pub(super) async fn linger(read: &mut ReadHalf) {
    let drain = async {
        let mut sink = [0u8; 16 << 10];
        let mut left = LINGER_BYTES;
        while let Ok(n @ 1..) = read.read(&mut sink).await {
            left = left.saturating_sub(n);
            if left == 0 {
                break;
            }
        }
    };
    // The socket is closed next, whether or not this times out.
    drop(timeout(LINGER, drain).await);
}

/// Tells the handler on drop that a period in which the socket was full has ended.
struct Blocked<'a> {
    conn: &'a Conn,
    handler: &'a dyn Handler,
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.handler.unblocked(self.conn);
    }
}

/// Writes the frames that remained queued when the socket was full. Closes the connection if the peer reads nothing for
/// [`STALL_MAX`].
pub(crate) async fn flush(conn: Conn, handler: Arc<dyn Handler>) {
    let inner = &conn.inner;
    loop {
        inner.outbox.flusher_wanted().await;
        handler.blocked(&conn);
        let _blocked = Blocked { conn: &conn, handler: &*handler };
        loop {
            if inner.is_closed() {
                return;
            }
            match timeout(STALL_MAX, inner.outbox.writable()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return inner.broken(&error),
                Err(_elapsed) => {
                    log::warn!(
                        peer:% = inner.peer.addr;
                        "closing the connection: the peer has read nothing for {STALL_MAX:?}"
                    );
                    return inner.close();
                }
            }
            match inner.outbox.resume() {
                SendOutcome::Done => break,
                SendOutcome::Blocked => {}
                SendOutcome::Closed => return,
                SendOutcome::Broken(error) => return inner.broken(&error),
            }
        }
    }
}

/// Fails overdue calls until the connection is closed.
pub(crate) async fn sweep(inner: Arc<Inner>) {
    loop {
        let stalled_for = || tcp_stats::of(inner.outbox.socket()).map(|info| tcp_stats::stalled_for(&info));
        match inner.calls.sweep(Instant::now(), stalled_for) {
            Sweep::Closed => return,
            Sweep::Idle => inner.calls.sweep_wanted().await,
            Sweep::At(next) => {
                tokio::select! {
                    () = sleep_until(next) => {}
                    () = inner.calls.sweep_wanted() => {}
                }
            }
        }
    }
}
