//! Keeps a client waiting during a long copy or completion.
//!
//! As in S3, the response then starts with status 200 and white space, and ends with the result or an error document.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::timeout;

use super::body::XML_MAX;
use super::error::error;

/// The longest time without output to the client. An operation that ends sooner gets its proper HTTP status.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const DECLARATION: &[u8] = br#"<?xml version="1.0" encoding="UTF-8"?>"#;

/// Records whether a request's client expects such a response.
#[derive(Debug, Default)]
pub(super) struct KeepAlive(AtomicBool);

impl KeepAlive {
    pub(super) fn allow(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns the task's response, or one that ends with its body.
    pub(super) async fn wait_for(&self, mut task: JoinHandle<Response>) -> Response {
        loop {
            match timeout(SILENCE_MAX, &mut task).await {
                Ok(ended) => return response_of(ended),
                Err(_) if self.0.load(Ordering::Relaxed) => break,
                Err(_) => {}
            }
        }
        let rest = stream::unfold(Some(task), |task| async {
            let mut task = task?;
            let Ok(ended) = timeout(SILENCE_MAX, &mut task).await else {
                return Some((Bytes::from_static(b" "), Some(task)));
            };
            let document = to_bytes(response_of(ended).into_body(), XML_MAX).await.ok()?;
            Some((document.slice_ref(document.strip_prefix(DECLARATION).unwrap_or(&document)), None))
        });
        let body = stream::iter([Bytes::from_static(DECLARATION)]).chain(rest).map(Ok::<_, Infallible>);
        ([(CONTENT_TYPE, "application/xml")], Body::from_stream(body)).into_response()
    }
}

fn response_of(ended: Result<Response, JoinError>) -> Response {
    ended.unwrap_or_else(|_| {
        error!(InternalError, "the request was aborted; see the gateway's log").into_response().map(Body::new)
    })
}
