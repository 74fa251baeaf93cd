//! `CopyObject` and `UploadPartCopy`. Chunk servers share or copy the data; the gateway reads it only to hash it.

use std::ops::Range;

use axum::http::HeaderMap;
use dfs_client::fs::File;
use dfs_proto::units::IO_MAX;
use s3s::dto::{self, CopySource};

use super::checksum::{Algorithm, Checksum, Digests, Hasher, with_checksum};
use super::error::{Error, Result, bail, ensure, error};
use super::guard::header;
use super::location::{Location, MARKER_WITH_DATA};
use super::multipart::{NewPart, find_upload};
use super::object::{Object, timestamp};
use super::record::Headers;
use super::service::Call;
use super::write::{self, Draft};
use super::{acl, supported, tagging};
use crate::conditions::{self, Outcome};
use crate::{clock, transfer};

pub(super) async fn object(call: &Call, input: dto::CopyObjectInput) -> Result<dto::CopyObjectOutput> {
    let location = Location::new(&input.bucket, &input.key)?;
    let (source, is_same) = open_source(call, &input.key).await?;
    let algorithm = Algorithm::requested(&call.headers);
    let mut headers = if replaces("metadata", input.metadata_directive.as_ref().map(|it| it.as_str()))? {
        Headers::of_request(&call.headers)?
    } else {
        ensure!(
            !is_same || algorithm.is_some() || input.storage_class.is_some(),
            InvalidRequest,
            "copying an object to itself changes nothing; use the metadata directive REPLACE"
        );
        source.headers.clone()
    };
    // A copy is not public unless the request says so.
    (headers.is_public, headers.acl_mac) = (acl::of_request(&call.headers)?, None);
    let replaces_tags = replaces("tagging", input.tagging_directive.as_ref().map(|it| it.as_str()))?;
    headers.tags =
        if replaces_tags { tagging::of_request(&call.headers)? } else { source.headers.tags.clone() };
    let (len, mut content) = (source.len(), source.content.clone());
    call.check_size(len)?;
    let (etag, modified) = if location.is_marker() {
        ensure!(len == 0, InvalidArgument, "{MARKER_WITH_DATA}");
        (write::put_marker(call, &location, headers).await?, clock::now())
    } else {
        write::check_early(call, &location).await?;
        let draft = Draft::new(call, &location).await?;
        copy(&source, 0..len, &draft.file).await?;
        let is_known =
            content.checksum.as_ref().is_some_and(|sum| Some(sum.algorithm) == algorithm && sum.parts == 0);
        if algorithm.is_some() && !is_known {
            content = hash(&source, 0..len, algorithm).await?.into();
        }
        check_copy(&source, 0..len, &draft.file).await?;
        let published = draft.publish(len, content.clone(), headers).await?;
        (content.etag(&published), published.modified())
    };
    let result = dto::CopyObjectResult {
        e_tag: Some(etag),
        last_modified: Some(timestamp(modified)),
        checksum_type: content.checksum.as_ref().map(Checksum::kind),
        ..Default::default()
    };
    let result = with_checksum!(result, content.checksum.as_ref());
    Ok(dto::CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
}

/// Returns whether a directive takes the metadata or the tags from the request instead of the source.
fn replaces(kind: &str, directive: Option<&str>) -> Result<bool> {
    match directive {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(other) => bail!(InvalidArgument, "the {kind} directive {other:?} is not COPY or REPLACE"),
    }
}

pub(super) async fn part(call: &Call, input: dto::UploadPartCopyInput) -> Result<dto::UploadPartCopyOutput> {
    let upload = find_upload(call, &input.key, &input.upload_id).await?;
    let (source, _) = open_source(call, &input.key).await?;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..source.len(),
        Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < source.len() => first..last + 1,
        Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
            bail!(InvalidRange, "the range is outside the source, which has {} bytes", source.len())
        }
        Some(_) => bail!(InvalidArgument, "the source range must have the form bytes=FIRST-LAST"),
    };
    let part = NewPart::new(call, &upload, input.part_number, range.end - range.start).await?;
    let hashed = hash(&source, range.clone(), upload.info.algorithm);
    let ((), digests) = tokio::try_join!(copy(&source, range.clone(), &part.file), hashed)?;
    check_copy(&source, range, &part.file).await?;
    let part = part.publish(digests).await?;
    let result = dto::CopyPartResult {
        e_tag: Some(part.etag()),
        last_modified: Some(timestamp(part.metadata.modified())),
        ..Default::default()
    };
    let result = with_checksum!(result, part.content.checksum.as_ref());
    Ok(dto::UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
}

/// Returns the bucket and the key in `x-amz-copy-source`. As in S3, and unlike in `s3s`, a `+` there is a space.
pub(super) fn source_name(headers: &HeaderMap) -> Result<Option<(String, String)>> {
    let Some(text) = header(headers, "x-amz-copy-source") else { return Ok(None) };
    let source = CopySource::parse(&text.replace('+', "%20"));
    let source =
        source.map_err(|_| error!(InvalidArgument, "x-amz-copy-source must be BUCKET/KEY, URL-encoded"))?;
    let CopySource::Bucket { bucket, key, version_id } = source else {
        bail!(NotImplemented, "access points and outposts are not supported");
    };
    supported::check_version(version_id.as_deref())?;
    Ok(Some((bucket.into(), key.into())))
}

/// Opens the source, and returns whether it is the target.
async fn open_source(call: &Call, target: &str) -> Result<(Object, bool)> {
    let (bucket, key) =
        source_name(&call.headers)?.ok_or_else(|| error!(InvalidArgument, "the copy has no source"))?;
    let source = Object::open(&call.user, &bucket, &key).await?;
    let outcome =
        conditions::evaluate(&call.headers, "x-amz-copy-source-", source.etag().value(), source.modified());
    if outcome != Outcome::Passed {
        bail!(PreconditionFailed, "the source does not meet the request's conditions");
    }
    Ok((source, bucket == call.bucket && key == target))
}

fn changed() -> Error {
    error!(ServiceUnavailable, "the source was modified during the copy; retry").retry_later()
}

/// Fails if the source was overwritten, so that no copy mixes two versions.
async fn check_copy(source: &Object, range: Range<u64>, target: &File) -> Result<()> {
    match &source.file {
        Some(file) if !transfer::is_faithful(target, file, range, &source.metadata).await? => Err(changed()),
        _ => Ok(()),
    }
}

async fn copy(source: &Object, range: Range<u64>, target: &File) -> Result<()> {
    let len = range.end - range.start;
    match &source.file {
        Some(file) if len > 0 && target.copy_from(file, range.start, 0, len).await? != len => Err(changed()),
        _ => Ok(()),
    }
}

async fn hash(source: &Object, mut range: Range<u64>, algorithm: Option<Algorithm>) -> Result<Digests> {
    let mut hasher = Hasher::new(algorithm);
    if let Some(file) = &source.file {
        file.limit_read_ahead(range.end);
        while !range.is_empty() {
            let len = usize::try_from((range.end - range.start).min(IO_MAX.into())).unwrap_or(usize::MAX);
            let piece = file.read_bytes_at(len, range.start).await?;
            if piece.is_empty() {
                return Err(changed());
            }
            hasher.update(&piece);
            range.start += piece.len() as u64;
        }
    }
    Ok(hasher.finish())
}
