//! `CompleteMultipartUpload`: joins the parts in an unnamed file, and publishes it. The parts stay until that is done.

use std::collections::BTreeMap;

use ring::digest::{Context, SHA256};
use s3s::dto::{self, CompletedPart, ETag};

use super::checksum::{Algorithm, Checksum, Hasher, with_checksum};
use super::document;
use super::error::{Result, bail, ensure, error};
use super::guard::header;
use super::list::{Encoding, echoed};
use super::location::Location;
use super::multipart::{self, Part, Upload, part_number, part_path};
use super::object::{Object, signed};
use super::record::{Content, Multipart};
use super::service::Call;
use super::write::{self, Draft};
use crate::staging::Source;

/// The least size of every part but the last, as in S3.
const PART_SIZE_MIN: u64 = 5 << 20;
/// The most runs of equally sized parts that a record holds.
const RUNS_MAX: usize = 256;

pub(super) async fn complete(
    call: &Call,
    input: dto::CompleteMultipartUploadInput,
) -> Result<dto::CompleteMultipartUploadOutput> {
    let location = Location::new(&input.bucket, &input.key)?;
    let listed = document::of_request::<dto::CompletedMultipartUpload>(call)?.parts.unwrap_or_default();
    ensure!(!listed.is_empty(), MalformedXML, "a completion must list at least one part");
    let completion = fingerprint(&input, &listed);
    let mut upload = None;
    let joined = async {
        let upload = upload.insert(multipart::find_upload(call, &input.key, &input.upload_id).await?);
        join(call, &input, &location, upload, &listed, completion).await
    };
    let (etag, content) = match joined.await {
        Ok(joined) => joined,
        // A client that lost the response repeats the request, possibly while the first one still runs.
        Err(error) => match Object::find(&call.user, &location).await {
            Ok(Some(object))
                if object.content.multipart.as_ref().is_some_and(|made| made.completion == completion) =>
            {
                (object.etag(), object.content)
            }
            _ => return Err(error),
        },
    };
    if let Some(upload) = upload
        && let Err(error) = call.staging().remove(&upload).await
    {
        log::warn!("cannot delete the parts of a completed upload; they will expire: {error}");
    }
    let output = dto::CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, Encoding::URL.apply(&input.key))),
        bucket: Some(input.bucket),
        key: Some(echoed(&input.key)),
        e_tag: Some(etag),
        checksum_type: content.checksum.as_ref().map(Checksum::kind),
        ..Default::default()
    };
    Ok(with_checksum!(output, content.checksum.as_ref()))
}

fn fingerprint(input: &dto::CompleteMultipartUploadInput, listed: &[CompletedPart]) -> [u8; 8] {
    let mut digest = Context::new(&SHA256);
    digest.update(format!("{}/{} {}", input.bucket, input.key, input.upload_id).as_bytes());
    for part in listed {
        digest.update(&part.part_number.unwrap_or(0).to_be_bytes());
        digest.update(part.e_tag.as_ref().map_or("", ETag::value).as_bytes());
    }
    *digest.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

async fn join(
    call: &Call,
    input: &dto::CompleteMultipartUploadInput,
    location: &Location<'_>,
    upload: &Upload,
    listed: &[CompletedPart],
    completion: [u8; 8],
) -> Result<(ETag, Content)> {
    let stored = multipart::parts(call, upload).await?;
    let parts = select(listed, &stored)?;
    let size = parts.iter().map(|(_, part)| part.metadata.len()).sum();
    call.check_size(size)?;
    ensure!(
        input.mpu_object_size.is_none_or(|claimed| claimed == signed(size)),
        InvalidRequest,
        "the parts have {size} bytes, which differs from x-amz-mp-object-size"
    );
    let content = describe(upload, &parts, completion)?;
    verify(call, input, content.checksum.as_ref(), &parts)?;

    write::check_early(call, location).await?;
    let draft = Draft::on(&call.staging().joining_fs(&call.user, &upload.dir).await?, call, location).await?;
    let sources = parts.iter().map(|(number, part)| Source {
        path: part_path(upload, *number),
        len: part.metadata.len(),
        ino: Some(part.metadata.ino()),
    });
    let sources: Vec<_> = sources.collect();
    if let Some(position) = call.staging().join(&draft.file, sources).await? {
        bail!(InvalidPart, "part {} was replaced during the completion", parts[position].0);
    }
    if let Some(multipart) = &content.multipart {
        // Without an algorithm of the upload, the parts' checksums only protected their transfer.
        let described = parts.iter().map(|(_, part)| {
            (part.metadata.len(), part.content.checksum.clone().filter(|_| content.checksum.is_some()))
        });
        let described: Vec<_> = described.collect();
        super::parts::store(&draft.file, multipart, &described).await?;
    }
    let published = draft.publish(size, content.clone(), upload.info.headers.clone()).await?;
    Ok((content.etag(&published), content))
}

/// Returns the stored parts that the request lists.
fn select<'a>(listed: &[CompletedPart], stored: &'a BTreeMap<u16, Part>) -> Result<Vec<(u16, &'a Part)>> {
    let is_ascending = listed.is_sorted_by(|a, b| a.part_number < b.part_number);
    ensure!(is_ascending, InvalidPartOrder, "the parts must be listed in ascending order");
    let mut parts = Vec::new();
    for wanted in listed {
        let number = part_number(wanted.part_number.unwrap_or(0))?;
        let part = stored.get(&number).filter(|part| wanted.e_tag.as_ref() == Some(&part.etag()));
        let part =
            part.ok_or_else(|| error!(InvalidPart, "part {number} does not exist, or has another ETag"))?;
        let claims = [
            &wanted.checksum_crc32,
            &wanted.checksum_crc32c,
            &wanted.checksum_crc64nvme,
            &wanted.checksum_sha1,
            &wanted.checksum_sha256,
        ];
        for (algorithm, claim) in Algorithm::ALL.into_iter().zip(claims) {
            let Some(claim) = claim.as_deref().filter(|claim| !claim.is_empty()) else { continue };
            let checksum = part.content.checksum.as_ref().filter(|checksum| checksum.algorithm == algorithm);
            let is_as_claimed = checksum.is_some_and(|sum| sum.matches(claim));
            ensure!(is_as_claimed, InvalidPart, "part {number} has another checksum");
        }
        parts.push((number, part));
    }
    if let Some((number, _)) =
        parts.iter().rev().skip(1).find(|(_, part)| part.metadata.len() < PART_SIZE_MIN)
    {
        bail!(EntityTooSmall, "part {number} is not the last, and has under {PART_SIZE_MIN} bytes");
    }
    Ok(parts)
}

/// Combines the checksums of the parts, if all have one of this algorithm and it allows that.
fn combine(algorithm: Algorithm, is_composite: bool, parts: &[(u16, &Part)]) -> Option<Checksum> {
    let sums = parts.iter().map(|(_, part)| {
        let checksum = part.content.checksum.as_ref().filter(|checksum| checksum.algorithm == algorithm)?;
        Some((checksum, part.metadata.len()))
    });
    let sums = sums.collect::<Option<Vec<_>>>()?;
    if is_composite {
        Some(Checksum::composite(algorithm, &sums))
    } else {
        Checksum::concatenated(algorithm, &sums)
    }
}

fn describe(upload: &Upload, parts: &[(u16, &Part)], completion: [u8; 8]) -> Result<Content> {
    let (mut md5s, mut runs) = (Hasher::new(None), Vec::<(u16, u64)>::new());
    for (_, part) in parts {
        md5s.update(&part.content.md5.unwrap_or_default());
        match runs.last_mut() {
            Some((count, size)) if *size == part.metadata.len() => *count += 1,
            _ => runs.push((1, part.metadata.len())),
        }
    }
    let count = runs.iter().map(|(count, _)| count).sum();
    if runs.len() > RUNS_MAX {
        runs.clear();
    }
    let checksum = upload.info.algorithm.map(|algorithm| {
        combine(algorithm, upload.info.is_composite, parts)
            .ok_or_else(|| error!(InvalidPart, "a part has no checksum"))
    });
    let multipart = Some(Box::new(Multipart { parts: count, runs, completion }));
    Ok(Content { md5: Some(md5s.finish().md5), checksum: checksum.transpose()?, multipart })
}

/// Compares the object's checksum with the one in the request.
fn verify(
    call: &Call,
    input: &dto::CompleteMultipartUploadInput,
    checksum: Option<&Checksum>,
    parts: &[(u16, &Part)],
) -> Result<()> {
    if let (Some(claimed), Some(checksum)) = (&input.checksum_type, checksum) {
        ensure!(*claimed == checksum.kind(), BadDigest, "the upload was created with another checksum type");
    }
    for algorithm in Algorithm::ALL {
        let Some(claim) = header(&call.headers, algorithm.header()) else { continue };
        // An upload that named no algorithm can still have parts with checksums.
        let actual = checksum.cloned().or_else(|| combine(algorithm, claim.contains('-'), parts));
        let actual = actual.filter(|actual| actual.algorithm == algorithm);
        let actual =
            actual.ok_or_else(|| error!(InvalidRequest, "the upload does not use {}", algorithm.name()))?;
        ensure!(actual.matches(claim), BadDigest, "the object does not match {}", algorithm.header());
    }
    Ok(())
}
