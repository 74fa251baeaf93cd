//! Bounds the time for which a client can stall a transfer.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use super::STALL_MAX;

/// Replaces [`STALL_MAX`] for a request that may pause.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The pause before and between TCP keepalive probes, which detect a dead host during a long pause.
const PROBE_EVERY: Duration = Duration::from_secs(30);

/// Whether a connection's current request may pause for [`PAUSE_MAX`].
#[derive(Clone, Debug, Default)]
pub(super) struct MayPause(Arc<AtomicBool>);

impl MayPause {
    pub(super) fn set(&self, may_pause: bool) {
        self.0.store(may_pause, Ordering::Relaxed);
    }

    fn limit(&self) -> Duration {
        if self.0.load(Ordering::Relaxed) { PAUSE_MAX } else { STALL_MAX }
    }
}

/// The timer of an operation that is pending.
pub(super) struct Stall {
    may_pause: MayPause,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Stall {
    pub(super) fn new(may_pause: &MayPause) -> Stall {
        Stall { may_pause: may_pause.clone(), timer: None }
    }

    /// Passes on the result of a poll, or fails once polls have been pending for too long.
    pub(super) fn check<T>(
        &mut self,
        cx: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.timer = None;
            return polled;
        }
        let limit = self.may_pause.limit();
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(cx));
        let reason = format!("the client made no progress for {} s", limit.as_secs());
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, reason)))
    }
}

/// A socket whose writes fail if the client stops reading. Reads have no limit here, because one is also pending while
/// the client waits for a response.
pub(super) struct Guarded {
    socket: TcpStream,
    stall: Stall,
}

impl Guarded {
    pub(super) fn new(socket: TcpStream, may_pause: &MayPause) -> io::Result<Guarded> {
        socket.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, PROBE_EVERY)?;
        sockopt::set_tcp_keepintvl(&socket, PROBE_EVERY)?;
        Ok(Guarded { socket, stall: Stall::new(may_pause) })
    }

    /// Closes the socket, and discards the data that the kernel has yet to send.
    pub(super) fn reset(self) -> io::Result<()> {
        Ok(sockopt::set_socket_linger(&self.socket, Some(Duration::ZERO))?)
    }
}

impl AsyncRead for Guarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.stall.check(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn progress_restarts_the_timer() {
        let (mut stall, start) = (Stall::new(&MayPause::default()), Instant::now());
        let pending = poll_fn(|cx| stall.check::<()>(cx, Poll::Pending));
        assert!(tokio::time::timeout(STALL_MAX / 2, pending).await.is_err());
        poll_fn(|cx| stall.check(cx, Poll::Ready(Ok(())))).await.unwrap();
        let error = poll_fn(|cx| stall.check::<()>(cx, Poll::Pending)).await.unwrap_err();
        assert_eq!((error.kind(), start.elapsed()), (io::ErrorKind::TimedOut, STALL_MAX / 2 + STALL_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_may_pause_gets_the_longer_limit() {
        let (may_pause, start) = (MayPause::default(), Instant::now());
        let mut stall = Stall::new(&may_pause);
        may_pause.set(true);
        poll_fn(|cx| stall.check::<()>(cx, Poll::Pending)).await.unwrap_err();
        assert_eq!(start.elapsed(), PAUSE_MAX);
    }
}
