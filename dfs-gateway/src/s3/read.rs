//! `GetObject`, `HeadObject` and `GetObjectAttributes`.

use std::ops::Range;

use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG,
    EXPIRES, LAST_MODIFIED,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use futures_util::{StreamExt, TryStreamExt, stream};
use s3s::S3Response;
use s3s::dto::{self, StorageClass, StreamingBlob};

use super::checksum::{Checksum, with_checksum};
use super::error::{Error, Result, bail, error};
use super::guard::header;
use super::list::page_size;
use super::multipart::part_number;
use super::object::{Object, signed, timestamp};
use super::parts::{self, PartInfo};
use super::record::{CONTENT_HEADERS, Multipart, set};
use super::service::Call;
use super::{lifecycle, public};
use crate::conditions::{self, Outcome};
use crate::transfer;

pub(super) async fn get(call: &Call, input: dto::GetObjectInput) -> Result<S3Response<dto::GetObjectOutput>> {
    let object = public::open(call, &input.key).await?;
    let (range, headers) = describe(call, &input.key, &object, input.range, input.part_number).await?;
    let mut output = dto::GetObjectOutput::default();
    if let Some(file) = object.file {
        let len = range.end - range.start;
        let mut pieces = Box::pin(transfer::send(file, range, object.metadata));
        // Until the headers are sent, a failure can still be reported as an S3 error.
        let first = pieces.try_next().await?.unwrap_or_default();
        output.body = Some(StreamingBlob::from(if first.len() as u64 == len {
            s3s::Body::from(first)
        } else {
            s3s::Body::http_body_unsync(Body::from_stream(stream::iter([Ok(first)]).chain(pieces)))
        }));
    }
    Ok(S3Response::with_headers(output, headers))
}

pub(super) async fn head(
    call: &Call,
    input: dto::HeadObjectInput,
) -> Result<S3Response<dto::HeadObjectOutput>> {
    let object = public::open(call, &input.key).await?;
    let (_, headers) = describe(call, &input.key, &object, input.range, input.part_number).await?;
    Ok(S3Response::with_headers(dto::HeadObjectOutput::default(), headers))
}

pub(super) async fn attributes(
    call: &Call,
    input: dto::GetObjectAttributesInput,
) -> Result<dto::GetObjectAttributesOutput> {
    let object = Object::open(&call.user, &input.bucket, &input.key).await?;
    check_conditions(call, &object, &HeaderMap::new())?;
    let names = || input.object_attributes.iter().flat_map(|list| list.as_str().split(','));
    let wants = |name: &str| names().any(|wanted| wanted.trim() == name);
    // This operation gives a composite checksum without the number of parts.
    let checksum = object.content.checksum.as_ref().filter(|_| wants("Checksum")).map(|checksum| {
        let output = dto::Checksum { checksum_type: Some(checksum.kind()), ..Default::default() };
        with_checksum!(output, Some(&Checksum { parts: 0, ..checksum.clone() }))
    });
    let parts = match object.content.multipart.as_ref().filter(|_| wants("ObjectParts")) {
        Some(multipart) => {
            Some(list_parts(&object, multipart, input.part_number_marker, input.max_parts).await?)
        }
        None => None,
    };
    Ok(dto::GetObjectAttributesOutput {
        checksum,
        e_tag: wants("ETag").then(|| object.etag()),
        last_modified: Some(timestamp(object.modified())),
        object_parts: parts,
        object_size: wants("ObjectSize").then(|| signed(object.len())),
        storage_class: wants("StorageClass").then(|| StorageClass::from_static(StorageClass::STANDARD)),
        ..Default::default()
    })
}

/// Removes the quotes that `s3s` puts around the ETag of `GetObjectAttributes`. S3 has none there.
pub(super) fn unquote_etag(document: &mut s3s::Body) {
    if let Some(bytes) = document.bytes() {
        let text = String::from_utf8_lossy(&bytes);
        *document = text.replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>").into();
    }
}

/// Returns one page of an object's parts.
async fn list_parts(
    object: &Object,
    multipart: &Multipart,
    marker: Option<i32>,
    max: Option<i32>,
) -> Result<dto::GetObjectAttributesParts> {
    let (marker, max) = (marker.unwrap_or(0), page_size(max)?);
    let first =
        usize::try_from(marker).map_err(|_| error!(InvalidArgument, "the part number marker is negative"))?;
    let found = parts::read(object, multipart, first..first + usize::from(max), true).await?;
    let describe = |(PartInfo { range, checksum }, number): (PartInfo, i32)| {
        let size = Some(signed(range.end - range.start));
        let output = dto::ObjectPart { part_number: Some(number), size, ..Default::default() };
        with_checksum!(output, checksum.as_ref())
    };
    let page: Vec<_> = found.into_iter().zip(marker.saturating_add(1)..=i32::MAX).map(describe).collect();
    let last = page.last().and_then(|part| part.part_number);
    Ok(dto::GetObjectAttributesParts {
        is_truncated: Some(last.is_some_and(|last| last < multipart.parts.into())),
        max_parts: Some(max.into()),
        next_part_number_marker: last,
        part_number_marker: Some(marker),
        parts: Some(page),
        total_parts_count: Some(multipart.parts.into()),
    })
}

/// Returns the bytes to send and the headers of the response.
async fn describe(
    call: &Call,
    key: &str,
    object: &Object,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> Result<(Range<u64>, HeaderMap)> {
    let mut headers = HeaderMap::with_capacity(16);
    object.headers.add_to(&mut headers);
    if let Some(expiration) = lifecycle::header(call, object.candidate(key)) {
        set(&mut headers, "x-amz-expiration", expiration);
    }
    override_headers(call, &mut headers)?;
    disarm(&mut headers);
    let (etag, len) = (object.etag(), object.len());
    set(&mut headers, ETAG, format!("\"{}\"", etag.value()));
    set(&mut headers, LAST_MODIFIED, httpdate::fmt_http_date(object.modified()));
    check_conditions(call, object, &headers)?;

    let range = range.filter(|_| conditions::range_applies(&call.headers, etag.value(), object.modified()));
    let wants_checksum =
        header(&call.headers, "x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("ENABLED"));
    let mut part_checksum = None;
    let selected = match (range, part) {
        (Some(_), Some(_)) => bail!(InvalidRequest, "Range and partNumber exclude each other"),
        (Some(range), None)
            if let Ok(range) = range.check(len)
                && !range.is_empty() =>
        {
            Some(range)
        }
        (Some(_), None) => {
            let mut headers = HeaderMap::new();
            set(&mut headers, CONTENT_RANGE, format!("bytes */{len}"));
            let error = error!(InvalidRange, "the range is outside the object, which has {len} bytes");
            return Err(error.with_headers(headers));
        }
        (None, Some(part)) => {
            let found = find_part(object, part_number(part)?, wants_checksum).await?;
            part_checksum = found.checksum;
            Some(found.range)
        }
        (None, None) => None,
    };
    if let Some(range) = selected.as_ref().filter(|range| !range.is_empty()) {
        set(&mut headers, CONTENT_RANGE, format!("bytes {}-{}/{len}", range.start, range.end - 1));
    }
    if let (Some(_), Some(multipart)) = (part, &object.content.multipart) {
        headers.insert("x-amz-mp-parts-count", multipart.parts.into());
    }
    let range = selected.unwrap_or(0..len);
    if let Some(whole) = object.content.checksum.as_ref().filter(|_| wants_checksum)
        && let Some(checksum) = part_checksum.as_ref().or((range == (0..len)).then_some(whole))
    {
        set(&mut headers, checksum.algorithm.header(), checksum.text());
        set(&mut headers, "x-amz-checksum-type", whole.kind().as_str());
    }
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(CONTENT_LENGTH, (range.end - range.start).into());
    Ok((range, headers))
}

fn check_conditions(call: &Call, object: &Object, response: &HeaderMap) -> Result<()> {
    match conditions::evaluate(&call.headers, "", object.etag().value(), object.modified()) {
        Outcome::Passed => Ok(()),
        Outcome::Failed => {
            Err(error!(PreconditionFailed, "the object does not meet the request's conditions"))
        }
        Outcome::NotModified => {
            let kept = [ETAG, LAST_MODIFIED, CACHE_CONTROL, EXPIRES].into_iter();
            let kept = kept.filter_map(|name| response.get(&name).map(|value| (name, value.clone())));
            Err(error!(NotModified, "the object has not changed").with_headers(kept.collect()))
        }
    }
}

/// Applies the `response-*` parameters.
fn override_headers(call: &Call, headers: &mut HeaderMap) -> Result<()> {
    for (parameter, value) in &call.query.0 {
        let wanted = parameter.strip_prefix("response-");
        if let Some(name) = CONTENT_HEADERS.into_iter().find(|name| Some(name.as_str()) == wanted) {
            let invalid = |_| error!(InvalidArgument, "the value of {parameter} is not valid in a header");
            headers.insert(name, HeaderValue::try_from(value.as_bytes()).map_err(invalid)?);
        }
    }
    Ok(())
}

/// Makes a browser download the types in which it would run scripts.
fn disarm(headers: &mut HeaderMap) {
    let kind = headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("binary/octet-stream"));
    let kind = String::from_utf8_lossy(kind.as_bytes()).to_ascii_lowercase();
    // Browsers accept a list of types.
    let is_active = kind.split([',', ';']).map(str::trim).any(|kind| {
        ["/html", "/xml", "+xml", "/xsl"].iter().any(|end| kind.ends_with(end))
            || kind.starts_with("multipart/x-mixed")
    });
    if is_active {
        let disposition = header(headers, CONTENT_DISPOSITION).unwrap_or_default();
        let disposition = format!("attachment{}", disposition.find(';').map_or("", |at| &disposition[at..]));
        set(headers, CONTENT_DISPOSITION, disposition);
    }
}

async fn find_part(object: &Object, number: u16, with_checksum: bool) -> Result<PartInfo> {
    let multipart = object.content.multipart.as_ref();
    if number > multipart.map_or(1, |multipart| multipart.parts) {
        let message = format!("the object has no part {number}");
        return Err(Error::custom("InvalidPartNumber", StatusCode::RANGE_NOT_SATISFIABLE, message));
    }
    let Some(multipart) = multipart else { return Ok(PartInfo { range: 0..object.len(), checksum: None }) };
    let end = usize::from(number);
    let found = parts::read(object, multipart, end - 1..end, with_checksum).await?.pop();
    found.ok_or_else(|| error!(NotImplemented, "the sizes of this object's parts are not stored; use Range"))
}
