//! Answers for the settings that no bucket or object can have. Clients read them, and expect S3's answer for "none".

use axum::http::StatusCode;
use s3s::dto;

use super::buckets;
use super::error::{Error, Result, error};
use super::object::Object;
use super::service::Call;

/// Answers with an empty document. Deleting a setting that does not exist succeeds in the same way.
pub(super) async fn empty<Input, Output: Default>(call: &Call<'_>, _: Input) -> Result<Output> {
    buckets::check(&call.user, &call.bucket).await?;
    Ok(Output::default())
}

macro_rules! not_found {
    ($($function:ident = $code:literal, $setting:literal;)+) => {
        $(pub(super) async fn $function<Input, Output>(call: &Call<'_>, _: Input) -> Result<Output> {
            buckets::check(&call.user, &call.bucket).await?;
            let message = format!("the bucket {} has no {}", call.bucket, $setting);
            Err(Error::custom($code, StatusCode::NOT_FOUND, message))
        })+
    };
}

not_found! {
    configuration = "NoSuchConfiguration", "such configuration";
    encryption = "ServerSideEncryptionConfigurationNotFoundError", "server-side encryption";
    object_lock = "ObjectLockConfigurationNotFoundError", "object lock";
    ownership = "OwnershipControlsNotFoundError", "ownership controls";
    replication = "ReplicationConfigurationNotFoundError", "replication rules";
    website = "NoSuchWebsiteConfiguration", "website";
}

pub(super) async fn payment(
    call: &Call<'_>,
    _: dto::GetBucketRequestPaymentInput,
) -> Result<dto::GetBucketRequestPaymentOutput> {
    buckets::check(&call.user, &call.bucket).await?;
    Ok(dto::GetBucketRequestPaymentOutput { payer: Some(dto::Payer::from_static(dto::Payer::BUCKET_OWNER)) })
}

async fn no_lock<Output>(call: &Call<'_>, key: &str) -> Result<Output> {
    Object::open(&call.user, &call.bucket, key).await?;
    // Clients recognise this case by S3's wording.
    Err(error!(InvalidRequest, "Bucket is missing Object Lock Configuration"))
}

pub(super) async fn retention(
    call: &Call<'_>,
    input: dto::GetObjectRetentionInput,
) -> Result<dto::GetObjectRetentionOutput> {
    no_lock(call, &input.key).await
}

pub(super) async fn legal_hold(
    call: &Call<'_>,
    input: dto::GetObjectLegalHoldInput,
) -> Result<dto::GetObjectLegalHoldOutput> {
    no_lock(call, &input.key).await
}
