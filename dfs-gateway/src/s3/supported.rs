//! The operations, parameters and headers that the gateway implements. All others give `NotImplemented`.
//!
//! These are allowlists because `s3s` ignores what it does not know: it would run `DELETE /bucket/key?annotation` as
//! `DeleteObject`.

use axum::http::HeaderMap;

use super::checksum::Algorithm;
use super::error::{Result, ensure, error};
use super::guard::Query;

const READ_PARAMETERS: &[&str] = &[
    "partNumber",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "versionId",
];

/// Returns the query parameters of an operation, or `None` if it is not implemented.
fn parameters(operation: &str) -> Option<&'static [&'static str]> {
    Some(match operation {
        "CreateBucket" | "HeadBucket" | "DeleteBucket" | "PutObject" | "CopyObject" => &[],
        "ListBuckets" => &["bucket-region", "continuation-token", "max-buckets", "prefix"],
        "GetBucketLocation" => &["location"],
        "GetBucketVersioning" => &["versioning"],
        "ListObjects" => &["delimiter", "encoding-type", "marker", "max-keys", "prefix"],
        "ListObjectsV2" => &[
            "continuation-token",
            "delimiter",
            "encoding-type",
            "fetch-owner",
            "list-type",
            "max-keys",
            "prefix",
            "start-after",
        ],
        "GetObject" | "HeadObject" => READ_PARAMETERS,
        "GetObjectAttributes" => &["attributes", "versionId"],
        "GetObjectTagging" => &["tagging", "versionId"],
        "DeleteObject" => &["versionId"],
        "DeleteObjects" => &["delete"],
        "CreateMultipartUpload" => &["uploads"],
        "UploadPart" | "UploadPartCopy" => &["partNumber", "uploadId"],
        "CompleteMultipartUpload" | "AbortMultipartUpload" => &["uploadId"],
        "ListParts" => &["encoding-type", "max-parts", "part-number-marker", "uploadId"],
        "ListMultipartUploads" => &[
            "delimiter",
            "encoding-type",
            "key-marker",
            "max-uploads",
            "prefix",
            "upload-id-marker",
            "uploads",
        ],
        _ => return None,
    })
}

pub(super) fn check(operation: &str, query: &Query, headers: &HeaderMap) -> Result<()> {
    let known =
        parameters(operation).ok_or_else(|| error!(NotImplemented, "{operation} is not supported"))?;
    for (name, value) in &query.0 {
        // S3 reserves names that start with `x-` for the client's own use.
        let is_private = name.starts_with("x-") && !name.starts_with("x-amz-");
        ensure!(
            is_private || known.contains(&name.as_str()),
            NotImplemented,
            "the parameter {name:?} is not supported for {operation}"
        );
        if name == "versionId" {
            check_version(Some(value))?;
        }
    }
    for (name, value) in headers {
        let value = value.to_str().unwrap_or("?");
        ensure!(
            value.is_empty() || accepts(operation, name.as_str(), value),
            NotImplemented,
            "the header {name} is not supported for {operation}, or not with this value"
        );
    }
    Ok(())
}

/// Accepts the version that every object of an unversioned bucket has.
pub(super) fn check_version(version: Option<&str>) -> Result<()> {
    ensure!(
        version.is_none_or(|version| version == "null"),
        NotImplemented,
        "object versions are not supported"
    );
    Ok(())
}

fn accepts(operation: &str, name: &str, value: &str) -> bool {
    let reads = matches!(operation, "GetObject" | "HeadObject" | "GetObjectAttributes");
    let publishes = matches!(operation, "PutObject" | "CopyObject" | "CompleteMultipartUpload");
    let copies = matches!(operation, "CopyObject" | "UploadPartCopy");
    let Some(name) = name.strip_prefix("x-amz-") else {
        return match name {
            "if-match" => reads || publishes,
            "if-none-match" => reads || (publishes && value == "*"),
            "if-modified-since" | "if-unmodified-since" => reads,
            "content-range" => false,
            _ => true,
        };
    };
    match name {
        // The signature and the payload.
        "content-sha256" | "date" | "decoded-content-length" => true,
        "checksum-mode" | "checksum-type" | "mp-object-size" => true,
        "checksum-algorithm" | "sdk-checksum-algorithm" => Algorithm::named(value).is_some(),
        "trailer" => Algorithm::of_header(value).is_some(),
        "max-parts" | "metadata-directive" | "object-attributes" | "part-number-marker" => true,
        "copy-source" | "copy-source-if-match" | "copy-source-if-none-match" => copies,
        "copy-source-if-modified-since" | "copy-source-if-unmodified-since" => copies,
        "copy-source-range" => operation == "UploadPartCopy",
        // Requests that only restate the default.
        "acl" => matches!(value, "private" | "bucket-owner-full-control"),
        "storage-class" => value == "STANDARD",
        "object-ownership" => value == "BucketOwnerEnforced",
        "bucket-object-lock-enabled" => value.eq_ignore_ascii_case("false"),
        // No object has tags, annotations, a retention period, a restore status or a price.
        "tagging-directive" | "object-annotation-directive" | "bypass-governance-retention" => true,
        "optional-object-attributes" | "request-payer" => true,
        // Information about the client.
        "api-version" | "te" | "user-agent" => true,
        _ => name.starts_with("meta-") || Algorithm::of_header(&format!("x-amz-{name}")).is_some(),
    }
}
