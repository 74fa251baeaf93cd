//! `DeleteObject` and `DeleteObjects`.

use futures_util::{FutureExt, StreamExt, stream};
use s3s::dto;

use super::error::{Result, ensure, if_present};
use super::list::echoed;
use super::location::Location;
use super::service::Call;
use super::{buckets, dirs, supported};

const KEYS_MAX: usize = 1000;
/// The most deletions that one request has in flight.
const CONCURRENCY: usize = 16;

pub(super) async fn one(call: &Call<'_>, input: dto::DeleteObjectInput) -> Result<dto::DeleteObjectOutput> {
    remove(call, &input.bucket, &input.key).await?;
    buckets::sync(&call.user, &input.bucket).await?;
    Ok(dto::DeleteObjectOutput::default())
}

pub(super) async fn many(
    call: &Call<'_>,
    input: dto::DeleteObjectsInput,
) -> Result<dto::DeleteObjectsOutput> {
    let (bucket, dto::Delete { objects, quiet }) = (input.bucket.as_str(), input.delete);
    ensure!(
        (1..=KEYS_MAX).contains(&objects.len()),
        MalformedXML,
        "a request must name 1 to {KEYS_MAX} keys"
    );
    let removals: Vec<_> = objects.iter().map(|object| remove_listed(call, bucket, object).boxed()).collect();
    let results: Vec<_> = stream::iter(removals).buffered(CONCURRENCY).collect().await;
    buckets::sync(&call.user, bucket).await?;
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for (object, result) in objects.into_iter().zip(results) {
        let (key, version_id) = (Some(echoed(&object.key)), object.version_id);
        match result {
            Ok(()) if quiet == Some(true) => {}
            Ok(()) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
            Err(error) => {
                let (code, message) =
                    (Some(error.code().as_str().to_owned()), Some(error.message().to_owned()));
                errors.push(dto::Error { code, key, message, version_id });
            }
        }
    }
    Ok(dto::DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}

async fn remove_listed(call: &Call<'_>, bucket: &str, object: &dto::ObjectIdentifier) -> Result<()> {
    supported::check_version(object.version_id.as_deref().filter(|version| !version.is_empty()))?;
    ensure!(
        object.e_tag.is_none() && object.size.is_none() && object.last_modified_time.is_none(),
        NotImplemented,
        "conditional deletion is not supported"
    );
    remove(call, bucket, &object.key).await
}

/// Deletes a key if it exists. The caller makes that durable.
async fn remove(call: &Call<'_>, bucket: &str, key: &str) -> Result<()> {
    let Ok(location) = Location::new(bucket, key) else { return Ok(()) };
    let (fs, path) = (&call.user.fs, location.path());
    if location.is_marker() {
        dirs::remove_marker(call, path).await?;
    } else if if_present(fs.metadata(path).await)?.is_some_and(|found| found.is_file()) {
        // The test protects FIFOs and symlinks to directories, which are not this key.
        if_present(fs.remove_file(path).await)?;
    } else {
        return Ok(());
    }
    dirs::prune(call, &location).await;
    Ok(())
}
