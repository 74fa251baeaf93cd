//! Bounds and expires the admin port's connections, so that idle ones cannot block health checks.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::Request;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::middleware::Next;
use axum::response::Response;
use axum::serve::{IncomingStream, Listener};
use dfs_proto::conn::{Activity, Admission, ConnLimit, descriptor_limit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

/// Browsers open half a dozen each; scrapers one. The port also gets at most an eighth of the descriptors.
const CONNECTIONS_MAX: usize = 256;
/// Time without output after which a connection is closed. Input does not count, or an unfinished request could last
/// forever. Event streams send a keepalive every 15 s.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// Creates the connection table that all addresses of the port share.
pub(crate) fn limit() -> Arc<ConnLimit> {
    ConnLimit::new("admin port", (descriptor_limit() / 8).clamp(1, CONNECTIONS_MAX), Duration::ZERO)
}

/// A listener whose connections count against a limit.
#[derive(Debug)]
pub(crate) struct Bounded {
    pub(crate) listener: TcpListener,
    pub(crate) limit: Arc<ConnLimit>,
}

impl Listener for Bounded {
    type Io = Counted;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Counted, SocketAddr) {
        let (stream, from) = Listener::accept(&mut self.listener).await;
        let admission = self.limit.admit().await;
        let activity = Arc::clone(&admission.activity);
        let expiry = Box::pin(async move {
            tokio::select! {
                () = activity.evicted() => {}
                () = activity.idle_for(IDLE_MAX) => {}
            }
        });
        (Counted { stream, admission, expiry: Some(expiry) }, from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The connection that a request arrived on.
#[derive(Clone, Debug)]
pub(crate) struct Connection(Arc<Activity>);

impl Connected<IncomingStream<'_, Bounded>> for Connection {
    fn connect_info(stream: IncomingStream<'_, Bounded>) -> Connection {
        Connection(Arc::clone(&stream.io().admission.activity))
    }
}

/// Protects a connection while its request is handled. A request is only cancelled together with its connection.
pub(crate) async fn track(
    ConnectInfo(Connection(activity)): ConnectInfo<Connection>,
    request: Request,
    next: Next,
) -> Response {
    activity.begin_request();
    let response = next.run(request).await;
    activity.end_request();
    response
}

/// A stream whose I/O fails once it is evicted or has expired.
pub(crate) struct Counted {
    stream: TcpStream,
    admission: Admission,
    /// `None` after it has completed.
    expiry: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Counted {
    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.expiry.as_mut().is_some_and(|expiry| expiry.as_mut().poll(cx).is_pending()) {
            return Ok(());
        }
        self.expiry = None;
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        if written.is_ready() {
            self.admission.activity.touch();
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
