//! Checks how a request is signed, before `s3s` verifies the signature or reads any of the body.
//!
//! `s3s` itself limits the clock skew to 15 minutes.

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header::AsHeaderName};
use percent_encoding::percent_decode_str;

use super::error::{Result, ensure, error};

const PRESIGNED_SECONDS_MAX: u64 = 7 * 24 * 3600;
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
    fn parse(text: &str) -> Result<Query> {
        let decode = |text: &str| match percent_decode_str(&text.replace('+', " ")).decode_utf8() {
            Ok(text) => Ok(text.into_owned()),
            Err(_) => Err(error!(InvalidURI, "the query string is not valid UTF-8")),
        };
        let mut pairs = Vec::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            ensure!(
                pairs.len() < PARAMETERS_MAX,
                InvalidURI,
                "the query has over {PARAMETERS_MAX} parameters"
            );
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

/// Refuses every request that is not completely signed with signature version 4.
pub(super) fn check(head: &mut Parts) -> Result<Query> {
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    let is_form =
        |kind: &HeaderValue| kind.as_bytes().to_ascii_lowercase().starts_with(b"multipart/form-data");
    ensure!(
        head.method != Method::POST || !head.headers.get_all(CONTENT_TYPE).iter().any(is_form),
        NotImplemented,
        "form uploads are not supported; use a presigned PUT"
    );
    let authorization = header(&head.headers, AUTHORIZATION).unwrap_or_default();
    ensure!(
        query.get("Signature").is_none() && !authorization.starts_with("AWS "),
        InvalidRequest,
        "signature version 2 is not supported; use AWS4-HMAC-SHA256. For boto3, pass \
         Config(signature_version=\"s3v4\"); for the AWS CLI, run: aws configure set s3.signature_version s3v4"
    );
    if query.get("X-Amz-Signature").is_some() {
        let seconds = query.get("X-Amz-Expires").and_then(|seconds| seconds.parse::<u64>().ok());
        ensure!(
            seconds.is_some_and(|seconds| seconds <= PRESIGNED_SECONDS_MAX),
            AuthorizationQueryParametersError,
            "X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds (7 days)"
        );
        check_signed(&head.headers, query.get("X-Amz-SignedHeaders").unwrap_or_default())?;
        return move_to_headers(query, &mut head.headers);
    }
    ensure!(
        !authorization.is_empty(),
        AccessDenied,
        "anonymous requests are not allowed; sign them with a key from `dfs key create`"
    );
    // The first comma ends the credential, unless the client put one into it. Such a header has too many fields.
    let fields: Vec<_> = authorization.split(',').collect();
    let signed = match fields[..] {
        [first, signed, _] if first.starts_with("AWS4-HMAC-SHA256 ") => {
            signed.trim().strip_prefix("SignedHeaders=")
        }
        _ => None,
    };
    let signed = signed.ok_or_else(|| {
        error!(AuthorizationHeaderMalformed, "the Authorization header is not an AWS4-HMAC-SHA256 signature")
    })?;
    check_signed(&head.headers, signed)?;
    Ok(query)
}

/// Without this check, the holder of a presigned PUT could add `x-amz-copy-source` and read any object.
fn check_signed(headers: &HeaderMap, signed: &str) -> Result<()> {
    let is_signed = |name: &str| signed.split(';').any(|found| found == name);
    ensure!(is_signed("host"), AccessDenied, "the header host must be signed");
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-")) {
        // s3s leaves such a value out of the signature.
        ensure!(
            str::from_utf8(value.as_bytes()).is_ok(),
            InvalidArgument,
            "the header {name} is not valid UTF-8"
        );
        // The payload's hash is part of a header signature in any case, and can only restrict a presigned request.
        ensure!(
            name == "x-amz-content-sha256" || is_signed(name.as_str()),
            AccessDenied,
            "the header {name} must be signed"
        );
    }
    Ok(())
}

/// Turns the `x-amz-*` parameters of a presigned URL, which its signature covers, into the headers that they stand for.
fn move_to_headers(query: Query, headers: &mut HeaderMap) -> Result<Query> {
    let mut rest = Query::default();
    for (name, value) in query.0 {
        let lower = name.to_ascii_lowercase();
        // The JavaScript SDK presigns a PUT with the checksum of an empty body, whatever is uploaded later.
        let is_placeholder = lower == "x-amz-checksum-crc32" && value == "AAAAAA==";
        if !lower.starts_with("x-amz-") {
            rest.0.push((name, value));
        } else if !is_placeholder && !SIGNATURE_PARAMETERS.contains(&lower.as_str()) {
            let (Ok(name), Ok(value)) = (HeaderName::try_from(lower), HeaderValue::try_from(value)) else {
                return Err(error!(InvalidArgument, "the parameter {name:?} is not a valid header"));
            };
            headers.entry(name).or_insert(value);
        }
    }
    Ok(rest)
}
