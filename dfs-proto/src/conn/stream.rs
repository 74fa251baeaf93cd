//! The byte streams under a connection, split into a read half and a write half.
//!
//! Any thread can use the write half through a shared reference, and it never blocks. The read half belongs to one
//! task.

use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{Shutdown, sockopt};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp};

use crate::conn::PeerAddr;
use crate::conn::tls::session::{TlsReader, TlsWriter};

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// The unanswered probes that break a connection. With [`UNACKED_MAX_MS`] set, the first one is enough.
const KEEPALIVE_PROBES: u32 = 3;
/// `TCP_USER_TIMEOUT`: the kernel aborts a connection whose data stays unacknowledged for this long, so callers
/// reconnect without waiting for their deadlines. It also aborts when the peer's receive window stays zero for this long.
/// A stopped or overloaded process therefore loses its connection once its socket buffer is full, and an abort does not
/// prove that the peer is dead.
const UNACKED_MAX_MS: u32 = 2_000;

/// The pause before a full Unix socket is retried, if no descriptor is available to poll it.
const NO_DESCRIPTOR_PAUSE: Duration = Duration::from_millis(10);

/// A connected stream without any framing yet.
#[derive(Debug)]
pub enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Stream {
    /// Dials the address. The system's timeout applies, so callers set a shorter one.
    pub async fn connect(addr: &PeerAddr) -> io::Result<Stream> {
        match addr {
            PeerAddr::Tcp(addr) => {
                let stream = TcpStream::connect(addr).await?;
                // A dial to a free local port can get that same port as its source, and thus connect to itself.
                if stream.local_addr()? == stream.peer_addr()? {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                Ok(Stream::Tcp(stream))
            }
            PeerAddr::Unix(path) => Ok(Stream::Unix(UnixStream::connect(path).await?)),
        }
    }

    /// Disables Nagle's algorithm, so that small replies are sent at once, and enables the detection of vanished peers.
    pub(crate) fn set_options(&self) -> io::Result<()> {
        let Stream::Tcp(stream) = self else { return Ok(()) };
        stream.set_nodelay(true)?;
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
        Ok(sockopt::set_tcp_user_timeout(stream, UNACKED_MAX_MS)?)
    }

    /// Returns the peer's address.
    #[must_use]
    pub fn peer_addr(&self) -> PeerAddr {
        match self {
            // Only a broken stream has no peer address, and its first read reports the error.
            Stream::Tcp(stream) => {
                stream.peer_addr().map_or_else(|_| PeerAddr::Unix("".into()), PeerAddr::Tcp)
            }
            Stream::Unix(stream) => {
                let addr = stream.peer_addr().ok();
                let path = addr.as_ref().and_then(|addr| addr.as_pathname());
                PeerAddr::Unix(path.map(Into::into).unwrap_or_default())
            }
        }
    }

    /// Returns whether the peer is on a Unix socket, and runs as root or as this process's user.
    pub(crate) fn is_from_owner(&self) -> bool {
        let owners = [0, rustix::process::geteuid().as_raw()];
        matches!(self, Stream::Unix(stream) if stream.peer_cred().is_ok_and(|peer| owners.contains(&peer.uid())))
    }

    pub(crate) fn split(self) -> io::Result<(ReadHalf, WriteHalf)> {
        Ok(match self {
            Stream::Tcp(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
            }
            Stream::Unix(stream) => {
                let socket = Arc::new(register(stream.into_std()?, Interest::READABLE)?);
                (ReadHalf::Unix(Arc::clone(&socket)), WriteHalf::Unix(socket))
            }
        })
    }
}

/// A Unix socket that is registered only for reading. It signals writability whenever the peer reads a message, so
/// write interest would cause a useless wake-up per message.
type UnixSocket = Arc<AsyncFd<StdUnixStream>>;

fn register(socket: StdUnixStream, interest: Interest) -> io::Result<AsyncFd<StdUnixStream>> {
    // SAFETY: the stream owns its descriptor, which stays open and the same until it is dropped.
    unsafe { Ok(AsyncFd::register_with_interest(socket, interest)?) }
}

/// The read half, owned by one task.
#[derive(Debug)]
pub(crate) enum ReadHalf {
    Tcp(tcp::OwnedReadHalf),
    Unix(UnixSocket),
    Tls(Box<TlsReader>),
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ReadHalf::Tcp(half) => Pin::new(half).poll_read(cx, buf),
            ReadHalf::Unix(socket) => poll_read_unix(socket, cx, buf),
            ReadHalf::Tls(tls) => tls.poll_read(cx, buf),
        }
    }
}

fn poll_read_unix(
    socket: &AsyncFd<StdUnixStream>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    loop {
        let mut ready = ready!(socket.poll_read_ready(cx))?;
        // SAFETY: only the kernel writes to the buffer, and it writes only initialized bytes.
        let space = unsafe { buf.unfilled_mut() };
        let capacity = space.len();
        match rustix::io::read(socket.get_ref(), space) {
            Ok((bytes, _rest)) => {
                let count = bytes.len();
                // A short read has drained the socket. New data signals readiness again, so this saves a system call.
                if 0 < count && count < capacity {
                    ready.clear_ready();
                }
                // SAFETY: the kernel has initialized `count` bytes.
                unsafe { buf.assume_init(count) };
                buf.advance(count);
                return Poll::Ready(Ok(()));
            }
            Err(Errno::AGAIN) => ready.clear_ready(),
            Err(Errno::INTR) => {}
            Err(error) => return Poll::Ready(Err(error.into())),
        }
    }
}

/// The write half, shared by all threads.
#[derive(Debug)]
pub(crate) enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(UnixSocket),
    Tls(Box<TlsWriter>),
}

impl WriteHalf {
    pub(crate) fn socket(&self) -> BorrowedFd<'_> {
        match self {
            WriteHalf::Tcp(half) => half.as_ref().as_fd(),
            WriteHalf::Unix(socket) => socket.get_ref().as_fd(),
            WriteHalf::Tls(tls) => tls.socket.socket(),
        }
    }

    /// Writes as much as the socket accepts now. With TLS, some may stay buffered until [`WriteHalf::try_flush`]
    /// succeeds.
    pub(crate) fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            WriteHalf::Tcp(half) => half.try_write_vectored(slices),
            WriteHalf::Unix(socket) => socket.get_ref().write_vectored(slices),
            WriteHalf::Tls(tls) => tls.try_write_vectored(slices),
        }
    }

    /// Sends buffered ciphertext. Fails with `WouldBlock` while some remains.
    pub(crate) fn try_flush(&self) -> io::Result<()> {
        match self {
            WriteHalf::Tls(tls) => tls.try_flush(),
            WriteHalf::Tcp(_) | WriteHalf::Unix(_) => Ok(()),
        }
    }

    /// Waits until the socket is writable.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            WriteHalf::Tcp(half) => half.writable().await,
            WriteHalf::Tls(tls) => Box::pin(tls.socket.writable()).await,
            WriteHalf::Unix(socket) => {
                // Use a duplicate descriptor, which is registered with the runtime only for this wait.
                match socket.get_ref().try_clone() {
                    Ok(full) => register(full, Interest::WRITABLE)?.writable().await.map(drop),
                    // No descriptor is available. Retry later instead of breaking the connection.
                    Err(error) => {
                        log::debug!("cannot poll a full socket: {error}");
                        tokio::time::sleep(NO_DESCRIPTOR_PAUSE).await;
                        Ok(())
                    }
                }
            }
        }
    }

    /// Signals the end of the stream to the peer.
    pub(crate) fn shutdown_write(&self) {
        self.shutdown(Shutdown::Write);
    }

    /// Shuts down both directions, which also ends a pending local read.
    pub(crate) fn shutdown_both(&self) {
        self.shutdown(Shutdown::Both);
    }

    fn shutdown(&self, how: Shutdown) {
        // This fails only if the peer has already closed the connection.
        if let Err(error) = rustix::net::shutdown(self.socket(), how) {
            log::trace!("shutdown: {error}");
        }
    }
}
