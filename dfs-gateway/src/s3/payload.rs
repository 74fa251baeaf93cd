//! Receives the data of an object or part, and verifies its length and digests.

use std::fmt::Display;
use std::ops::RangeInclusive;

use axum::http::StatusCode;
use bytes::Bytes;
use dfs_client::fs::File;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use s3s::dto::StreamingBlob;
use s3s::stream::ByteStream;
use s3s::{StdError, TrailingHeaders};
use tokio::sync::mpsc;

use super::checksum::{Algorithm, Claims, Digests, Hasher};
use super::error::{Error, Result, ensure, error};
use super::guard::header;
use super::location::MARKER_WITH_DATA;
use super::service::Call;
use crate::transfer::{self, ReceiveError};

/// Above this size, an upload is worth checking in advance and hashing in a task of its own.
const SMALL_MAX: u64 = 1 << 20;
/// The most pieces that wait to be hashed.
const HASH_QUEUE_MAX: usize = 4;

pub(super) fn incomplete(cause: impl Display) -> Error {
    error!(IncompleteBody, "cannot receive the whole body: {cause}")
}

pub(super) fn sha256_mismatch() -> Error {
    let message = "the body does not match x-amz-content-sha256".to_owned();
    Error::custom("XAmzContentSHA256Mismatch", StatusCode::BAD_REQUEST, message)
}

/// Classifies an error of the body by its text, because `s3s` does not export its types.
fn body_error(cause: StdError) -> Error {
    match cause.to_string() {
        text if text.ends_with("Sha256Mismatch") => sha256_mismatch(),
        text if text.ends_with("SignatureMismatch") => {
            error!(SignatureDoesNotMatch, "a chunk has a wrong signature")
        }
        text => incomplete(text),
    }
}

/// A request's body that has not been read yet.
pub(super) struct Payload {
    body: BoxStream<'static, Result<Bytes>>,
    /// The length that the request states. For a form, the most that it may have.
    pub(super) len: u64,
    /// The least length of a form's file. `None` for other requests.
    least: Option<u64>,
    pub(super) claims: Claims,
    trailers: Option<TrailingHeaders>,
}

impl Payload {
    pub(super) fn new(call: &Call, body: Option<StreamingBlob>) -> Result<Payload> {
        let body = body.unwrap_or_else(|| s3s::Body::empty().into());
        let len = body.remaining_length().exact();
        let len =
            len.ok_or_else(|| error!(MissingContentLength, "the header Content-Length is required"))? as u64;
        call.check_size(len)?;
        // Otherwise the framing would be stored as data.
        let get = |name| header(&call.headers, name);
        let is_framed = get("x-amz-content-sha256").is_some_and(|kind| kind.starts_with("STREAMING-"))
            || get("x-amz-decoded-content-length").is_some_and(|text| text.parse() != Ok(len));
        ensure!(
            !is_framed || call.trailers.is_some(),
            InvalidRequest,
            "an aws-chunked body needs signature version 4, and a STREAMING value in x-amz-content-sha256"
        );
        let (body, claims) = (body.map_err(body_error).boxed(), Claims::of(&call.headers)?);
        Ok(Payload { body, len, least: None, claims, trailers: call.trailers.clone() })
    }

    /// Wraps the file of a form, whose length is not known in advance.
    pub(super) fn of_form(
        call: &Call,
        body: BoxStream<'static, Result<Bytes>>,
        sizes: RangeInclusive<u64>,
    ) -> Result<Payload> {
        let (least, len) =
            (Some(*sizes.start()), call.service.gateway.config.max_file_size.min(*sizes.end()));
        Ok(Payload { body, len, least, claims: Claims::of(&call.headers)?, trailers: None })
    }

    pub(super) fn stated_len(&self) -> Option<u64> {
        self.least.is_none().then_some(self.len)
    }

    pub(super) fn is_large(&self) -> bool {
        self.len > SMALL_MAX
    }

    /// Writes the body to a file, which must not be published unless this succeeds.
    pub(super) async fn write_to(self, file: &File) -> Result<Digests> {
        let (is_large, algorithm, length) = (self.is_large(), self.claims.algorithm, (self.least, self.len));
        let body = self.body;
        let digests = if is_large {
            write_and_hash_concurrently(file, body, length, algorithm).await?
        } else {
            let mut hasher = Hasher::new(algorithm);
            write(file, body.inspect_ok(|piece| hasher.update(piece)), length).await?;
            hasher.finish()
        };
        self.claims.verify(&digests, self.trailers.and_then(|trailers| trailers.take()))?;
        Ok(digests)
    }

    /// Verifies the body of a directory marker.
    pub(super) async fn expect_empty(self) -> Result<Digests> {
        let mut pieces = self.body.try_filter(|piece| std::future::ready(!piece.is_empty()));
        let is_empty = self.least.unwrap_or(self.len) == 0 && pieces.try_next().await?.is_none();
        ensure!(is_empty, InvalidArgument, "{MARKER_WITH_DATA}");
        let digests = Hasher::new(self.claims.algorithm).finish();
        self.claims.verify(&digests, self.trailers.and_then(|trailers| trailers.take()))?;
        Ok(digests)
    }
}

/// Reads the body to its end, where `s3s` verifies it. `s3s` does not check the length of an `aws-chunked` body.
async fn write(
    file: &File,
    body: impl Stream<Item = Result<Bytes>>,
    (least, len): (Option<u64>, u64),
) -> Result<()> {
    match transfer::receive(file, 0, body, len).await {
        Ok(received) if received >= least.unwrap_or(len) => Ok(()),
        Ok(received) if least.is_some() => {
            Err(error!(EntityTooSmall, "the file has {received} bytes, fewer than the form's policy allows"))
        }
        Err(ReceiveError::TooLarge(_)) if least.is_some() => {
            Err(error!(EntityTooLarge, "the file exceeds the limit of {len} bytes"))
        }
        Ok(received) => Err(incomplete(format!("it has {received} bytes instead of {len}"))),
        Err(ReceiveError::TooLarge(_)) => {
            Err(error!(IncompleteBody, "the body exceeds its stated {len} bytes"))
        }
        Err(ReceiveError::Body(error)) => Err(error),
        Err(ReceiveError::File(error)) => Err(error.into()),
    }
}

/// Writes the body to the file while another task hashes it. MD5 is the slowest step of an upload, so it gets a core of its own.
async fn write_and_hash_concurrently(
    file: &File,
    body: impl Stream<Item = Result<Bytes>>,
    length: (Option<u64>, u64),
    algorithm: Option<Algorithm>,
) -> Result<Digests> {
    let (sender, mut queue) = mpsc::channel::<Bytes>(HASH_QUEUE_MAX);
    let hashing = tokio::spawn(async move {
        let mut hasher = Hasher::new(algorithm);
        while let Some(piece) = queue.recv().await {
            hasher.update(&piece);
            tokio::task::yield_now().await;
        }
        hasher.finish()
    });
    let failed = || error!(InternalError, "cannot hash the body");
    let body = body.then(|piece| async {
        let piece = piece?;
        sender.send(piece.clone()).await.map_err(|_| failed())?;
        Ok(piece)
    });
    write(file, body, length).await?;
    drop(sender);
    hashing.await.map_err(|_| failed())
}
