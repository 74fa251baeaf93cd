//! The tags of objects and buckets. An object's tags are in its record, and a bucket's in its settings.

use std::collections::BTreeSet;

use axum::http::HeaderMap;
use s3s::dto;

use super::error::{Result, bail, ensure, error};
use super::guard::{Query, header};
use super::object::Object;
use super::service::Call;
use super::{document, settings, write};

/// Keys with their values, sorted by key.
pub(super) type Tags = Vec<(String, String)>;

// As in S3. Lengths count characters.
const OBJECT_TAGS_MAX: usize = 10;
const BUCKET_TAGS_MAX: usize = 50;
const KEY_MAX: usize = 128;
const VALUE_MAX: usize = 256;

fn checked(mut tags: Tags, max: usize) -> Result<Tags> {
    ensure!(tags.len() <= max, InvalidTag, "there are {} tags; the limit is {max}", tags.len());
    let mut keys = BTreeSet::new();
    for (key, value) in &tags {
        let has_valid_key = (1..=KEY_MAX).contains(&key.chars().count());
        ensure!(has_valid_key, InvalidTag, "a tag's key must have 1 to {KEY_MAX} characters");
        if value.chars().count() > VALUE_MAX {
            bail!(InvalidTag, "the value of the tag {key:?} exceeds {VALUE_MAX} characters");
        }
        if key.chars().chain(value.chars()).any(char::is_control) {
            bail!(InvalidTag, "the tag {key:?} has a control character");
        }
        ensure!(keys.insert(key), InvalidTag, "the tag {key:?} occurs twice");
    }
    tags.sort();
    Ok(tags)
}

fn of_document(tagging: dto::Tagging, max: usize) -> Result<Tags> {
    let pair = |tag: dto::Tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default());
    checked(tagging.tag_set.into_iter().map(pair).collect(), max)
}

/// Returns the tags in the header `x-amz-tagging`.
pub(super) fn of_request(headers: &HeaderMap) -> Result<Tags> {
    let pairs = Query::parse(header(headers, "x-amz-tagging").unwrap_or_default());
    let pairs = pairs.map_err(|_| error!(InvalidArgument, "x-amz-tagging is not URL-encoded UTF-8"))?;
    checked(pairs.0, OBJECT_TAGS_MAX)
}

/// Returns the tags in the field `tagging` of a form.
pub(super) fn of_form(xml: &str) -> Result<Tags> {
    let tagging = document::parse::<dto::Tagging>(xml.as_bytes()).map_err(|cause| {
        error!(MalformedXML, "the field tagging is not a Tagging document: {}", cause.message())
    })?;
    of_document(tagging, OBJECT_TAGS_MAX)
}

fn tag_set(tags: &Tags) -> dto::TagSet {
    tags.iter().map(|(key, value)| dto::Tag { key: Some(key.clone()), value: Some(value.clone()) }).collect()
}

pub(super) async fn get(call: &Call, key: &str) -> Result<dto::GetObjectTaggingOutput> {
    let object = Object::open(&call.user, &call.bucket, key).await?;
    Ok(dto::GetObjectTaggingOutput { tag_set: tag_set(&object.headers.tags), version_id: None })
}

pub(super) async fn put(call: &Call, key: &str) -> Result<()> {
    let tags = of_document(document::of_request(call)?, OBJECT_TAGS_MAX)?;
    write::change_headers(call, key, |headers, _| headers.tags = tags).await
}

pub(super) async fn delete(call: &Call, key: &str) -> Result<()> {
    write::change_headers(call, key, |headers, _| headers.tags.clear()).await
}

pub(super) async fn get_of_bucket(call: &Call) -> Result<dto::GetBucketTaggingOutput> {
    let settings = settings::read(call).await?;
    ensure!(!settings.tags.is_empty(), NoSuchTagSet, "the bucket {} has no tags", call.bucket);
    Ok(dto::GetBucketTaggingOutput { tag_set: tag_set(&settings.tags) })
}

pub(super) async fn put_of_bucket(call: &Call) -> Result<()> {
    let tags = of_document(document::of_request(call)?, BUCKET_TAGS_MAX)?;
    settings::change(call, |settings| settings.tags.clone_from(&tags)).await
}

pub(super) async fn delete_of_bucket(call: &Call) -> Result<()> {
    settings::change(call, |settings| settings.tags.clear()).await
}
