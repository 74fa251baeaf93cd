//! Evaluates the conditional headers of reads and of copy sources, in the order of RFC 9110.

use std::time::SystemTime;

use axum::http::HeaderMap;
use s3s::dto::ETag;

use super::guard::header;
use crate::clock::unix;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Passed,
    Failed,
    NotModified,
}

/// Returns whether a list of entity tags names `etag`. Some clients omit the quotes.
pub(super) fn matches(list: &str, etag: &ETag) -> bool {
    list.split(',').map(str::trim).any(|tag| tag == "*" || tag.trim_matches('"') == etag.value())
}

fn date(text: &str) -> Option<u64> {
    httpdate::parse_http_date(text).ok().map(unix)
}

/// Evaluates the four conditional headers whose names start with `prefix`.
pub(super) fn evaluate(headers: &HeaderMap, prefix: &str, etag: &ETag, modified: SystemTime) -> Outcome {
    let get = |name: &str| header(headers, format!("{prefix}{name}"));
    let modified_since = |name: &str| Some(unix(modified) > date(get(name)?)?);
    let failed = match get("if-match") {
        Some(list) => !matches(list, etag),
        None => modified_since("if-unmodified-since") == Some(true),
    };
    let not_modified = match get("if-none-match") {
        Some(list) => matches(&list.replace("W/", ""), etag),
        None => modified_since("if-modified-since") == Some(false),
    };
    match (failed, not_modified) {
        (true, _) => Outcome::Failed,
        (false, true) => Outcome::NotModified,
        (false, false) => Outcome::Passed,
    }
}

/// Returns whether `If-Range` lets the range apply.
pub(super) fn range_applies(headers: &HeaderMap, etag: &ETag, modified: SystemTime) -> bool {
    header(headers, "if-range").is_none_or(|text| matches(text, etag) || date(text) == Some(unix(modified)))
}
