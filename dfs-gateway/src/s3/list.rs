//! `ListObjects`, `ListObjectsV2` and `ListObjectVersions`, and the paging and encoding that they share with the multipart listings.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::{self, EncodingType, ObjectStorageClass, ObjectVersionStorageClass};

use super::checksum::Checksum;
use super::error::{Result, ensure, error};
use super::object::{signed, size, timestamp};
use super::record::Content;
use super::service::Call;
use super::sorted::{Entry, Kind};
use super::walk::{self, Selection};
use super::{buckets, supported};
use crate::secret;

/// The most keys, uploads or parts in one response.
const PAGE_MAX: u16 = 1000;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'*');

pub(super) fn page_size(requested: Option<i32>) -> Result<u16> {
    ensure!(requested.is_none_or(|max| max >= 0), InvalidArgument, "the page size must not be negative");
    Ok(requested.and_then(|max| u16::try_from(max).ok()).map_or(PAGE_MAX, |max| max.min(PAGE_MAX)))
}

/// How a response writes keys. XML cannot hold every character.
#[derive(Clone, Copy, Debug)]
pub(super) struct Encoding {
    is_url: bool,
}

impl Encoding {
    pub(super) const URL: Encoding = Encoding { is_url: true };

    pub(super) fn new(requested: Option<&EncodingType>) -> Result<Encoding> {
        let is_known = requested.is_none_or(|name| name.as_str() == "url");
        ensure!(is_known, InvalidArgument, "encoding-type must be url");
        Ok(Encoding { is_url: requested.is_some() })
    }

    pub(super) fn apply(self, key: &str) -> String {
        if self.is_url { utf8_percent_encode(key, ESCAPED).to_string() } else { key.to_owned() }
    }

    /// Encodes a parameter that the response repeats unless it is empty.
    pub(super) fn optional(self, key: Option<&str>) -> Option<String> {
        key.filter(|key| !key.is_empty()).map(|key| self.apply(key))
    }

    pub(super) fn prefixes(self, prefixes: &[String]) -> Vec<dto::CommonPrefix> {
        prefixes.iter().map(|prefix| dto::CommonPrefix { prefix: Some(self.apply(prefix)) }).collect()
    }
}

/// Returns a key that a response only repeats. It is URL-encoded if it would make the XML unreadable.
pub(super) fn echoed(key: &str) -> String {
    let is_forbidden =
        |c| matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}');
    Encoding { is_url: key.contains(is_forbidden) }.apply(key)
}

fn objects(listed: Vec<(String, Entry)>, encoding: Encoding, owner: Option<&dto::Owner>) -> Vec<dto::Object> {
    let describe = |(key, entry): (String, Entry)| {
        let content = if let Kind::File(content) = entry.kind { content } else { Content::empty() };
        dto::Object {
            key: Some(encoding.apply(&key)),
            size: Some(signed(size(&entry.metadata))),
            last_modified: Some(timestamp(entry.metadata.modified())),
            e_tag: Some(content.etag(&entry.metadata)),
            checksum_algorithm: content.checksum.as_ref().map(|checksum| vec![checksum.algorithm.dto()]),
            checksum_type: content.checksum.as_ref().map(Checksum::kind),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner: owner.cloned(),
            restore_status: None,
        }
    };
    listed.into_iter().map(describe).collect()
}

pub(super) async fn v1(call: &Call, input: dto::ListObjectsInput) -> Result<dto::ListObjectsOutput> {
    let (encoding, max) = (Encoding::new(input.encoding_type.as_ref())?, page_size(input.max_keys)?);
    let (prefix, marker) = (input.prefix.unwrap_or_default(), input.marker.unwrap_or_default());
    let delimiter = input.delimiter.as_deref().unwrap_or_default();
    let selection = Selection { prefix: &prefix, delimiter, after: marker.clone(), max: max.into() };
    let page = walk::page(call, selection).await?;
    Ok(dto::ListObjectsOutput {
        name: Some(input.bucket),
        // botocore does not decode this field, and other SDKs do. It is encoded only if decoding would change it.
        prefix: Some(if prefix.contains(['%', '+']) { encoding.apply(&prefix) } else { echoed(&prefix) }),
        marker: Some(encoding.apply(&marker)),
        delimiter: encoding.optional(input.delimiter.as_deref()),
        max_keys: Some(max.into()),
        is_truncated: Some(page.next.is_some()),
        next_marker: encoding.optional(page.next.as_deref()),
        contents: Some(objects(page.objects, encoding, Some(&buckets::owner(&call.user)))),
        common_prefixes: Some(encoding.prefixes(&page.prefixes)),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub(super) async fn v2(call: &Call, input: dto::ListObjectsV2Input) -> Result<dto::ListObjectsV2Output> {
    let (encoding, max) = (Encoding::new(input.encoding_type.as_ref())?, page_size(input.max_keys)?);
    let token = input.continuation_token.as_deref().filter(|token| !token.is_empty());
    let (listing, after) = match token {
        Some(token) => {
            parse_token(token).ok_or_else(|| error!(InvalidArgument, "the continuation token is invalid"))?
        }
        None => (secret::random(), input.start_after.clone().unwrap_or_default()),
    };
    let prefix = input.prefix.unwrap_or_default();
    let delimiter = input.delimiter.as_deref().unwrap_or_default();
    let page = walk::page(call, Selection { prefix: &prefix, delimiter, after, max: max.into() }).await?;
    let token_of = |next: String| BASE64_URL_SAFE_NO_PAD.encode([&listing, next.as_bytes()].concat());
    let owner = (input.fetch_owner == Some(true)).then(|| buckets::owner(&call.user));
    Ok(dto::ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: Some(encoding.apply(&prefix)),
        start_after: encoding.optional(input.start_after.as_deref()),
        delimiter: encoding.optional(input.delimiter.as_deref()),
        max_keys: Some(max.into()),
        key_count: i32::try_from(page.objects.len() + page.prefixes.len()).ok(),
        is_truncated: Some(page.next.is_some()),
        continuation_token: input.continuation_token,
        next_continuation_token: page.next.map(token_of),
        contents: Some(objects(page.objects, encoding, owner.as_ref())),
        common_prefixes: Some(encoding.prefixes(&page.prefixes)),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

/// Lists each key as its only version, `null`.
pub(super) async fn versions(
    call: &Call,
    input: dto::ListObjectVersionsInput,
) -> Result<dto::ListObjectVersionsOutput> {
    supported::check_version(input.version_id_marker.as_deref().filter(|version| !version.is_empty()))?;
    let prefix =
        Encoding::new(input.encoding_type.as_ref())?.apply(input.prefix.as_deref().unwrap_or_default());
    let listing = dto::ListObjectsInput {
        bucket: input.bucket,
        delimiter: input.delimiter,
        encoding_type: input.encoding_type,
        marker: input.key_marker,
        max_keys: input.max_keys,
        prefix: input.prefix,
        ..Default::default()
    };
    let (page, null) = (v1(call, listing).await?, || "null".to_owned());
    let version = |object: dto::Object| dto::ObjectVersion {
        checksum_algorithm: object.checksum_algorithm,
        checksum_type: object.checksum_type,
        e_tag: object.e_tag,
        is_latest: Some(true),
        key: object.key,
        last_modified: object.last_modified,
        owner: object.owner,
        restore_status: None,
        size: object.size,
        storage_class: Some(ObjectVersionStorageClass::from_static(ObjectVersionStorageClass::STANDARD)),
        version_id: Some(null()),
    };
    Ok(dto::ListObjectVersionsOutput {
        name: page.name,
        prefix: Some(prefix),
        delimiter: page.delimiter,
        encoding_type: page.encoding_type,
        max_keys: page.max_keys,
        is_truncated: page.is_truncated,
        key_marker: page.marker,
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        next_version_id_marker: page.next_marker.as_ref().map(|_| null()),
        next_key_marker: page.next_marker,
        versions: page.contents.map(|objects| objects.into_iter().map(version).collect()),
        common_prefixes: page.common_prefixes,
        ..Default::default()
    })
}

/// Splits a continuation token into a random ID, which only release 0.3.0 uses, and the position from which any gateway can continue.
fn parse_token(token: &str) -> Option<([u8; 8], String)> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
    let (listing, after) = bytes.split_first_chunk()?;
    Some((*listing, str::from_utf8(after).ok()?.to_owned()))
}
