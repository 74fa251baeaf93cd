//! Limits the time and memory that one connection of the admin port can take.
//!
//! The limits apply above TLS, so its own messages do not keep a connection alive.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use dfs_proto::conn::{Activity, Admission};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, Take};

/// Time without output after which a connection is closed. Input does not count, or an unfinished request could last
/// forever. Event streams send a keepalive every 15 s.
const IDLE_MAX: Duration = Duration::from_secs(20);
/// Input without output after which a connection is closed, which bounds a request with its headers.
const REQUEST_MAX: u64 = 64 << 10;

/// A TCP or TLS stream.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// The connection that a request arrived on.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) activity: Arc<Activity>,
    /// Whether both ends have loopback addresses.
    pub(crate) is_loopback: bool,
    pub(crate) is_tls: bool,
}

type Expiry = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Returns a future that completes when the connection is evicted or has been idle for too long.
pub(crate) fn expiry(activity: &Arc<Activity>) -> Expiry {
    let activity = Arc::clone(activity);
    Box::pin(async move {
        tokio::select! {
            () = activity.evicted() => {}
            () = activity.idle_for(IDLE_MAX) => {}
        }
    })
}

/// A stream whose I/O fails once it has exceeded a limit.
pub(crate) struct Limited {
    pub(crate) connection: Connection,
    /// Yields one byte more than [`REQUEST_MAX`] between two writes.
    transport: Take<Box<dyn Transport>>,
    /// `None` after it has completed.
    expiry: Option<Expiry>,
    _admission: Admission,
}

impl Limited {
    pub(crate) fn new(
        transport: Box<dyn Transport>,
        connection: Connection,
        admission: Admission,
        expiry: Expiry,
    ) -> Limited {
        let transport = transport.take(REQUEST_MAX + 1);
        Limited { connection, transport, expiry: Some(expiry), _admission: admission }
    }

    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.expiry.as_mut().is_some_and(|expiry| expiry.as_mut().poll(cx).is_pending()) {
            return Ok(());
        }
        self.expiry = None;
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl AsyncRead for Limited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        let filled = buf.filled().len();
        let read = Pin::new(&mut self.transport).poll_read(cx, buf);
        if self.transport.limit() == 0 {
            buf.set_filled(filled);
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        read
    }
}

impl AsyncWrite for Limited {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    // TLS buffers output, so a flush or a shutdown can also wait for a peer that does not read.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(self.transport.get_mut()).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(self.transport.get_mut()).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        let written = Pin::new(self.transport.get_mut()).poll_write_vectored(cx, bufs);
        if written.is_ready() {
            self.connection.activity.touch();
            self.transport.set_limit(REQUEST_MAX + 1);
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.get_ref().is_write_vectored()
    }
}
