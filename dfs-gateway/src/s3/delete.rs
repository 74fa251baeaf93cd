//! `DeleteObject` and `DeleteObjects`, with their conditions.

use std::collections::BTreeMap;

use futures_util::{FutureExt, StreamExt, stream};
use s3s::{S3ErrorCode, dto};

use super::error::{Error, Result, bail, ensure, if_present};
use super::guard::header;
use super::list::echoed;
use super::location::Location;
use super::object::{Object, signed, timestamp};
use super::service::Call;
use super::{buckets, dirs, document, supported};
use crate::conditions;

const KEYS_MAX: usize = 1000;
/// The most deletions that one request has in flight.
const CONCURRENCY: usize = 16;

/// What an object must be in order to be deleted.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct Expected<'a> {
    etags: Option<&'a str>,
    size: Option<i64>,
    modified: Option<&'a dto::Timestamp>,
}

pub(super) async fn one(call: &Call, input: dto::DeleteObjectInput) -> Result<()> {
    let (etags, modified) = (header(&call.headers, "if-match"), input.if_match_last_modified_time.as_ref());
    let expected = Expected { etags, size: input.if_match_size, modified };
    if let Some(location) = remove(call, &input.key, expected).await? {
        dirs::prune(call, &location).await;
    }
    buckets::sync(&call.user, &input.bucket).await
}

pub(super) async fn many(call: &Call) -> Result<dto::DeleteObjectsOutput> {
    let dto::Delete { objects, quiet } = document::of_request::<dto::Delete>(call)?;
    if !(1..=KEYS_MAX).contains(&objects.len()) {
        bail!(MalformedXML, "a request must name 1 to {KEYS_MAX} keys");
    }
    let removals: Vec<_> = objects.iter().map(|object| remove_listed(call, object).boxed()).collect();
    let results: Vec<_> = stream::iter(removals).buffered(CONCURRENCY).collect().await;
    // Prune each emptied directory once, through any one of its deleted keys.
    let removed = results.iter().flatten().flatten().map(|location| (location.path().parent(), location));
    let removed: BTreeMap<_, _> = removed.collect();
    let prunings: Vec<_> =
        removed.into_values().map(|location| dirs::prune(call, location).boxed()).collect();
    stream::iter(prunings).buffer_unordered(CONCURRENCY).collect::<()>().await;
    buckets::sync(&call.user, &call.bucket).await?;
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for (object, result) in objects.iter().zip(results) {
        let (key, version_id) = (Some(echoed(&object.key)), object.version_id.clone());
        match result {
            Ok(_) if quiet == Some(true) => {}
            Ok(_) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
            Err(error) => {
                let (code, message) =
                    (Some(error.code().as_str().to_owned()), Some(error.message().to_owned()));
                errors.push(dto::Error { code, key, message, version_id });
            }
        }
    }
    Ok(dto::DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}

async fn remove_listed<'a>(
    call: &'a Call,
    object: &'a dto::ObjectIdentifier,
) -> Result<Option<Location<'a>>> {
    supported::check_version(object.version_id.as_deref().filter(|version| !version.is_empty()))?;
    let (etags, modified) = (object.e_tag.as_ref().map(dto::ETag::value), object.last_modified_time.as_ref());
    remove(call, &object.key, Expected { etags, size: object.size, modified }).await
}

/// Deletes a key, and returns its location if it existed. The caller prunes its directories and makes that durable.
async fn remove<'a>(call: &'a Call, key: &'a str, expected: Expected<'_>) -> Result<Option<Location<'a>>> {
    let Ok(location) = Location::new(&call.bucket, key) else { return Ok(None) };
    match remove_at(call, &location, expected).await {
        Err(error)
            if *error.code() == S3ErrorCode::AccessDenied && dirs::leads_out(call, &location).await =>
        {
            Err(dirs::outside(&location))
        }
        existed => Ok(existed?.then_some(location)),
    }
}

async fn remove_at(call: &Call, location: &Location<'_>, expected: Expected<'_>) -> Result<bool> {
    let (fs, path) = (&call.user.fs, location.path());
    if expected != Expected::default() {
        let Some(object) = find_expected(call, location, expected).await? else { return Ok(false) };
        if !remove_unchanged(call, location, object).await?
            && find_expected(call, location, expected).await?.is_some()
        {
            return Err(Error::replaced_meanwhile());
        }
    } else if location.is_marker() {
        dirs::remove_marker(call, location).await?;
    } else {
        // FIFOs and symlinks to directories are not this key. A dangling symlink is, if its target was deleted first.
        let is_key = match if_present(fs.metadata(path).await)? {
            Some(found) => found.is_file(),
            None => if_present(fs.symlink_metadata(path).await)?.is_some_and(|found| found.is_symlink()),
        };
        if !is_key {
            return Ok(false);
        }
        if_present(dirs::confined(call).remove_file(path).await)?;
    }
    Ok(true)
}

/// Opens an object, or fails if it exists and is not the expected one.
async fn find_expected(
    call: &Call,
    location: &Location<'_>,
    expected: Expected<'_>,
) -> Result<Option<Object>> {
    let Some(object) = Object::find(&call.user, location).await? else { return Ok(None) };
    let is_expected = expected.etags.is_none_or(|etags| conditions::matches(etags, object.etag().value()))
        && expected.size.is_none_or(|size| size == signed(object.len()))
        && expected.modified.is_none_or(|modified| *modified == timestamp(object.modified()));
    ensure!(is_expected, PreconditionFailed, "the object does not meet the request's conditions");
    Ok(Some(object))
}

/// Deletes an object unless it has changed since it was opened, and returns whether it did.
pub(super) async fn remove_unchanged(call: &Call, location: &Location<'_>, object: Object) -> Result<bool> {
    if location.is_marker() {
        // A marker has no contents that could change.
        return dirs::remove_marker(call, location).await.map(|()| true);
    }
    dirs::unlink_unchanged(&dirs::confined(call), location.path(), &object.metadata).await
}
