//! Multipart uploads up to their completion: creating, listing and aborting them, and storing their parts.
//!
//! A part is a file in the upload's staging directory. Its name is its number, and its record holds its digests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::SystemTime;

use dfs_client::fs::{Condition, File, Metadata};
use s3s::dto::{self, ChecksumType, ETag, StorageClass};
use serde::{Deserialize, Serialize};

use super::buckets;
use super::checksum::{Algorithm, Digests, checksum_type, with_checksum};
use super::error::{Result, bail, ensure, error};
use super::list::{Encoding, echoed, page_size};
use super::location::Location;
use super::object::{signed, timestamp};
use super::payload::Payload;
use super::record::{Content, Headers, Record, XATTR};
use super::service::Call;
use super::walk::common_prefix;
use super::write::{Draft, recorded};
use crate::clock;
use crate::staging::{self, Destination, Staged, in_upload};

pub(super) const KIND: &str = "s3";
const PARTS_MAX: u16 = 10_000;
const PART_SIZE_MAX: u64 = 5 << 30;

/// The record of an upload.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Info {
    pub(super) bucket: String,
    pub(super) key: String,
    pub(super) initiated: SystemTime,
    pub(super) headers: Headers,
    pub(super) algorithm: Option<Algorithm>,
    /// The object gets a checksum of its parts' checksums, not one of its data.
    pub(super) is_composite: bool,
}

impl Info {
    pub(super) fn checksum_type(&self) -> Option<ChecksumType> {
        self.algorithm.map(|_| checksum_type(self.is_composite))
    }
}

pub(super) type Upload = Staged<Info>;

#[derive(Debug)]
pub(super) struct Part {
    pub(super) metadata: Metadata,
    pub(super) content: Content,
}

impl Part {
    pub(super) fn etag(&self) -> ETag {
        self.content.etag(&self.metadata)
    }
}

pub(super) fn part_number(number: i32) -> Result<u16> {
    let number = u16::try_from(number).ok().filter(|number| (1..=PARTS_MAX).contains(number));
    number.ok_or_else(|| error!(InvalidArgument, "a part number must be 1 to {PARTS_MAX}"))
}

pub(super) fn part_path(upload: &Upload, number: u16) -> PathBuf {
    upload.dir.join(number.to_string())
}

pub(super) async fn upload_by_id(call: &Call, id: &str) -> Result<Option<Upload>> {
    Ok(call.staging().get(&call.user, KIND, id).await?)
}

pub(super) async fn find_upload(call: &Call, key: &str, id: &str) -> Result<Upload> {
    let is_for_key = |upload: &Upload| upload.info.bucket == call.bucket && upload.info.key == key;
    Ok(upload_by_id(call, id).await?.filter(is_for_key).ok_or(staging::Error::Gone)?)
}

/// Returns the keys and IDs of the account's uploads to a bucket. Some may be gone already.
pub(super) async fn uploads_in(call: &Call, bucket: &str) -> Result<Vec<(String, String)>> {
    let (top, mut found) = (format!("/{bucket}/"), Vec::new());
    for (id, path) in call.staging().destinations(&call.user, KIND).await? {
        let key = match path {
            Some(path) => path.strip_prefix(&top).map(str::to_owned),
            None => {
                upload_by_id(call, &id).await?.filter(|old| old.info.bucket == bucket).map(|old| old.info.key)
            }
        };
        found.extend(key.map(|key| (key, id)));
    }
    Ok(found)
}

pub(super) async fn parts(call: &Call, upload: &Upload) -> Result<BTreeMap<u16, Part>> {
    let read = async {
        let mut entries = call.staging().fs().read_dir_with_xattr(&upload.dir, XATTR).await?;
        let mut parts = BTreeMap::new();
        while let Some(entry) = entries.next_entry().await? {
            let Some(number) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let metadata = entry.metadata().await?;
            if let Some((content, _)) = Record::of_file(entry.xattr(), &metadata) {
                parts.insert(number, Part { metadata, content });
            }
        }
        Ok(parts)
    };
    Ok(read.await.map_err(in_upload)?)
}

fn destination<'a>(location: &'a Location<'_>) -> Destination<'a> {
    Destination { path: location.path(), may_replace: true }
}

/// A part that is being written. It replaces the part with its number atomically.
pub(super) struct NewPart {
    pub(super) file: File,
    len: u64,
}

impl NewPart {
    pub(super) async fn new(call: &Call, upload: &Upload, number: i32, len: u64) -> Result<NewPart> {
        let number = part_number(number)?;
        ensure!(len <= PART_SIZE_MAX, EntityTooLarge, "a part must not exceed {PART_SIZE_MAX} bytes");
        call.check_size(len)?;
        let location = Location::new(&upload.info.bucket, &upload.info.key)?;
        let (part, to) = ((upload.dir.as_path(), number.into()), destination(&location));
        Ok(NewPart { file: call.staging().create_part(&call.user, part, len, to).await?, len })
    }

    pub(super) async fn publish(self, digests: Digests) -> Result<Part> {
        let content = Content::from(digests);
        let options = recorded(self.len, content.clone(), Headers::default(), Condition::Any);
        Ok(Part { metadata: self.file.publish(&options).await.map_err(in_upload)?, content })
    }
}

pub(super) async fn create(
    call: &Call,
    input: dto::CreateMultipartUploadInput,
) -> Result<dto::CreateMultipartUploadOutput> {
    let location = Location::new(&input.bucket, &input.key)?;
    if location.is_marker() {
        bail!(InvalidArgument, "a key that ends with a slash is a directory, and cannot have parts");
    }
    let (headers, algorithm) = (Headers::of_request(&call.headers)?, Algorithm::requested(&call.headers));
    let is_composite = match (input.checksum_type.as_ref().map(ChecksumType::as_str), algorithm) {
        (None, algorithm) => algorithm != Some(Algorithm::Crc64Nvme),
        (Some(ChecksumType::COMPOSITE), Some(algorithm)) if algorithm != Algorithm::Crc64Nvme => true,
        (Some(ChecksumType::FULL_OBJECT), Some(algorithm)) if algorithm.crc().is_some() => false,
        (Some(kind), _) => bail!(InvalidRequest, "the checksum type {kind} needs another algorithm"),
    };
    buckets::check(&call.user, &input.bucket).await?;
    // Parts are written as root, so the user's right to the key is checked here. Each part and the completion check it again.
    drop(Draft::new(call, &location).await?);
    let (bucket, key) = (input.bucket.clone(), input.key.clone());
    let info = Info { bucket, key, initiated: clock::now(), headers, algorithm, is_composite };
    let Upload { id, info, .. } =
        call.staging().create(&call.user, KIND, info, destination(&location)).await?;
    Ok(dto::CreateMultipartUploadOutput {
        checksum_algorithm: algorithm.map(Algorithm::dto),
        checksum_type: info.checksum_type(),
        bucket: Some(info.bucket),
        key: Some(echoed(&info.key)),
        upload_id: Some(id),
        ..Default::default()
    })
}

pub(super) async fn put_part(call: &Call, input: dto::UploadPartInput) -> Result<dto::UploadPartOutput> {
    let mut payload = Payload::new(call, input.body)?;
    let upload = find_upload(call, &input.key, &input.upload_id).await?;
    if let Some(algorithm) = upload.info.algorithm {
        let sent = *payload.claims.algorithm.get_or_insert(algorithm);
        if sent != algorithm {
            bail!(InvalidRequest, "the upload uses {}, not {}", algorithm.name(), sent.name());
        }
    }
    let part = NewPart::new(call, &upload, input.part_number, payload.len).await?;
    let digests = payload.write_to(&part.file).await?;
    let part = part.publish(digests).await?;
    let output = dto::UploadPartOutput { e_tag: Some(part.etag()), ..Default::default() };
    Ok(with_checksum!(output, part.content.checksum.as_ref()))
}

pub(super) async fn abort(call: &Call, input: dto::AbortMultipartUploadInput) -> Result<()> {
    call.staging().remove(&find_upload(call, &input.key, &input.upload_id).await?).await?;
    call.staging().fs().sync_dir("/").await.map_err(in_upload)?;
    Ok(())
}

fn initiator(call: &Call) -> dto::Initiator {
    let dto::Owner { display_name, id } = buckets::owner(&call.user);
    dto::Initiator { display_name, id }
}

pub(super) async fn list_parts(call: &Call, input: dto::ListPartsInput) -> Result<dto::ListPartsOutput> {
    let (max, after) = (page_size(input.max_parts)?, input.part_number_marker.unwrap_or(0));
    let upload = find_upload(call, &input.key, &input.upload_id).await?;
    let mut rest = parts(call, &upload).await?.into_iter().filter(|(number, _)| i32::from(*number) > after);
    let describe = |(number, part): (u16, Part)| {
        let output = dto::Part {
            part_number: Some(number.into()),
            size: Some(signed(part.metadata.len())),
            e_tag: Some(part.etag()),
            last_modified: Some(timestamp(part.metadata.modified())),
            ..Default::default()
        };
        with_checksum!(output, part.content.checksum.as_ref())
    };
    let page: Vec<_> = rest.by_ref().take(max.into()).map(describe).collect();
    Ok(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(echoed(&input.key)),
        upload_id: Some(input.upload_id),
        checksum_algorithm: upload.info.algorithm.map(Algorithm::dto),
        checksum_type: upload.info.checksum_type(),
        initiator: Some(initiator(call)),
        owner: Some(buckets::owner(&call.user)),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        max_parts: Some(max.into()),
        part_number_marker: Some(after),
        is_truncated: Some(max > 0 && rest.next().is_some()),
        next_part_number_marker: page.last().and_then(|part| part.part_number),
        parts: Some(page),
        ..Default::default()
    })
}

pub(super) async fn list_uploads(
    call: &Call,
    input: dto::ListMultipartUploadsInput,
) -> Result<dto::ListMultipartUploadsOutput> {
    let (encoding, max) = (Encoding::new(input.encoding_type.as_ref())?, page_size(input.max_uploads)?);
    let [prefix, delimiter, key_marker, id_marker] =
        [&input.prefix, &input.delimiter, &input.key_marker, &input.upload_id_marker]
            .map(|parameter| parameter.as_deref().unwrap_or_default());
    buckets::check(&call.user, &input.bucket).await?;
    let all = uploads_in(call, &input.bucket).await?;
    // A position is a key and an upload ID, or a common prefix without one.
    let mut sorted = BTreeSet::new();
    for (key, id) in all.iter().filter(|(key, _)| key.starts_with(prefix)) {
        let position =
            common_prefix(key, prefix, delimiter).map_or((key.as_str(), id.as_str()), |common| (common, ""));
        if position > (key_marker, id_marker) && (position.0 > key_marker || !id_marker.is_empty()) {
            sorted.insert((position, id));
        }
    }
    let (mut uploads, mut prefixes, mut last, mut is_truncated) = (Vec::new(), Vec::new(), None, false);
    for (position, id) in sorted {
        if last == Some(position) {
            continue;
        }
        let Some(Upload { id, info, .. }) = upload_by_id(call, id).await? else { continue };
        is_truncated = uploads.len() + prefixes.len() == usize::from(max);
        if is_truncated {
            break;
        }
        last = Some(position);
        match position {
            (common, "") => prefixes.push(common.to_owned()),
            (key, _) => uploads.push(dto::MultipartUpload {
                key: Some(encoding.apply(key)),
                upload_id: Some(id),
                initiated: Some(timestamp(info.initiated)),
                initiator: Some(initiator(call)),
                owner: Some(buckets::owner(&call.user)),
                storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
                checksum_algorithm: info.algorithm.map(Algorithm::dto),
                checksum_type: info.checksum_type(),
            }),
        }
    }
    let last = last.filter(|_| is_truncated);
    Ok(dto::ListMultipartUploadsOutput {
        bucket: Some(input.bucket.clone()),
        prefix: Some(encoding.apply(prefix)),
        delimiter: encoding.optional(Some(delimiter)),
        key_marker: Some(encoding.apply(key_marker)),
        upload_id_marker: Some(id_marker.to_owned()),
        max_uploads: Some(max.into()),
        is_truncated: Some(last.is_some()),
        next_key_marker: last.map(|(key, _)| encoding.apply(key)),
        next_upload_id_marker: last.map(|(_, id)| id.to_owned()),
        uploads: Some(uploads),
        common_prefixes: Some(encoding.prefixes(&prefixes)),
        encoding_type: input.encoding_type.clone(),
        ..Default::default()
    })
}
