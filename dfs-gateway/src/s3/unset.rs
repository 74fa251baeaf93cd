//! Answers for the settings that no bucket or object can have. Clients read them, and expect S3's answer for "none".

use axum::http::StatusCode;
use s3s::dto;

use super::buckets;
use super::error::{Error, Result, error};
use super::object::Object;
use super::service::Call;

/// Checks the bucket, for an answer with an empty document. Deleting a setting that does not exist succeeds in the same way.
pub(super) async fn check(call: &Call) -> Result<()> {
    buckets::check(&call.user, &call.bucket).await.map(drop)
}

pub(super) async fn not_found<Output>(call: &Call, code: &'static str, setting: &str) -> Result<Output> {
    check(call).await?;
    Err(Error::custom(code, StatusCode::NOT_FOUND, format!("the bucket {} has no {setting}", call.bucket)))
}

pub(super) async fn configuration<Output>(call: &Call) -> Result<Output> {
    not_found(call, "NoSuchConfiguration", "such configuration").await
}

pub(super) async fn payment(call: &Call) -> Result<dto::GetBucketRequestPaymentOutput> {
    check(call).await?;
    Ok(dto::GetBucketRequestPaymentOutput { payer: Some(dto::Payer::from_static(dto::Payer::BUCKET_OWNER)) })
}

pub(super) async fn no_lock<Output>(call: &Call, key: &str) -> Result<Output> {
    Object::open(&call.user, &call.bucket, key).await?;
    // Clients recognise this case by S3's wording.
    Err(error!(InvalidRequest, "Bucket is missing Object Lock Configuration"))
}
