//! Refuses the unsupported S3 parameters and headers that ask for a guarantee. All other unknown ones are ignored.

use super::access::Request;
use super::checksum::Algorithm;
use super::error::{Result, bail, ensure};

/// The parameters that select another operation, in S3 or in other servers.
pub(super) const SUBRESOURCES: &[&str] = &[
    "abac",
    "accelerate",
    "acl",
    "analytics",
    "annotation",
    "append",
    "attributes",
    "cors",
    "delete",
    "encryption",
    "events",
    "intelligent-tiering",
    "inventory",
    "lambdaArn",
    "legal-hold",
    "lifecycle",
    "location",
    "logging",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "metadataTable",
    "metrics",
    "notification",
    "object-lock",
    "ownershipControls",
    "partNumber",
    "policy",
    "policyStatus",
    "position",
    "publicAccessBlock",
    "renameObject",
    "replication",
    "requestPayment",
    "restore",
    "retention",
    "select",
    "session",
    "symlink",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];

/// The storage classes whose objects can be read at once. They guarantee no more than `STANDARD`, and are stored as `STANDARD`.
const STORAGE_CLASSES: [&str; 6] =
    ["STANDARD", "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER_IR"];

/// The families of `x-amz-` headers that ask for an unsupported guarantee.
const REFUSED_PREFIXES: [&str; 6] = [
    "server-side-encryption",
    "copy-source-server-side-encryption",
    "object-lock-",
    "grant-",
    "if-",
    "rename-",
];

pub(super) fn check(request: Request<'_>) -> Result<()> {
    let operation = request.operation;
    for (name, value) in &request.query.0 {
        let is_accepted = accepts_parameter(request, name, value);
        ensure!(is_accepted, NotImplemented, "the parameter {name:?} is not supported for {operation}");
        if name == "versionId" {
            check_version(Some(value))?;
        }
    }
    for (name, value) in request.headers {
        let value = value.to_str().unwrap_or("?");
        ensure!(
            value.is_empty() || accepts_header(request, name.as_str(), value),
            NotImplemented,
            "the header {name} is not supported for {operation}, or not with this value"
        );
    }
    Ok(())
}

/// Accepts the version that every object of an unversioned bucket has.
pub(super) fn check_version(version: Option<&str>) -> Result<()> {
    if version.is_some_and(|version| version != "null") {
        bail!(NotImplemented, "object versions are not supported");
    }
    Ok(())
}

/// Returns `false` for a query parameter that may select another operation. `s3s` ignores an unknown subresource, and would run `DELETE
/// /bucket/key?future` as `DeleteObject`.
fn accepts_parameter(request: Request<'_>, name: &str, value: &str) -> bool {
    let own: &[&str] = match request.operation {
        "GetObject" | "HeadObject" => &["partNumber", "versionId"],
        "DeleteObject" => &["versionId"],
        "PutObject" | "CopyObject" | "CreateBucket" | "DeleteBucket" | "HeadBucket" => &[],
        "ListBuckets" | "ListObjects" | "ListObjectsV2" => &[],
        _ => return true,
    };
    // A subresource has no value. S3 reserves names that start with `x-` for the client's own use.
    let may_be_new_subresource = !request.method.is_safe() && value.is_empty() && !name.starts_with("x-");
    own.contains(&name) || !(SUBRESOURCES.contains(&name) || may_be_new_subresource)
}

fn accepts_header(request: Request<'_>, name: &str, value: &str) -> bool {
    let (operation, reads) = (request.operation, request.method.is_safe());
    let publishes = matches!(operation, "PutObject" | "CopyObject" | "CompleteMultipartUpload");
    let Some(name) = name.strip_prefix("x-amz-") else {
        return match name {
            "if-match" => reads || publishes || operation == "DeleteObject",
            "if-none-match" => reads || (publishes && value == "*"),
            "if-unmodified-since" | "content-range" => reads,
            _ => true,
        };
    };
    match name {
        "checksum-mode" | "checksum-type" => true,
        "checksum-algorithm" | "sdk-checksum-algorithm" => Algorithm::named(value).is_some(),
        "trailer" => Algorithm::of_header(value).is_some(),
        "copy-source" => reads || matches!(operation, "CopyObject" | "UploadPartCopy"),
        "copy-source-range" => reads || operation == "UploadPartCopy",
        "if-match-size" | "if-match-last-modified-time" => operation == "DeleteObject",
        "storage-class" => STORAGE_CLASSES.contains(&value),
        "bucket-object-lock-enabled" => value.eq_ignore_ascii_case("false"),
        "object-lock-legal-hold" => value.eq_ignore_ascii_case("OFF"),
        "write-offset-bytes" => false,
        _ if name.starts_with("checksum-") => Algorithm::of_header(&format!("x-amz-{name}")).is_some(),
        _ => !REFUSED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)),
    }
}
