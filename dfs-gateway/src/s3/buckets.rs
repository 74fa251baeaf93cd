//! Buckets: the directories in an account's root whose names are valid bucket names.

use std::collections::BTreeMap;

use dfs_client::fs::Metadata;
use s3s::dto;

use super::error::{Error, Result, bail, ensure, error, if_present, is_missing};
use super::multipart;
use super::object::timestamp;
use super::service::Call;
use super::{acl, dirs, public};
use crate::accounts::User;

/// The most buckets in one response.
const PAGE_MAX: usize = 10_000;

pub(super) fn path(bucket: &str) -> String {
    format!("/{bucket}")
}

fn missing(bucket: &str) -> Error {
    error!(NoSuchBucket, "the bucket {bucket} does not exist")
}

/// Returns a bucket's directory, or fails with `NoSuchBucket`.
pub(super) async fn check(user: &User, bucket: &str) -> Result<Metadata> {
    if_present(user.fs.metadata(path(bucket)).await)?.filter(Metadata::is_dir).ok_or_else(|| missing(bucket))
}

/// Makes this gateway's changes durable, or fails with `NoSuchBucket`. The master's log is one sequence, so the sync of
/// one directory covers all.
pub(super) async fn sync(user: &User, bucket: &str) -> Result<()> {
    if_present(user.fs.sync_dir(path(bucket)).await)?.ok_or_else(|| missing(bucket))
}

/// Returns the account as the owner of everything that it sees.
pub(super) fn owner(user: &User) -> dto::Owner {
    dto::Owner { display_name: Some(user.account.name.clone()), id: Some(user.account.name.clone()) }
}

pub(super) async fn list(call: &Call, input: dto::ListBucketsInput) -> Result<dto::ListBucketsOutput> {
    let max = input.max_buckets.map_or(PAGE_MAX, |max| usize::try_from(max).unwrap_or(0));
    ensure!((1..=PAGE_MAX).contains(&max), InvalidArgument, "max-buckets must be 1 to {PAGE_MAX}");
    let (prefix, after) =
        (input.prefix.as_deref().unwrap_or_default(), input.continuation_token.unwrap_or_default());
    let (mut entries, mut found, mut is_truncated) =
        (call.user.fs.read_dir("/").await?, BTreeMap::new(), false);
    while let Some(entry) = entries.next_entry().await? {
        let Ok(name) = entry.file_name().into_string() else { continue };
        if !s3s::path::check_bucket_name(&name) || !name.starts_with(prefix) || name <= after {
            continue;
        }
        if call.scope.bucket.as_ref().is_some_and(|only| *only != name) {
            continue;
        }
        let is_symlink = entry.file_type().is_symlink();
        match if is_symlink { call.user.fs.metadata(entry.path()).await } else { entry.metadata().await } {
            Ok(dir) if dir.is_dir() => drop(found.insert(name, dir.created())),
            Err(error) if !is_missing(&error) && error.errno() != libc::EACCES => return Err(error.into()),
            _ => {}
        }
        if found.len() > max {
            is_truncated = found.pop_last().is_some();
        }
    }
    let continuation_token = found.keys().next_back().filter(|_| is_truncated).cloned();
    let buckets = found.into_iter().map(|(name, created)| dto::Bucket {
        name: Some(name),
        creation_date: Some(timestamp(created)),
        ..dto::Bucket::default()
    });
    let (buckets, owner) = (Some(buckets.collect()), Some(owner(&call.user)));
    Ok(dto::ListBucketsOutput { buckets, continuation_token, owner, prefix: input.prefix })
}

pub(super) async fn create(call: &Call, input: dto::CreateBucketInput) -> Result<dto::CreateBucketOutput> {
    let given = input.create_bucket_configuration.unwrap_or_default();
    let is_general_purpose = given.bucket.is_none() && given.location.is_none();
    ensure!(is_general_purpose, NotImplemented, "directory buckets are not supported");
    let (fs, bucket, is_public) =
        (&call.user.fs, &input.bucket, acl::of_request(&call.headers)? == Some(true));
    if is_public {
        public::check_allowed(call)?;
    }
    let is_new = match fs.create_dir(path(bucket)).await {
        Err(error) if error.errno() == libc::EEXIST => false,
        result => result.map(|()| true)?,
    };
    if !is_new {
        let dir = if_present(fs.metadata(path(bucket)).await)?.filter(Metadata::is_dir);
        let Some(dir) = dir else {
            bail!(BucketAlreadyExists, "the name {bucket} is taken by something that is not a directory");
        };
        let is_usable = dir.uid() == call.user.account.uid || fs.access(path(bucket), 3).await.is_ok();
        ensure!(is_usable, BucketAlreadyExists, "the bucket {bucket} exists, and belongs to another user");
        // S3 repeats a creation without an error only in its first region.
        let is_first_region =
            region(call).is_none() && given.location_constraint.is_none_or(|name| name.as_str().is_empty());
        ensure!(is_first_region, BucketAlreadyOwnedByYou, "the bucket {bucket} already exists");
    }
    fs.sync_dir("/").await?;
    if is_public && let Err(error) = acl::publish_bucket(call).await {
        if is_new {
            drop(fs.remove_dir(path(bucket)).await);
        }
        return Err(error);
    }
    Ok(dto::CreateBucketOutput { location: Some(path(bucket)), ..Default::default() })
}

/// Returns the request's region, unless it is S3's default.
fn region(call: &Call) -> Option<String> {
    call.region.clone().filter(|region| !matches!(region.as_str(), "us-east-1" | "US"))
}

pub(super) async fn head(call: &Call) -> Result<dto::HeadBucketOutput> {
    check(&call.user, &call.bucket).await?;
    // A bucket is in every region, so no client is sent elsewhere.
    Ok(dto::HeadBucketOutput { bucket_region: call.region.clone(), ..Default::default() })
}

pub(super) async fn location(call: &Call) -> Result<dto::GetBucketLocationOutput> {
    check(&call.user, &call.bucket).await?;
    Ok(dto::GetBucketLocationOutput { location_constraint: region(call).map(Into::into) })
}

pub(super) async fn delete(call: &Call) -> Result<()> {
    let (fs, bucket, dir) = (call.deleting(), &call.bucket, path(&call.bucket));
    let ino = check(&call.user, bucket).await?.ino();
    let mut result = fs.remove_dir(&dir).await;
    if result.as_ref().is_err_and(|error| error.errno() == libc::ENOTEMPTY)
        && dirs::empty_bucket(call, ino).await.unwrap_or(false)
    {
        result = fs.remove_dir(&dir).await;
    }
    match result.as_ref().map_err(|error| error.errno()) {
        Err(libc::ENOTEMPTY) => bail!(
            BucketNotEmpty,
            "the bucket {bucket} has objects, snapshots, or files that S3 does not list"
        ),
        Err(libc::ENOTDIR) => bail!(InvalidRequest, "{bucket} is a symlink; remove it on a mount"),
        Err(libc::ENOENT) => return Err(missing(bucket)),
        _ => result?,
    }
    fs.sync_dir("/").await?;
    call.service.settings.remove(bucket, ino).await?;
    for (_, id) in multipart::uploads_in(call, bucket).await? {
        if let Some(upload) = multipart::upload_by_id(call, &id).await? {
            call.staging().remove(&upload).await?;
        }
    }
    Ok(())
}
