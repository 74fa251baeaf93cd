//! Bounds the time for which a client can stall a transfer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use super::STALL_MAX;

/// The timer of an operation that is pending.
#[derive(Default)]
pub(super) struct Stall(Option<Pin<Box<Sleep>>>);

impl Stall {
    /// Passes on the result of a poll, or fails once polls have been pending for [`STALL_MAX`].
    pub(super) fn check<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.0 = None;
            return polled;
        }
        ready!(self.0.get_or_insert_with(|| Box::pin(sleep(STALL_MAX))).as_mut().poll(cx));
        let reason = format!("the client made no progress for {} s", STALL_MAX.as_secs());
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
    pub(super) fn new(socket: TcpStream) -> Guarded {
        Guarded { socket, stall: Stall::default() }
    }
}

impl AsyncRead for Guarded {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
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
        let (mut stall, start) = (Stall::default(), Instant::now());
        let pending = poll_fn(|cx| stall.check::<()>(cx, Poll::Pending));
        assert!(tokio::time::timeout(STALL_MAX / 2, pending).await.is_err());
        poll_fn(|cx| stall.check(cx, Poll::Ready(Ok(())))).await.unwrap();
        let error = poll_fn(|cx| stall.check::<()>(cx, Poll::Pending)).await.unwrap_err();
        assert_eq!((error.kind(), start.elapsed()), (io::ErrorKind::TimedOut, STALL_MAX / 2 + STALL_MAX));
    }
}
