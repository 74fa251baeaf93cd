//! Uploads from HTML forms (`POST` to a bucket).
//!
//! `s3s` would hold the whole file in memory before it asks who sent it, so the gateway streams the form itself. The signed
//! policy precedes the file, and is verified before any of it is stored.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, ETAG, LOCATION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use multer::{Field, Multipart};
use ring::hmac;
use s3s::dto::PostResponse;
use s3s::post_policy::{PostPolicy, PostPolicyCondition};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::access::{self, Request};
use super::error::{Error, Result, bail, ensure, error};
use super::guard::{self, Query, header};
use super::list::{Encoding, echoed};
use super::location::Location;
use super::payload::{Payload, incomplete};
use super::record::{CONTENT_HEADERS, Headers};
use super::region::{self, Credential};
use super::service::{Call, Service};
use super::{lifecycle, settings, tagging, write};
use crate::{clock, secret};

/// The most bytes before the file.
const FIELDS_MAX: usize = 64 << 10;

/// The fields before the file, by their names in lower case.
type Fields = BTreeMap<String, String>;

pub(super) fn is_form(head: &Parts) -> bool {
    let is_form =
        |kind: &HeaderValue| kind.as_bytes().to_ascii_lowercase().starts_with(b"multipart/form-data");
    head.method == Method::POST && head.headers.get_all(CONTENT_TYPE).iter().any(is_form)
}

fn malformed(cause: impl std::fmt::Display) -> Error {
    error!(MalformedPOSTRequest, "cannot read the form: {cause}")
}

pub(super) async fn upload(
    service: &Arc<Service>,
    head: Parts,
    bucket: &str,
    body: Body,
) -> Result<Response<s3s::Body>> {
    let boundary =
        multer::parse_boundary(header(&head.headers, CONTENT_TYPE).unwrap_or_default()).map_err(malformed)?;
    let (mut fields, file) = open(body, boundary).await?;

    let Some(key) = fields.get_mut("key") else {
        bail!(InvalidArgument, "the form needs the field key, before the file");
    };
    // Old browsers send the whole path.
    let name = file.file_name().and_then(|path| path.rsplit(['/', '\\']).next()).unwrap_or_default();
    *key = key.replace("${filename}", name);
    let (key_id, policy) = authenticate(service, &fields).await?;
    let sizes = check_policy(&policy, &fields, bucket)?;

    let (key, headers) = (&fields["key"], headers_of(&fields)?);
    let query = &Query::default();
    let request =
        Request { operation: "PutObject", method: &Method::PUT, bucket, key, query, headers: &headers };
    let admitted = access::admit(service, &head.extensions, Some(key_id), request).await?;
    let call = Call { headers, ..admitted };
    let (location, mut stored) = (Location::new(bucket, key)?, Headers::of_request(&call.headers)?);
    if let Some(xml) = fields.get("tagging") {
        stored.tags = tagging::of_form(xml)?;
    }
    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    let payload = Payload::of_form(&call, file.map_err(incomplete).boxed(), sizes)?;
    let etag = write::store(&call, &location, payload, stored).await?.etag;
    Ok(respond(&location, &format!("\"{}\"", etag.value()), redirect, fields.get("success_action_status")))
}

/// Reads the fields, and returns them with the unread file.
async fn open(body: Body, boundary: String) -> Result<(Fields, Field<'static>)> {
    let (mut pieces, mut start) = (body.into_data_stream().fuse(), Vec::new());
    while start.len() <= FIELDS_MAX
        && let Some(piece) = pieces.try_next().await.map_err(incomplete)?
    {
        start.extend_from_slice(&piece);
    }
    let (mut start, is_whole) = (Bytes::from(start), pieces.is_done());
    let after_start = start.split_off(start.len().min(FIELDS_MAX));
    // multer buffers whatever is ready. It therefore gets the rest only once it has found the file, and one piece at a time.
    let (found_file, gate) = oneshot::channel::<()>();
    let rest = stream::iter([Ok(after_start)]).chain(pieces).then(|piece| yield_now().map(|()| piece));
    let mut form =
        Multipart::new(stream::iter([Ok(start)]).chain(gate.map(|_| rest).flatten_stream()), boundary);
    let opened = read_fields(&mut form).now_or_never();
    drop(found_file);
    opened.unwrap_or_else(|| {
        Err(if is_whole {
            malformed("it ends before its file")
        } else {
            error!(MaxPostPreDataLengthExceededError, "the fields before the file exceed {FIELDS_MAX} bytes")
        })
    })
}

async fn read_fields(form: &mut Multipart<'static>) -> Result<(Fields, Field<'static>)> {
    let mut fields = Fields::new();
    while let Some(field) = form.next_field().await.map_err(malformed)? {
        let name = field.name().unwrap_or_default().to_ascii_lowercase();
        if name == "file" {
            return Ok((fields, field));
        }
        let value = String::from_utf8(field.bytes().await.map_err(malformed)?.into()).map_err(malformed)?;
        let is_new = fields.insert(name.clone(), value).is_none();
        ensure!(is_new, InvalidArgument, "the field {name:?} is repeated");
    }
    Err(error!(InvalidArgument, "the form needs the field file"))
}

/// Verifies the signature of the policy, and returns the access key's ID with the policy.
async fn authenticate<'a>(service: &Service, fields: &'a Fields) -> Result<(&'a str, PostPolicy)> {
    let field = |name: &str| {
        fields.get(name).ok_or_else(|| error!(InvalidArgument, "the form needs the field {name}"))
    };
    if !fields.contains_key("policy") {
        bail!(AccessDenied, "the form has no signed policy; uploads without a key are not allowed");
    }
    let policy = field("policy")?;
    let (id, expected, given) = if let Some(credential) = fields.get("x-amz-credential") {
        let credential = Credential::parse(credential)
            .filter(|_| fields.get("x-amz-algorithm").is_some_and(|name| name == "AWS4-HMAC-SHA256"));
        let credential = credential.ok_or_else(|| {
            error!(InvalidArgument, "x-amz-credential or x-amz-algorithm is not that of signature version 4")
        })?;
        let key = credential.signing_key(&access::key(service, credential.key).await?.secret);
        (credential.key, hex::encode(hmac::sign(&key, policy.as_bytes())), field("x-amz-signature")?)
    } else {
        if service.gateway.config.s3_refuse_signature_v2 {
            return Err(guard::refuse_v2());
        }
        let (id, given) = (field("awsaccesskeyid")?, field("signature")?);
        let access_key = access::key(service, id).await?;
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, access_key.secret.as_bytes());
        (id.as_str(), BASE64_STANDARD.encode(hmac::sign(&key, policy.as_bytes())), given)
    };
    if !secret::equal(expected.as_bytes(), given.as_bytes()) {
        return Err(region::mismatch());
    }
    let policy = PostPolicy::from_base64(policy)
        .map_err(|cause| error!(InvalidPolicyDocument, "the form's policy is invalid: {cause}"))?;
    Ok((id, policy))
}

/// Compares the fields with the policy, and returns the sizes that it allows the file.
fn check_policy(policy: &PostPolicy, fields: &Fields, bucket: &str) -> Result<RangeInclusive<u64>> {
    ensure!(!policy.conditions.is_empty(), InvalidPolicyDocument, "the form's policy has no conditions");
    let is_current =
        lifecycle::seconds(&policy.expiration).is_some_and(|expiration| clock::unix_now() < expiration);
    ensure!(is_current, AccessDenied, "the form's policy has expired");
    let (mut sizes, mut covered) = (0..=u64::MAX, Vec::new());
    for condition in &policy.conditions {
        let value = |field: &str| {
            if field == "bucket" { bucket } else { fields.get(field).map_or("", String::as_str) }
        };
        let (field, holds) = match condition {
            PostPolicyCondition::Eq { field, value: wanted } => (field, value(field) == wanted),
            // A browser uses the last of several types.
            PostPolicyCondition::StartsWith { field, prefix } if field == "content-type" => {
                (field, value(field).split(',').all(|kind| kind.trim_start().starts_with(prefix)))
            }
            PostPolicyCondition::StartsWith { field, prefix } => (field, value(field).starts_with(prefix)),
            PostPolicyCondition::ContentLengthRange { min, max } => {
                sizes = *min.max(sizes.start())..=*max.min(sizes.end());
                continue;
            }
        };
        ensure!(holds, AccessDenied, "the field {field} does not meet the policy's condition");
        covered.push(field.as_str());
    }
    let is_exempt = |name: &str| {
        matches!(name, "policy" | "signature" | "x-amz-signature" | "awsaccesskeyid" | "submit")
            || name.starts_with("x-ignore-")
    };
    // A checksum can only make the upload fail.
    let is_checksum = |name: &str| name.starts_with("x-amz-checksum-");
    let mut names = fields.keys().map(String::as_str).chain(["bucket"]);
    match names.find(|name| !is_exempt(name) && !is_checksum(name) && !covered.contains(name)) {
        Some(name) => Err(error!(AccessDenied, "the policy has no condition for the field {name:?}")),
        None => Ok(sizes),
    }
}

/// Returns the headers that the same upload would have as a `PUT`.
fn headers_of(fields: &Fields) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        if name.starts_with("x-amz-")
            || name == "content-md5"
            || CONTENT_HEADERS.iter().any(|known| known == name)
        {
            let (Ok(header), Ok(value)) = (HeaderName::try_from(name), value.as_bytes().try_into()) else {
                bail!(InvalidArgument, "the field {name:?} is not a valid header");
            };
            headers.insert(header, value);
        }
    }
    Ok(headers)
}

fn respond(
    location: &Location<'_>,
    etag: &str,
    redirect: Option<&String>,
    status: Option<&String>,
) -> Response<s3s::Body> {
    let (bucket, key) = (location.bucket, Encoding::URL.apply(location.key));
    // As in S3, a URL that cannot be used is ignored.
    let redirect =
        redirect.filter(|url| url.starts_with("https://") || url.starts_with("http://")).and_then(|url| {
            let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
            let (separator, etag) = (if url.contains('?') { '&' } else { '?' }, Encoding::URL.apply(etag));
            let target = format!("{url}{separator}bucket={bucket}&key={key}&etag={etag}{fragment}");
            HeaderValue::try_from(target.as_bytes()).ok()
        });
    let (path, mut response) = (format!("/{bucket}/{key}"), Response::new(s3s::Body::empty()));
    *response.status_mut() = match (&redirect, status.map(String::as_str)) {
        (Some(_), _) => StatusCode::SEE_OTHER,
        (None, Some("200")) => StatusCode::OK,
        (None, Some("201")) => {
            let document = PostResponse { location: &path, bucket, key: &echoed(location.key), etag };
            *response.body_mut() = settings::to_xml(&document).unwrap_or_default().into();
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
            StatusCode::CREATED
        }
        (None, _) => StatusCode::NO_CONTENT,
    };
    let values = [(LOCATION, redirect.or(path.try_into().ok())), (ETAG, etag.try_into().ok())];
    response.headers_mut().extend(values.into_iter().filter_map(|(name, value)| Some((name, value?))));
    response
}
