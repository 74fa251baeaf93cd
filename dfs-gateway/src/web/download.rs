//! Sends one file, or one range of it.
//!
//! No file is active content. The guard adds a sandboxing policy, and only media and plain text are sent inline.

use std::ffi::OsStr;
use std::ops::Range;
use std::path::Path;
use std::time::SystemTime;

use axum::body::Body;
use axum::extract::Query;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_RANGE,
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, LAST_MODIFIED, RANGE,
};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Response};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::error::{Error, Result};
use super::names::WebPath;
use super::scope::Scope;
use crate::conditions::{self, Outcome};
use crate::{clock, transfer};

/// A file that is opened in a tab of its own may load only itself.
const POLICY: &str = "sandbox; default-src 'none'; img-src 'self'; media-src 'self'; style-src 'unsafe-inline'; frame-ancestors 'none'";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Returns a `Content-Disposition` value.
pub(super) fn disposition(kind: &str, name: &OsStr) -> String {
    format!("{kind}; filename*=UTF-8''{}", utf8_percent_encode(&name.to_string_lossy(), ESCAPED))
}

/// Returns a file's content type, and whether a browser may show it in place.
fn content_type(path: &Path) -> (&'static str, bool) {
    match mime_guess::from_path(path).first_raw().unwrap_or_default() {
        // An `img` element needs the type, and runs no script.
        kind @ "image/svg+xml" => (kind, false),
        kind if kind.contains("xml") => ("application/octet-stream", false),
        kind if ["image/", "audio/", "video/"].iter().any(|media| kind.starts_with(media)) => (kind, true),
        kind @ "application/pdf" => (kind, true),
        "text/plain" => ("text/plain; charset=utf-8", true),
        _ => ("application/octet-stream", false),
    }
}

/// Parses a header with one range. Others are ignored, as HTTP allows. An empty result is unsatisfiable.
fn parse_range(header: &str, len: u64) -> Option<Range<u64>> {
    let (first, last) = header.strip_prefix("bytes=")?.trim().split_once('-')?;
    if first.is_empty() {
        return Some(len.saturating_sub(last.parse().ok()?)..len);
    }
    let (first, last): (u64, u64) =
        (first.parse().ok()?, if last.is_empty() { u64::MAX } else { last.parse().ok()? });
    (first <= last).then(|| first..last.saturating_add(1).min(len))
}

/// Evaluates a request's conditions. Returns whether the client's copy is current.
pub(super) fn is_cached(request: &HeaderMap, tag: &str, modified: SystemTime) -> Result<bool> {
    let outcome = conditions::evaluate(request, "", tag, modified);
    if outcome == Outcome::Failed {
        let message = "the file does not meet the request's conditions; it may have changed";
        return Err(Error::new(StatusCode::PRECONDITION_FAILED, "changed", message));
    }
    Ok(outcome == Outcome::NotModified)
}

#[derive(Debug, Deserialize)]
pub(super) struct Get {
    path: WebPath,
    #[serde(default)]
    download: bool,
}

pub(super) async fn get(scope: Scope, Query(get): Query<Get>, request: HeaderMap) -> Result<Response> {
    let (file, found) = scope.open(&get.path).await?;
    let (len, tag, modified) = (found.len(), transfer::version_tag(&found), found.modified());
    let mut headers = vec![(ETAG, format!("\"{tag}\"")), (CACHE_CONTROL, "private, no-cache".to_owned())];
    headers.push((CONTENT_SECURITY_POLICY, POLICY.to_owned()));
    // HTTP has no dates before 1970, and forbids this header to be in the future.
    if (SystemTime::UNIX_EPOCH..=clock::now()).contains(&modified) {
        headers.push((LAST_MODIFIED, httpdate::fmt_http_date(modified)));
    }
    if is_cached(&request, &tag, modified)? {
        return Ok((StatusCode::NOT_MODIFIED, AppendHeaders(headers)).into_response());
    }
    let range = request.get(RANGE).filter(|_| conditions::range_applies(&request, &tag, modified));
    let (status, range) = match range.and_then(|range| parse_range(range.to_str().ok()?, len)) {
        Some(range) if range.is_empty() => {
            let error =
                Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "invalid", "the range is outside the file");
            return Ok(([(CONTENT_RANGE, format!("bytes */{len}"))], error).into_response());
        }
        Some(range) => {
            headers.push((CONTENT_RANGE, format!("bytes {}-{}/{len}", range.start, range.end - 1)));
            (StatusCode::PARTIAL_CONTENT, range)
        }
        None => (StatusCode::OK, 0..len),
    };
    let (kind, is_passive) = content_type(&get.path);
    let place = if is_passive && !get.download { "inline" } else { "attachment" };
    headers.extend([
        (CONTENT_TYPE, kind.to_owned()),
        (CONTENT_DISPOSITION, disposition(place, get.path.file_name().unwrap_or_default())),
        (CONTENT_LENGTH, (range.end - range.start).to_string()),
        (ACCEPT_RANGES, "bytes".to_owned()),
    ]);
    Ok((status, AppendHeaders(headers), Body::from_stream(transfer::send(file, range, found)))
        .into_response())
}
