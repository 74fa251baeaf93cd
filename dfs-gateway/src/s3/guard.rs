//! Checks how a request is signed, before `s3s` verifies the signature or reads any of the body.
//!
//! `s3s` itself limits the clock skew of version 4 to 15 minutes.

use std::collections::BTreeSet;

use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, header::AsHeaderName};
use percent_encoding::percent_decode_str;

use super::error::{Error, Result, bail, ensure, error};
use super::supported::SUBRESOURCES;
use crate::clock;

const SKEW_SECONDS_MAX: u64 = 15 * 60;
pub(super) const PRESIGNED_SECONDS_MAX: u64 = 7 * 24 * 3600;
/// The most parameters in a query string.
const PARAMETERS_MAX: usize = 256;
/// The parameters of a presigned URL that belong to its signature.
const SIGNATURE_PARAMETERS: [&str; 7] = [
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-signature",
    "x-amz-signedheaders",
];

/// The decoded parameters of a request, without those that stand for headers or belong to the signature.
#[derive(Clone, Debug, Default)]
pub(super) struct Query(pub(super) Vec<(String, String)>);

impl Query {
    pub(super) fn parse(text: &str) -> Result<Query> {
        let decode = |text: &str| match percent_decode_str(&text.replace('+', " ")).decode_utf8() {
            Ok(text) => Ok(text.into_owned()),
            Err(_) => Err(error!(InvalidURI, "the query string is not valid UTF-8")),
        };
        let mut pairs = Vec::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            if pairs.len() >= PARAMETERS_MAX {
                bail!(InvalidURI, "the query has over {PARAMETERS_MAX} parameters");
            }
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            pairs.push((decode(name)?, decode(value)?));
        }
        Ok(Query(pairs))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }
}

/// Returns a header that is present, not empty and valid UTF-8.
pub(super) fn header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok().filter(|value| !value.is_empty())
}

/// How a request is signed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Signature {
    None,
    V2,
    V4(V4),
}

/// The fields of a version 4 signature.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct V4 {
    pub(super) credential: String,
    pub(super) signed_headers: String,
    pub(super) signature: String,
    /// The time, as `20270101T120000Z`.
    pub(super) time: String,
    pub(super) is_presigned: bool,
}

/// Refuses a signed request unless its signature covers everything that decides what the request does.
pub(super) fn check(head: &mut Parts, refuses_v2: bool) -> Result<(Query, Signature)> {
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    // s3s routes by a repeated parameter, but leaves it out of a version 2 signature.
    let mut names = BTreeSet::new();
    if let Some((name, _)) =
        query.0.iter().find(|(name, _)| SUBRESOURCES.contains(&name.as_str()) && !names.insert(name))
    {
        bail!(InvalidArgument, "the parameter {name:?} is repeated");
    }
    // s3s could otherwise verify another value than the one that is checked here.
    check_single(&head.headers, AUTHORIZATION.as_str())?;
    let authorization = header(&head.headers, AUTHORIZATION);
    // A proxy's own Authorization header does not disturb a presigned URL.
    let may_be_presigned = authorization.is_none_or(|text| !text.starts_with("AWS"));
    let signature = match (authorization, query.get("Signature"), query.get("X-Amz-Signature")) {
        (None, None, None) => Signature::None,
        (_, Some(_), None) if may_be_presigned => Signature::V2,
        (_, None, Some(signature)) if may_be_presigned => Signature::V4(presigned(&query, signature)?),
        (Some(text), None, None) if text.starts_with("AWS ") => {
            if !text.contains(':') {
                bail!(InvalidArgument, "the Authorization header must be AWS KEY:SIGNATURE");
            }
            check_date(&head.headers)?;
            Signature::V2
        }
        (Some(text), None, None) => Signature::V4(authorized(text, &head.headers)?),
        _ => bail!(InvalidArgument, "a request can have only one signature"),
    };
    for (name, value) in head.headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-")) {
        // s3s leaves such a value out of the signature.
        let is_text = str::from_utf8(value.as_bytes()).is_ok();
        ensure!(is_text, InvalidArgument, "the header {name} is not valid UTF-8");
    }
    match &signature {
        Signature::None => {}
        Signature::V2 => check_v2(&head.headers, &query, refuses_v2)?,
        Signature::V4(v4) => check_signed(&head.headers, &v4.signed_headers)?,
    }
    Ok((move_to_headers(query, &mut head.headers, signature == Signature::V2)?, signature))
}

fn presigned(query: &Query, signature: &str) -> Result<V4> {
    let field = |name: &str| query.get(name).unwrap_or_default().to_owned();
    if field("X-Amz-Expires").parse::<i64>().is_ok_and(|seconds| seconds <= 0) {
        bail!(AccessDenied, "the URL has expired");
    }
    ensure!(
        field("X-Amz-Expires").parse::<u64>().is_ok_and(|seconds| seconds <= PRESIGNED_SECONDS_MAX),
        AuthorizationQueryParametersError,
        "X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds (7 days)"
    );
    Ok(V4 {
        credential: field("X-Amz-Credential"),
        signed_headers: field("X-Amz-SignedHeaders"),
        signature: signature.to_owned(),
        time: field("X-Amz-Date"),
        is_presigned: true,
    })
}

fn authorized(authorization: &str, headers: &HeaderMap) -> Result<V4> {
    // The first comma ends the credential, unless the client put one into it. Such a header has too many fields.
    let fields =
        authorization.strip_prefix("AWS4-HMAC-SHA256 ").unwrap_or_default().split(',').collect::<Vec<_>>();
    let malformed = "the Authorization header is not an AWS4-HMAC-SHA256 signature";
    let field = |at: usize, name: &str| {
        let value =
            fields.get(at).filter(|_| fields.len() == 3).and_then(|field| field.trim().strip_prefix(name));
        value.map(str::to_owned).ok_or_else(|| error!(AuthorizationHeaderMalformed, "{malformed}"))
    };
    Ok(V4 {
        credential: field(0, "Credential=")?,
        signed_headers: field(1, "SignedHeaders=")?,
        signature: field(2, "Signature=")?,
        time: header(headers, "x-amz-date").unwrap_or_default().to_owned(),
        is_presigned: false,
    })
}

pub(super) fn refuse_v2() -> Error {
    error!(
        InvalidRequest,
        "this gateway refuses signature version 2; use AWS4-HMAC-SHA256. For boto3, pass \
         Config(signature_version=\"s3v4\"); for the AWS CLI, run: aws configure set s3.signature_version s3v4"
    )
}

/// Bounds the time in which a request with a version 2 signature can be replayed.
fn check_date(headers: &HeaderMap) -> Result<()> {
    let name = if headers.contains_key("x-amz-date") { "x-amz-date" } else { "date" };
    let text =
        header(headers, name).filter(|_| headers.get_all(name).iter().count() == 1).unwrap_or_default();
    let time = ["+0000", "-0000", "UTC"].iter().find_map(|zone| text.strip_suffix(zone));
    let text = time.map_or(text.to_owned(), |time| format!("{time}GMT"));
    // As in S3, the name of the day need not fit the date.
    let date = text.split_once(',').map_or("", |(_, date)| date);
    let time = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"]
        .iter()
        .find_map(|day| httpdate::parse_http_date(&format!("{day},{date}")).ok())
        .ok_or_else(|| error!(AccessDenied, "the request needs a valid {name} header, in UTC"))?;
    ensure!(
        clock::unix(time).abs_diff(clock::unix_now()) <= SKEW_SECONDS_MAX,
        RequestTimeTooSkewed,
        "the request's time is over {SKEW_SECONDS_MAX} s from the gateway's; check both clocks"
    );
    Ok(())
}

fn check_single(headers: &HeaderMap, name: &str) -> Result<()> {
    let mut values = headers.get_all(name).iter();
    let is_single =
        values.next().is_none_or(|value| str::from_utf8(value.as_bytes()).is_ok()) && values.next().is_none();
    ensure!(is_single, InvalidArgument, "the header {name} is repeated, or not valid UTF-8");
    Ok(())
}

fn check_v2(headers: &HeaderMap, query: &Query, is_refused: bool) -> Result<()> {
    if is_refused {
        return Err(refuse_v2());
    }
    // s3s would sign these as absent.
    check_single(headers, "content-md5")?;
    check_single(headers, "content-type")?;
    let mut overrides = BTreeSet::new();
    for (name, _) in &query.0 {
        if name.starts_with("response-") && !overrides.insert(name) {
            bail!(InvalidArgument, "the parameter {name:?} is repeated");
        }
        // A client that replays a request for a bucket could add it.
        if name == "publicAccessBlock" {
            bail!(InvalidRequest, "signature version 2 does not cover {name}; use version 4");
        }
    }
    Ok(())
}

/// Refuses unsigned `host` and `x-amz-*` headers. Otherwise a presigned PUT with an added `x-amz-copy-source` could read any object.
fn check_signed(headers: &HeaderMap, signed: &str) -> Result<()> {
    let is_signed = |name: &str| signed.split(';').any(|found| found == name);
    ensure!(is_signed("host"), AccessDenied, "the header host must be signed");
    for name in headers.keys().filter(|name| name.as_str().starts_with("x-amz-")) {
        // The payload's hash is part of a header signature in any case, and can only restrict a presigned request.
        let is_covered = name == "x-amz-content-sha256" || is_signed(name.as_str());
        ensure!(is_covered, AccessDenied, "the header {name} must be signed");
    }
    Ok(())
}

/// Turns the `x-amz-*` parameters into the headers that they stand for. Version 4 signs them as parameters, and version 2 as
/// those headers.
fn move_to_headers(query: Query, headers: &mut HeaderMap, is_v2: bool) -> Result<Query> {
    let mut rest = Query::default();
    for (name, value) in query.0 {
        let lower = name.to_ascii_lowercase();
        // The JavaScript SDK presigns a PUT with the checksum of an empty body, whatever is uploaded later.
        let is_placeholder = !is_v2 && lower == "x-amz-checksum-crc32" && value == "AAAAAA==";
        let is_header = lower.starts_with("x-amz-")
            || (is_v2 && matches!(lower.as_str(), "content-md5" | "content-type"));
        if !is_header {
            rest.0.push((name, value));
        } else if !is_placeholder && !SIGNATURE_PARAMETERS.contains(&lower.as_str()) {
            let (Ok(name), Ok(value)) = (HeaderName::try_from(lower), value.as_bytes().try_into()) else {
                bail!(InvalidArgument, "the parameter {name:?} is not a valid header");
            };
            headers.entry(name).or_insert(value);
        }
    }
    Ok(rest)
}
