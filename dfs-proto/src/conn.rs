//! The RPC connection: framed, multiplexed and symmetric.
//!
//! Either end can call and serve. [`Conn::connect`] and [`Listener::serve`] run the handshake and start the
//! connection's tasks. [`Conn::call`] sends a request and waits for its reply. A [`Handler`] receives the peer's
//! requests, each with a [`Responder`] that must be used once. This module does not interpret messages. When a
//! connection breaks, all waiting calls fail at once, and nothing is resent.
//!
//! A connection lives until [`Conn::close`], until the peer closes it, or until it breaks. Dropping the last [`Conn`]
//! does not close it, because the peer may still send requests.

mod addr;
mod bulk;
mod calls;
pub(crate) mod channel;
mod endpoint;
mod error;
mod flight;
mod guard;
mod handshake;
mod handshake_pool;
mod hello;
mod keyring;
mod limit;
mod listen;
mod masters;
mod outbox;
mod pool;
mod reader;
pub mod resolver;
mod responder;
mod stream;
mod tcp_stats;
mod tls;
mod together;

use std::fmt;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use addr::{BadPeerAddr, PeerAddr};
pub use calls::{Step, Timeouts};
pub use endpoint::{BadEndpoint, DialError, Endpoint, port};
pub use error::{BindError, CallError, ConnError};
pub use flight::{in_flight, tell_more};
pub use handshake::{Acceptor, HANDSHAKE_MAX};
pub(crate) use hello::too_old;
pub use hello::{Hello, LEVEL, OLDEST_LEVEL, Role, RoleSet, Target, Welcome, host_name};
pub use keyring::{Configured, CredentialStore, Keyring};
pub use limit::{Activity, Admission, ConnLimit, descriptor_limit};
pub use listen::{Listener, evict_idle_connection, favour_connections};
pub use masters::{LeaderDial, MasterList, Masters, endpoint_of};
pub use pool::Pool;
pub use responder::Responder;
pub use stream::Stream;
pub use together::{Corked, together};

use crate::admin::Side;
use crate::conn::calls::Calls;
use crate::conn::channel::Established;
use crate::conn::flight::{Entry, Serving};
use crate::conn::outbox::{Outbox, SendOutcome, Waiter};
use crate::conn::reader::Reader;
use crate::frame::wire::WireFrame;
use crate::frame::{Frame, Outgoing};
use crate::header::{CallId, Flags, Header, Load};
use crate::ids::BootId;
use crate::profile::Part;
use crate::request::{Op, Request};
use crate::security::Authn;
use crate::status::Status;
use crate::trace;

/// The most requests of one peer that are served at once. Further ones fail with [`Status::Overloaded`].
pub const SERVING_MAX: usize = 1024;
/// The most bytes that those requests may hold together. It allows for 128 of the largest writes.
pub const SERVING_BYTES_MAX: usize = 160 << 20;

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Serves the requests that arrive on a connection.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request. It is called in order of arrival on the connection's reader task, and must not block: it
    /// either replies at once or moves `reply` elsewhere.
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder);

    /// Called after the handshake, before the first request.
    fn opened(&self, _conn: &Conn) {}

    /// Called once when the connection has closed, after the last [`Handler::handle`].
    fn closed(&self, _conn: &Conn) {}

    /// Returns a counter for the bytes written to the connection's socket. It is called once per connection.
    fn count_sent(&self) -> Option<Arc<AtomicU64>> {
        None
    }

    /// Called from a connection task when the socket is full and output is queued. Each call is followed by one of
    /// [`Handler::unblocked`], even if the connection closes first.
    fn blocked(&self, _conn: &Conn) {}

    /// Called when the socket has accepted all queued output.
    fn unblocked(&self, _conn: &Conn) {}
}

/// A [`Handler`] that refuses every request, for an end that only makes calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallsOnly;

/// One end of a connection. Clones refer to the same connection.
#[derive(Clone)]
pub struct Conn {
    inner: Arc<Inner>,
}

/// The state shared by the clones of a [`Conn`] and by its tasks.
struct Inner {
    id: u64,
    peer: PeerInfo,
    outbox: Outbox,
    calls: Calls,
    /// The number of received requests that await their replies.
    serving: AtomicUsize,
    /// The total size of the requests that await their replies.
    serving_bytes: AtomicUsize,
    /// Descriptions of the requests that await their replies, for `dfs ops`.
    serving_now: Serving,
    /// Present if a [`Listener`] accepted the connection.
    activity: Option<Arc<Activity>>,
    closed: AtomicBool,
    on_close: Notify,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// The address that was dialled, or the source address of an accepted connection.
    pub addr: PeerAddr,
    /// The peer's own description from the handshake.
    pub said: PeerSaid,
    /// The peer's verified identity.
    pub authn: Authn,
    /// Whether the frames after the handshake are encrypted.
    pub encrypted: bool,
}

impl PeerInfo {
    /// Returns the incarnation that the peer gave in the handshake.
    #[must_use]
    pub fn boot(&self) -> Option<BootId> {
        match &self.said {
            PeerSaid::Hello(hello) => hello.boot,
            PeerSaid::Welcome(welcome) => Some(welcome.boot),
        }
    }
}

/// The peer's handshake message.
#[derive(Clone, Debug)]
pub enum PeerSaid {
    /// The peer dialled this process.
    Hello(Hello),
    /// This process dialled the peer.
    Welcome(Welcome),
}

/// A successful reply.
#[derive(Clone, Debug)]
pub struct Reply<T> {
    /// The reply's header, with the operation's words and the server's load.
    pub header: Header,
    /// The decoded message.
    pub body: T,
    /// The reply's payload.
    pub payload: Bytes,
}

/// The timeout for switching to the Unix socket of a peer that is already connected. It is short because another, hung
/// process may be listening there.
const UNIX_DIAL_TIMEOUT: Duration = Duration::from_millis(200);

impl Conn {
    /// Dials, completes the handshake within `limit`, and starts serving the peer's requests with `handler`.
    pub async fn connect(
        addr: &PeerAddr,
        hello: Hello,
        handler: Arc<dyn Handler>,
        limit: Duration,
    ) -> Result<(Conn, Welcome), ConnError> {
        let (established, peer, welcome) = handshake::dial_within(limit, addr, &hello).await?;
        Ok((Conn::start(established, peer, handler, None, (&hello.keyring, Some(hello.target))), welcome))
    }

    /// Connects to any address of `endpoint`, for a caller that serves no requests. `limit` applies to each address.
    pub async fn dial(
        endpoint: &Endpoint,
        hello: &Hello,
        limit: Duration,
    ) -> Result<(Conn, Welcome), DialError> {
        endpoint
            .dial(|addr| async move { Conn::connect(&addr, hello.clone(), Arc::new(CallsOnly), limit).await })
            .await
    }

    /// Like [`Conn::connect`], but switches to the peer's advertised Unix socket if that leads to the same process. On
    /// one machine, this halves the cost of a message compared with TCP.
    pub async fn connect_near(
        addr: &PeerAddr,
        mut hello: Hello,
        handler: Arc<dyn Handler>,
        limit: Duration,
    ) -> Result<(Conn, Welcome), ConnError> {
        let (mut established, mut peer, welcome) = handshake::dial_within(limit, addr, &hello).await?;
        if let Some(path) = &welcome.unix {
            let near = PeerAddr::Unix(path.into());
            hello.cluster = Some(welcome.cluster);
            match handshake::dial_within(limit.min(UNIX_DIAL_TIMEOUT), &near, &hello).await {
                Ok((other, same, reply)) if reply.boot == welcome.boot && same.authn == peer.authn => {
                    (established, peer) = (other, same)
                }
                Ok(_) => log::debug!("{near} and {addr} belong to different processes"),
                // The socket is on another machine, or this process may not open it.
                Err(error) => log::debug!("{error}"),
            }
        }
        Ok((Conn::start(established, peer, handler, None, (&hello.keyring, Some(hello.target))), welcome))
    }

    /// Runs the listener's side of the handshake on a newly accepted stream.
    async fn accept(stream: Stream, acceptor: &Acceptor, activity: Arc<Activity>) -> Result<Conn, ConnError> {
        let (established, peer) = handshake::receive(stream, acceptor).await?;
        let handler = Arc::clone(&acceptor.handler);
        Ok(Conn::start(established, peer, handler, Some(activity), (&acceptor.welcome.keyring, None)))
    }

    fn start(
        established: Established,
        peer: PeerInfo,
        handler: Arc<dyn Handler>,
        activity: Option<Arc<Activity>>,
        (keyring, target): (&Keyring, Option<Target>),
    ) -> Conn {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let inner = Arc::new(Inner {
            id,
            peer,
            outbox: Outbox::new(id, established.write, handler.count_sent()),
            calls: Calls::default(),
            serving: AtomicUsize::new(0),
            serving_bytes: AtomicUsize::new(0),
            serving_now: Serving::default(),
            activity,
            closed: AtomicBool::new(false),
            on_close: Notify::new(),
        });
        flight::register(Arc::downgrade(&inner));
        let conn = Conn { inner };
        guard::watch(&conn, keyring, target);
        tokio::spawn(reader::flush(conn.clone(), Arc::clone(&handler)));
        tokio::spawn(reader::sweep(Arc::clone(&conn.inner)));
        let reader = Reader {
            conn: conn.clone(),
            read: established.read,
            decoder: established.decoder,
            handler,
            joiner_frames: 0,
            has_refused: false,
        };
        tokio::spawn(Part::new(format_args!("task reader {id}")).run(reader.run()));
        conn
    }

    /// Sends a MessagePack request and waits up to `deadline` for its reply.
    pub async fn call<R: Request>(
        &self,
        request: &R,
        deadline: Duration,
    ) -> Result<Reply<R::Reply>, CallError> {
        let frame = self.call_frame(Outgoing::request(request)?, deadline).await?;
        let body = frame.decode()?;
        Ok(Reply { header: frame.header, body, payload: frame.payload })
    }

    /// Sends a request and waits up to `deadline` for its reply. A status other than `Ok` is an error. If the send
    /// queue is full, it first waits for space. Dropping the future abandons the call.
    pub async fn call_frame(&self, out: Outgoing, deadline: Duration) -> Result<Frame, CallError> {
        self.transfer(out, Timeouts::fixed(deadline)).await
    }

    /// Like [`Conn::call_frame`], but keeps waiting while a slow connection makes progress.
    pub fn transfer(
        &self,
        out: Outgoing,
        timeouts: Timeouts,
    ) -> impl Future<Output = Result<Frame, CallError>> {
        self.exchange(out, timeouts, None)
    }

    /// Like [`Conn::transfer`]. The reader runs `step` on a successful reply before it handles the next frame, even if the future
    /// was dropped after the request was sent.
    pub async fn exchange(
        &self,
        mut out: Outgoing,
        timeouts: Timeouts,
        step: Option<Step>,
    ) -> Result<Frame, CallError> {
        if crate::previous::lacks(self.peer(), out.op) {
            return Err(CallError::Status(Status::UnknownOp, "it runs 0.5.0; upgrade it first".to_owned()));
        }
        let inner = &self.inner;
        let trace = trace::current();
        out.load = Load::of_trace(trace);
        let began = Instant::now();
        if inner.outbox.is_full(Waiter::Caller) {
            Box::pin(self.wait_for_space(timeouts)).await?;
        }
        let entry = Entry::new(out.op, &out.meta, began, trace);
        let call = inner.calls.start(timeouts, entry, step)?;
        let frame = WireFrame::new(out, call.id, timeouts.header_ms())?;
        together::send(self, frame)?;
        let result = call.reply().await;
        entry.complete(Side::Calls, &inner.peer);
        let frame = result?;
        let status = frame.header.status;
        if status == Status::Ok { Ok(frame) } else { Err(CallError::Status(status, frame.detail())) }
    }

    /// Waits for space in the send queue, for as long as the connection makes progress.
    async fn wait_for_space(&self, timeouts: Timeouts) -> Result<(), CallError> {
        let space = || tokio::time::timeout(timeouts.stall, self.inner.outbox.wait_for_space(Waiter::Caller));
        let wait = async {
            while space().await.is_err() {
                if self.tcp_info().is_none_or(|info| tcp_stats::stalled_for(&info) >= timeouts.stall) {
                    return Err(CallError::Deadline);
                }
            }
            Ok(())
        };
        tokio::time::timeout(timeouts.total, wait).await.unwrap_or(Err(CallError::Deadline))
    }

    /// Sends a one-way request without waiting. Fails with [`Status::Overloaded`] if the send queue is full.
    pub fn notify(&self, mut out: Outgoing) -> Result<(), CallError> {
        if !self.is_closed() && self.inner.outbox.is_full(Waiter::Caller) {
            return Err(CallError::Status(Status::Overloaded, "the send queue to the peer is full".into()));
        }
        out.flags = out.flags.with(Flags::ONE_WAY);
        out.load = Load::of_trace(trace::current());
        self.inner.send(WireFrame::new(out, CallId::default(), 0)?)
    }

    #[must_use]
    pub fn peer(&self) -> &PeerInfo {
        &self.inner.peer
    }

    /// Returns the socket, for reading its statistics. I/O on it would corrupt the framing.
    #[must_use]
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.inner.outbox.socket()
    }

    /// Returns the kernel's statistics, or `None` for a Unix socket.
    #[must_use]
    pub fn tcp_info(&self) -> Option<linux_raw_sys::net::tcp_info> {
        tcp_stats::of(self.socket())
    }

    /// Returns the shortest recent round trip of the network.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        // The maximum means that the kernel has no sample.
        let us = self.tcp_info().map(|info| info.tcpi_min_rtt).filter(|us| *us < u32::MAX);
        Duration::from_micros(us.unwrap_or(0).into())
    }

    /// Returns an ID that is unique among all connections of this process.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// Closes the connection and drops its unsent frames. Waiting calls at both ends fail at once.
    pub fn close(&self) {
        self.inner.close();
    }

    /// Like [`Conn::close`], but first writes the queued frames, as far as the socket takes them without waiting. If
    /// another thread is writing, that one closes the connection. Later frames are dropped.
    pub fn flush_and_close(&self) {
        self.inner.handle_outcome(self.inner.outbox.flush_and_close());
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.is_closed()
    }

    /// Waits until the connection is closed.
    pub async fn wait_closed(&self) {
        let mut on_close = std::pin::pin!(self.inner.on_close.notified());
        on_close.as_mut().enable();
        if !self.is_closed() {
            on_close.await;
        }
    }
}

impl Inner {
    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    fn close(&self) {
        if !self.closed.swap(true, Ordering::AcqRel) {
            self.outbox.close();
            self.calls.close();
            self.on_close.notify_waiters();
        }
    }

    fn broken(&self, error: &std::io::Error) {
        log::debug!("{}: write: {error}", self.peer.addr);
        self.close();
    }

    fn send(&self, frame: WireFrame) -> Result<(), CallError> {
        if self.handle_outcome(self.outbox.send(frame)) { Ok(()) } else { Err(CallError::Closed) }
    }

    /// Acts on the outcome of a send or a flush. Returns whether the connection is still open.
    fn handle_outcome(&self, outcome: SendOutcome) -> bool {
        match outcome {
            SendOutcome::Done => true,
            SendOutcome::Blocked => {
                self.outbox.wake_flusher();
                true
            }
            SendOutcome::Closed => false,
            SendOutcome::Broken(error) => {
                self.broken(&error);
                false
            }
        }
    }

    /// Sends a reply, or an error if the reply is too long. On a closed connection it is dropped, because no caller is
    /// waiting.
    fn send_reply(&self, op: Op, call: CallId, out: Outgoing) {
        let out = Outgoing { op, flags: out.flags.with(Flags::REPLY), ..out };
        let frame = WireFrame::new(out, call, 0).or_else(|error| {
            log::error!("{error}");
            WireFrame::new(Outgoing::failure(op, Status::Io, &error.to_string()), call, 0)
        });
        match frame {
            Ok(frame) => drop(self.send(frame)),
            Err(error) => log::error!("an error reply is too long: {error}"),
        }
    }

    /// Counts a received request. Returns whether it is within the limits and may be served.
    fn start_serving(&self, bytes: usize) -> bool {
        if let Some(activity) = &self.activity {
            activity.begin_request();
        }
        let requests = self.serving.fetch_add(1, Ordering::Relaxed);
        let total = self.serving_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        requests < SERVING_MAX && total <= SERVING_BYTES_MAX
    }

    fn done_serving(&self, bytes: usize) {
        if let Some(activity) = &self.activity {
            activity.end_request();
        }
        self.serving.fetch_sub(1, Ordering::Relaxed);
        self.serving_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Handler for CallsOnly {
    fn handle(&self, _conn: &Conn, _frame: Frame, reply: Responder) {
        reply.fail(Status::NotSupported, "this peer does not accept requests");
    }
}

impl fmt::Debug for dyn Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handler")
    }
}

impl fmt::Debug for Conn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Conn").field("id", &self.inner.id).field("peer", &self.inner.peer).finish()
    }
}
