//! Wraps request and response bodies, to count their bytes and to bound a stalled upload.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::exchange::{Connection, Exchange};
use super::stream::Stall;

/// How much of an unwanted request body is read and discarded. Closing the connection instead could make the client
/// see a reset, and miss the response that says why its upload was refused.
pub(super) const DISCARD_MAX: usize = 64 << 20;
pub(super) const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

fn data_len<E>(frame: Option<&Result<Frame<Bytes>, E>>) -> usize {
    frame.and_then(|frame| frame.as_ref().ok()?.data_ref()).map_or(0, Bytes::len)
}

/// A request body.
pub(super) struct Received {
    /// `None` after its end or an error.
    body: Option<Incoming>,
    connection: Arc<Connection>,
    /// The client sends nothing until the body is first polled.
    awaits_continue: bool,
    stall: Stall,
}

impl Received {
    pub(super) fn new(body: Incoming, connection: Arc<Connection>, awaits_continue: bool) -> Received {
        Received {
            body: Some(body),
            stall: Stall::new(&connection.peer.may_pause),
            connection,
            awaits_continue,
        }
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<io::Error> {
        self.awaits_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx).map(|frame| frame.transpose().map_err(io::Error::other));
        let frame = ready!(self.stall.check(cx, polled)).transpose();
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        self.connection.traffic().received.add(data_len(frame.as_ref()) as u64);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        let unread = self.body.take().filter(|body| !body.is_end_stream() && !self.awaits_continue);
        let Some(mut body) = unread else { return };
        tokio::spawn(tokio::time::timeout(DISCARD_TIME_MAX, async move {
            let mut discarded = 0;
            while discarded < DISCARD_MAX
                && let frame @ Some(Ok(_)) = body.frame().await
            {
                discarded += data_len(frame.as_ref());
            }
        }));
    }
}

/// A response body.
pub(super) struct Sent {
    pub(super) body: axum::body::Body,
    pub(super) exchange: Exchange,
}

impl Body for Sent {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<axum::Error> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let connection = &self.exchange.connection;
        if let Some(Err(error)) = &frame {
            log::warn!("aborted a response to {}: {error}", connection.peer.addr);
        }
        connection.traffic().sent.add(data_len(frame.as_ref()) as u64);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
