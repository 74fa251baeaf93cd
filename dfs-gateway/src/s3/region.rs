//! Accepts version 4 signatures for the region names that `s3s` refuses, such as s3cmd's default `US`.
//!
//! `s3s` allows only lower-case letters, digits and hyphens, and the name is part of every signature. A request for another
//! name is therefore verified here, and signed again for [`SUBSTITUTE`]. `s3s` then makes all of its usual checks.

use axum::body::{Body, BodyDataStream};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryStreamExt, stream};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::digest::{SHA256, digest};
use ring::hmac;

use super::body::{CHUNK_LINE_MAX, SIGNED_CHUNK_MAX};
use super::error::{Error, Result, WRONG_SIGNATURE, bail, ensure, error};
use super::guard::{Query, V4, header};
use super::payload::incomplete;
use crate::secret;

const SUBSTITUTE: &str = "us-east-1";
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const TRAILER_MAX: usize = 16 << 10;
const TRAILER_SIGNATURE: &str = "x-amz-trailer-signature:";

/// The parts of `KEY/DATE/REGION/s3/aws4_request`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Credential<'a> {
    pub(super) key: &'a str,
    date: &'a str,
    pub(super) region: &'a str,
}

impl<'a> Credential<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Credential<'a>> {
        let (key, rest) = text.strip_suffix("/s3/aws4_request")?.split_once('/')?;
        let (date, region) = rest.split_once('/')?;
        Some(Credential { key, date, region })
    }

    pub(super) fn needs_substitute(self) -> bool {
        !self.region.is_empty() && self.region.parse::<s3s::region::Region>().is_err()
    }

    fn scope(self) -> String {
        format!("{}/{}/s3/aws4_request", self.date, self.region)
    }

    /// Derives the key that signs for this day and region.
    pub(super) fn signing_key(self, secret: &str) -> hmac::Key {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let steps = [self.date, self.region, "s3", "aws4_request"].into_iter();
        steps.fold(key(format!("AWS4{secret}").as_bytes()), |parent, step| {
            key(hmac::sign(&parent, step.as_bytes()).as_ref())
        })
    }
}

fn sha256(data: impl AsRef<[u8]>) -> String {
    hex::encode(digest(&SHA256, data.as_ref()))
}

pub(super) fn mismatch() -> Error {
    error!(SignatureDoesNotMatch, "{WRONG_SIGNATURE}")
}

/// Makes the signatures of one request for one region. Each one after the first covers its predecessor.
struct Signer {
    key: hmac::Key,
    /// The time and the scope, on two lines.
    context: String,
    last: String,
}

impl Signer {
    fn new(credential: Credential<'_>, time: &str, secret: &str) -> Signer {
        let context = format!("{time}\n{}", credential.scope());
        Signer { key: credential.signing_key(secret), context, last: String::new() }
    }

    fn sign(&mut self, kind: &str, hashes: &str) -> &str {
        let previous = if kind.is_empty() { String::new() } else { format!("{}\n", self.last) };
        let text = format!("AWS4-HMAC-SHA256{kind}\n{}\n{previous}{hashes}", self.context);
        self.last = hex::encode(hmac::sign(&self.key, text.as_bytes()));
        &self.last
    }
}

fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, RESERVED).to_string()
}

fn canonical_query(query: &Query) -> String {
    let pairs = query.0.iter().filter(|(name, _)| name != "X-Amz-Signature");
    let mut pairs: Vec<_> =
        pairs.map(|(name, value)| (encode(name.as_bytes()), encode(value.as_bytes()))).collect();
    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    pairs.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
}

/// Returns the hash of the canonical request.
fn request_hash(head: &Parts, path: &str, query: &Query, signature: &V4) -> String {
    let mut lines = vec![head.method.to_string(), path.to_owned(), canonical_query(query)];
    for name in signature.signed_headers.split(';') {
        let values = head.headers.get_all(name).into_iter().map(|value| {
            String::from_utf8_lossy(value.as_bytes()).split_whitespace().collect::<Vec<_>>().join(" ")
        });
        lines.push(format!("{name}:{}", values.collect::<Vec<_>>().join(",")));
    }
    let payload = header(&head.headers, "x-amz-content-sha256").filter(|_| !signature.is_presigned);
    lines.extend(["", &signature.signed_headers, payload.unwrap_or("UNSIGNED-PAYLOAD")].map(str::to_owned));
    sha256(lines.join("\n"))
}

/// Replaces the signatures of a request's chunks.
pub(super) struct Translation {
    client: Signer,
    substitute: Signer,
}

/// Verifies a request's signature, and replaces it with one for [`SUBSTITUTE`].
pub(super) fn translate(
    head: &mut Parts,
    signature: &V4,
    credential: Credential<'_>,
    secret: &str,
) -> Result<Translation> {
    let is_same_date = signature.time.get(..8) == Some(credential.date);
    ensure!(is_same_date, SignatureDoesNotMatch, "the credential has another date than the request");
    let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
    let path = encode(&percent_decode_str(head.uri.path()).collect::<Vec<_>>()).replace("%2F", "/");
    let mut client = Signer::new(credential, &signature.time, secret);
    // Some clients sign the path as they send it.
    let is_valid = [&path, head.uri.path()].into_iter().any(|path| {
        let expected = client.sign("", &request_hash(head, path, &query, signature));
        secret::equal(expected.as_bytes(), signature.signature.as_bytes())
    });
    if !is_valid {
        return Err(mismatch());
    }
    let replaced = Credential { region: SUBSTITUTE, ..credential };
    let (mut substitute, credential) =
        (Signer::new(replaced, &signature.time, secret), format!("{}/{}", replaced.key, replaced.scope()));
    for (_, value) in
        query.0.iter_mut().filter(|(name, _)| signature.is_presigned && name == "X-Amz-Credential")
    {
        value.clone_from(&credential);
    }
    let new = substitute.sign("", &request_hash(head, &path, &query, signature));
    if signature.is_presigned {
        let target = format!("{}?{}&X-Amz-Signature={new}", head.uri.path(), canonical_query(&query));
        head.uri = target.parse().map_err(|_| error!(InvalidURI, "the URL is too long"))?;
    } else {
        let value = format!(
            "AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={}, Signature={new}",
            signature.signed_headers
        );
        head.headers.insert(AUTHORIZATION, value.try_into().map_err(|_| mismatch())?);
    }
    Ok(Translation { client, substitute })
}

impl Translation {
    fn replace(&mut self, kind: &str, hashes: &str, given: &str) -> Result<&str> {
        let is_valid = secret::equal(self.client.sign(kind, hashes).as_bytes(), given.as_bytes());
        ensure!(is_valid, SignatureDoesNotMatch, "a chunk has a wrong signature");
        Ok(self.substitute.sign(kind, hashes))
    }

    /// Translates an `aws-chunked` body with signed chunks.
    pub(super) fn chunks(self, body: Body) -> impl Stream<Item = Result<Bytes>> {
        let reader = Reader { body: body.into_data_stream(), buffer: BytesMut::new() };
        stream::try_unfold(Some((self, reader)), |state| async {
            let Some((mut translation, mut reader)) = state else { return Ok(None) };
            let (mut out, is_last) = translation.chunk(&mut reader).await?;
            if is_last {
                out.extend(translation.trailer(&mut reader).await?.into_bytes());
            }
            Ok(Some((out.into(), (!is_last).then_some((translation, reader)))))
        })
    }

    /// Returns the next chunk, and whether it is the last.
    async fn chunk(&mut self, reader: &mut Reader) -> Result<(Vec<u8>, bool)> {
        let line = reader.line().await?;
        let fields = line.trim_end().split_once(";chunk-signature=");
        let fields =
            fields.and_then(|(size, signature)| Some((u64::from_str_radix(size, 16).ok()?, signature)));
        let Some((size @ ..=SIGNED_CHUNK_MAX, signature)) = fields else {
            bail!(
                InvalidRequest,
                "a chunk's header is malformed, or the chunk exceeds {SIGNED_CHUNK_MAX} bytes"
            );
        };
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        // The last chunk has no line break after its data.
        let data = reader.take(if size == 0 { 0 } else { size + 2 }).await?;
        let signature =
            self.replace("-PAYLOAD", &format!("{}\n{}", sha256(""), sha256(&data[..size])), signature)?;
        Ok(([format!("{size:x};chunk-signature={signature}\r\n").as_bytes(), &data].concat(), size == 0))
    }

    async fn trailer(&mut self, reader: &mut Reader) -> Result<String> {
        while reader.fill().await? {
            if reader.buffer.len() > TRAILER_MAX {
                bail!(InvalidRequest, "the trailer exceeds {TRAILER_MAX} bytes");
            }
        }
        let text = String::from_utf8_lossy(&reader.buffer);
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let (signatures, mut fields): (Vec<_>, Vec<_>) =
            lines.partition(|line| line.starts_with(TRAILER_SIGNATURE));
        if fields.is_empty() {
            return Ok("\r\n".to_owned());
        }
        fields.sort_unstable();
        let fields = fields.join("\n") + "\n";
        let given = signatures.first().map_or("", |line| &line[TRAILER_SIGNATURE.len()..]);
        let signature = self.replace("-TRAILER", &sha256(&fields), given.trim())?;
        Ok(format!("{fields}{TRAILER_SIGNATURE}{signature}\r\n\r\n"))
    }
}

struct Reader {
    body: BodyDataStream,
    buffer: BytesMut,
}

impl Reader {
    /// Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool> {
        let piece = self.body.try_next().await.map_err(incomplete)?;
        Ok(piece.map(|piece| self.buffer.extend_from_slice(&piece)).is_some())
    }

    async fn take(&mut self, len: usize) -> Result<BytesMut> {
        while self.buffer.len() < len {
            if !self.fill().await? {
                return Err(incomplete("it ends within a chunk"));
            }
        }
        Ok(self.buffer.split_to(len))
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") && line.len() < CHUNK_LINE_MAX {
            line.extend_from_slice(&self.take(1).await?);
        }
        Ok(String::from_utf8_lossy(&line).into_owned())
    }
}
