//! Bounds and verifies request bodies on their way into `s3s`. Nothing is read until the signature has been verified.
//!
//! `s3s` buffers each chunk of an `aws-chunked` body, and some SDKs send a whole object as one chunk. Unsigned chunks
//! are therefore split as they arrive. Signed ones cannot be split, so their size is limited.

use std::io;
use std::sync::Arc;

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use super::checksum::{Claims, Hasher};
use super::document::Document;
use super::error::{Error, Result, bail, ensure, error};
use super::guard::{Query, header};
use super::payload::{incomplete, sha256_mismatch};
use super::region::Translation;

/// The largest XML body. A completion with 10,000 parts and their checksums takes about 2 MiB.
pub(super) const XML_MAX: usize = 4 << 20;
/// The parameters with which a `PUT` carries a document instead of data.
const DOCUMENTS: [&str; 6] = ["acl", "cors", "lifecycle", "policy", "publicAccessBlock", "tagging"];
pub(super) const SIGNED_CHUNK_MAX: u64 = 4 << 20;
/// The longest line that starts a chunk.
pub(super) const CHUNK_LINE_MAX: usize = 128;

/// Why a body was cut short. It replaces the response, because `s3s` reports such failures as its own.
#[derive(Clone, Debug, Default)]
pub(super) struct Rejection(Arc<Mutex<Option<Error>>>);

impl Rejection {
    pub(super) fn take(&self) -> Option<Error> {
        self.0.lock().take()
    }

    fn watch(&self, pieces: impl Stream<Item = Result<Bytes>> + Send + 'static) -> Body {
        let rejection = self.clone();
        Body::from_stream(pieces.map_err(move |error| {
            *rejection.0.lock() = Some(error);
            io::Error::other("the body was rejected")
        }))
    }
}

pub(super) fn checked(
    head: &mut Parts,
    query: &Query,
    body: Body,
    translation: Option<Translation>,
) -> (s3s::Body, Rejection) {
    let (rejection, document) = (Rejection::default(), Document::default());
    head.extensions.insert(document.clone());
    let payload = header(&head.headers, "x-amz-content-sha256").unwrap_or_default();
    let has_document = head.method == Method::POST || DOCUMENTS.iter().any(|name| query.get(name).is_some());
    let body = if let Some(translation) = translation.filter(|_| payload.starts_with("STREAMING-AWS4-")) {
        rejection.watch(translation.chunks(body))
    } else if payload.starts_with("STREAMING-") {
        let chunks = Chunks::new(!payload.starts_with("STREAMING-UNSIGNED-"));
        rejection.watch(reframe(body.into_data_stream(), chunks))
    } else if has_document && !body.is_end_stream() {
        let mut headers = head.headers.clone();
        if query.get("uploadId").is_some() {
            // The checksum headers of a completion describe the object.
            headers = ["content-md5", "x-amz-content-sha256"]
                .into_iter()
                .filter_map(|name| Some((name.parse().ok()?, headers.remove(name)?)))
                .collect();
        }
        rejection.watch(stream::once(verified_xml(body, headers, document)))
    } else {
        body
    };
    (s3s::Body::http_body_unsync(body), rejection)
}

async fn verified_xml(body: Body, headers: HeaderMap, document: Document) -> Result<Bytes> {
    let claims = Claims::of(&headers)?;
    let (mut pieces, mut xml) = (body.into_data_stream(), Vec::new());
    while let Some(piece) = pieces.try_next().await.map_err(incomplete)? {
        if xml.len() + piece.len() > XML_MAX {
            bail!(MaxMessageLengthExceeded, "the body exceeds {XML_MAX} bytes");
        }
        xml.extend_from_slice(&piece);
    }
    if let Some(Ok(claimed)) = header(&headers, "x-amz-content-sha256").map(hex::decode)
        && claimed != digest(&SHA256, &xml).as_ref()
    {
        return Err(sha256_mismatch());
    }
    let mut hasher = Hasher::new(claims.algorithm);
    hasher.update(&xml);
    claims.verify(&hasher.finish(), None)?;
    Ok(document.0.get_or_init(|| Bytes::from(xml)).clone())
}

fn reframe(body: BodyDataStream, chunks: Chunks) -> impl Stream<Item = Result<Bytes>> {
    let batches = stream::try_unfold((body, chunks), |(mut body, mut chunks)| async move {
        match body.try_next().await.map_err(incomplete)? {
            Some(piece) => Ok(Some((chunks.split(piece)?, (body, chunks)))),
            None if chunks.position == Position::Trailer => Ok(None),
            None => Err(incomplete("the last chunk is missing")),
        }
    });
    batches.map_ok(|pieces| stream::iter(pieces).map(Ok)).try_flatten()
}

/// Follows the framing of an `aws-chunked` body.
#[derive(Debug)]
struct Chunks {
    signed: bool,
    position: Position,
    line: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Position {
    /// In the line with a chunk's size.
    Size,
    /// This many bytes before the end of a chunk's data.
    Data(u64),
    /// In the line break after the data.
    Break,
    Trailer,
}

impl Chunks {
    fn new(signed: bool) -> Chunks {
        Chunks { signed, position: Position::Size, line: Vec::new() }
    }

    /// Returns the slices to pass on for the next piece of the body. No data is copied.
    fn split(&mut self, mut piece: Bytes) -> Result<Vec<Bytes>> {
        let (whole, mut out) = (piece.clone(), Vec::new());
        while !piece.is_empty() {
            match self.position {
                Position::Trailer => out.push(std::mem::take(&mut piece)),
                Position::Data(left) => {
                    let data = piece.split_to(piece.len().min(usize::try_from(left).unwrap_or(usize::MAX)));
                    let left = left - data.len() as u64;
                    self.position = if left == 0 { Position::Break } else { Position::Data(left) };
                    out.extend([format!("{:x}\r\n", data.len()).into(), data, Bytes::from_static(b"\r\n")]);
                }
                Position::Size | Position::Break => {
                    let end = piece.iter().take(CHUNK_LINE_MAX).position(|byte| *byte == b'\n');
                    let len = end.map_or(piece.len(), |end| end + 1);
                    if self.line.len() + len > CHUNK_LINE_MAX {
                        bail!(InvalidRequest, "a chunk header is too long");
                    }
                    self.line.extend_from_slice(&piece.split_to(len));
                    if self.line.ends_with(b"\n") {
                        self.position = self.after_line()?;
                        self.line.clear();
                        out.extend(
                            (self.position == Position::Trailer).then(|| Bytes::from_static(b"0\r\n")),
                        );
                    }
                }
            }
        }
        Ok(if self.signed { vec![whole] } else { out })
    }

    fn after_line(&self) -> Result<Position> {
        let malformed = || error!(InvalidRequest, "the aws-chunked encoding of the body is malformed");
        let line = str::from_utf8(&self.line).ok().and_then(|line| line.strip_suffix("\r\n"));
        let line = line.ok_or_else(malformed)?;
        if self.position == Position::Break {
            return if line.is_empty() { Ok(Position::Size) } else { Err(malformed()) };
        }
        // s3s reads at most eight digits, and must not see another size than this parser.
        let digits = line.split_once(';').map_or(line, |(digits, _)| digits);
        let is_plain =
            digits.bytes().all(|digit| digit.is_ascii_hexdigit()) && (!self.signed || digits.len() <= 8);
        let size = u64::from_str_radix(digits, 16).ok().filter(|_| is_plain).ok_or_else(malformed)?;
        ensure!(
            !self.signed || size <= SIGNED_CHUNK_MAX,
            InvalidRequest,
            "a signed chunk of {size} bytes exceeds the limit of {SIGNED_CHUNK_MAX}; send smaller chunks"
        );
        Ok(if size == 0 { Position::Trailer } else { Position::Data(size) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the data and the trailer of an unsigned body.
    fn decode(mut body: &[u8]) -> (Vec<u8>, &[u8]) {
        let mut data = Vec::new();
        loop {
            let end = body.iter().position(|byte| *byte == b'\r').unwrap();
            let size = usize::from_str_radix(str::from_utf8(&body[..end]).unwrap(), 16).unwrap();
            body = &body[end + 2..];
            if size == 0 {
                return (data, body);
            }
            data.extend_from_slice(&body[..size]);
            body = body[size..].strip_prefix(b"\r\n").unwrap();
        }
    }

    #[test]
    fn splitting_keeps_the_data_and_the_trailer_for_every_piece_size() {
        let body = b"5\r\nhel\r\n\r\n10\r\n0123456789abcdef\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n";
        for size in 1..=body.len() {
            let mut chunks = Chunks::new(false);
            let pieces =
                body.chunks(size).flat_map(|piece| chunks.split(Bytes::copy_from_slice(piece)).unwrap());
            let out = pieces.collect::<Vec<_>>().concat();
            assert_eq!(decode(&out), decode(body));
            assert_eq!(chunks.position, Position::Trailer);
        }
    }

    #[test]
    fn malformed_framing_is_refused() {
        for body in ["x\r\n", "+1\r\n", "\r\n", "1\n", "1\r\nab\r\n", "000000001\r\n", &"1".repeat(129)] {
            assert!(Chunks::new(true).split(Bytes::from(body.to_owned())).is_err(), "{body:?}");
        }
    }
}
