//! Evaluates the conditional headers of a read, in the order of RFC 9110. Entity tags are passed without their quotes.

use std::time::SystemTime;

use axum::http::HeaderMap;

use crate::clock::unix;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Passed,
    Failed,
    NotModified,
}

/// Returns whether a list of entity tags names `etag`. Some clients omit the quotes.
pub(crate) fn matches(list: &str, etag: &str) -> bool {
    list.split(',').map(str::trim).any(|tag| tag == "*" || tag.trim_matches('"') == etag)
}

/// Returns all lines of a header as one list, unless it is empty.
fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    let lines = headers.get_all(name).iter().filter(|line| !line.is_empty());
    let lines: Vec<_> = lines.map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
    (!lines.is_empty()).then(|| lines.join(","))
}

fn date(text: &str) -> Option<u64> {
    httpdate::parse_http_date(text).ok().map(unix)
}

/// Evaluates the four conditional headers whose names start with `prefix`.
pub(crate) fn evaluate(headers: &HeaderMap, prefix: &str, etag: &str, modified: SystemTime) -> Outcome {
    let get = |name: &str| header(headers, &format!("{prefix}{name}"));
    let modified_since = |name: &str| Some(unix(modified) > date(&get(name)?)?);
    let failed = match get("if-match") {
        Some(list) => !matches(&list, etag),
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
pub(crate) fn range_applies(headers: &HeaderMap, etag: &str, modified: SystemTime) -> bool {
    header(headers, "if-range")
        .is_none_or(|text| text.trim_matches('"') == etag || date(&text) == Some(unix(modified)))
}
