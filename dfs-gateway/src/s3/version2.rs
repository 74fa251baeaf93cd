//! Limits a URL that is presigned with version 2 to what was signed, and accepts the version 2 signatures that S3 accepts and
//! `s3s` does not.
//!
//! - botocore sends `/bucket`, and signs `/bucket/`.
//! - s3cmd writes `x-amz-date` as an HTTP date, and other clients end a date with `+0000`. Such a request is verified here, and
//!   signed again with a date that `s3s` reads. [`super::guard`] has checked the client's date.

use axum::http::header::{AUTHORIZATION, DATE, HOST};
use axum::http::request::Parts;
use s3s_sigv2::{Mode, calculate_signature, create_string_to_sign};

use super::error::{Result, ensure, error};
use super::guard::{PRESIGNED_SECONDS_MAX, Query, header};
use super::host::{Domain, Target};
use super::record::CONTENT_HEADERS;
use super::service::Service;
use super::{access, region};
use crate::{clock, secret};

/// The parameters for an object that the signature covers, apart from `response-*` and `x-amz-*`.
const COVERED: &str = "AWSAccessKeyId Expires Signature content-md5 content-type acl partNumber tagging uploadId uploads versionId";
const USE_V4: &str = "presign it with version 4. For boto3, pass Config(signature_version=\"s3v4\")";

/// Refuses a presigned URL whose holder could make it do more than was signed.
fn check_presigned(query: &Query, target: Option<Target>) -> Result<()> {
    // The holder of a URL for a listing can change or remove its prefix.
    let names_object = target.is_some_and(|target| target.has_key);
    ensure!(names_object, AccessDenied, "a URL with signature version 2 must name an object; {USE_V4}");
    for (name, _) in &query.0 {
        let is_content_header = |name: &str| CONTENT_HEADERS.iter().any(|known| known.as_str() == name);
        let is_covered = COVERED.split(' ').any(|covered| covered == name)
            || name.to_ascii_lowercase().starts_with("x-amz-")
            || name.strip_prefix("response-").is_some_and(is_content_header);
        ensure!(
            is_covered,
            AccessDenied,
            "signature version 2 does not cover the parameter {name:?}; {USE_V4}"
        );
    }
    let expires = query.get("Expires").and_then(|time| time.parse::<u64>().ok());
    ensure!(
        expires.is_some_and(|time| time <= clock::unix_now() + PRESIGNED_SECONDS_MAX),
        AccessDenied,
        "Expires must be at most {PRESIGNED_SECONDS_MAX} seconds (7 days) ahead"
    );
    Ok(())
}

/// Changes a request with a valid signature so that `s3s` accepts it.
pub(super) async fn translate(service: &Service, domain: Option<&Domain>, head: &mut Parts) -> Result<()> {
    let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
    query.0.sort_by(|a, b| a.0.cmp(&b.0));
    if query.get("Signature").is_some() {
        return check_presigned(&query, Target::of(head, domain));
    }
    let text = header(&head.headers, AUTHORIZATION).and_then(|text| text.strip_prefix("AWS "));
    let (id, given) = text.and_then(|text| text.split_once(':')).unwrap_or_default();
    let (id, given) = (id.to_owned(), given.to_owned());
    let key = access::key(service, &id).await?;
    let bucket = domain.and_then(|domain| domain.bucket(header(&head.headers, HOST)?));
    let sign = |head: &Parts| {
        let headers = head.headers.iter();
        let headers: Vec<_> = headers
            .filter_map(|(name, value)| Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?)))
            .collect();
        let (method, path, bucket) = (head.method.as_str(), head.uri.path(), bucket.as_deref());
        let text = create_string_to_sign(Mode::HeaderAuth, method, path, Some(&query.0), &headers, bucket);
        calculate_signature(&key.secret, &text)
    };
    let is_signed = |head: &Parts| secret::equal(sign(head).as_bytes(), given.as_bytes());

    let is_bucket = Target::of(head, domain).is_some_and(|target| !target.has_key);
    if is_bucket && !head.uri.path().ends_with('/') && !is_signed(head) {
        let uri = format!("{}/?{}", head.uri.path(), head.uri.query().unwrap_or_default());
        head.uri = uri.parse().map_err(|_| error!(InvalidURI, "the path is too long"))?;
    }
    if !is_signed(head) {
        return Err(region::mismatch());
    }
    head.headers.remove("x-amz-date");
    head.headers
        .insert(DATE, httpdate::fmt_http_date(clock::now()).try_into().expect("a date is a valid value"));
    let authorization = format!("AWS {id}:{}", sign(head));
    head.headers
        .insert(AUTHORIZATION, authorization.try_into().expect("its parts come from a header and Base64"));
    Ok(())
}
