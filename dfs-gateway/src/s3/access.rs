//! Decides as whom a request runs, and what its key allows. `s3s` calls these hooks before an operation.

use std::sync::Arc;

use axum::http::header::CONTENT_LENGTH;
use axum::http::{Extensions, HeaderMap, Method};
use dfs_proto::actor::Via;
use s3s::S3Result;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};

use super::body::XML_MAX;
use super::error::{Error, Result, ensure, error};
use super::guard::{Query, header};
use super::request::Progress;
use super::service::{Call, Service};
use super::{acl, copy, public, supported};
use crate::accounts::{Key, KeyScope, User};
use crate::server::{Basis, Peer};

pub(super) struct Access(pub(super) Arc<Service>);

/// What a request asks for.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) operation: &'a str,
    pub(super) method: &'a Method,
    /// Empty if the operation has none. So is the key.
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    pub(super) query: &'a Query,
    pub(super) headers: &'a HeaderMap,
}

fn unknown_key() -> Error {
    error!(InvalidAccessKeyId, "the access key does not exist; create one with `dfs key create`")
}

pub(super) async fn key(service: &Service, id: &str) -> Result<Arc<Key>> {
    service.gateway.cluster.accounts.key(id).await?.ok_or_else(unknown_key)
}

/// Admits a request. `key_id` names the key of a verified signature, and is `None` for an anonymous request.
pub(super) async fn admit(
    service: &Arc<Service>,
    extensions: &Extensions,
    key_id: Option<&str>,
    request: Request<'_>,
) -> Result<Call> {
    let Request { operation, bucket, headers, .. } = request;
    let (user, scope, visitor) = if let Some(id) = key_id {
        Via::assume(&format!("key:{id}"));
        let key = key(service, id).await?;
        let user = service.gateway.cluster.accounts.owner(&key.owner).await?.ok_or_else(unknown_key)?;
        (restrict(user, &key.scope, request)?, key.scope.clone(), None)
    } else {
        let (user, visitor) = Box::pin(public::admit(service, request)).await?;
        (user, KeyScope::default(), Some(visitor))
    };
    let peer = extensions.get::<Peer>().expect("the server adds the peer").clone();
    service.gateway.admit(&user, &peer)?;
    if let Some(id) = key_id {
        peer.depend_on(Basis::Key(id.to_owned()));
    }
    let settings =
        if bucket.is_empty() { Arc::default() } else { service.settings.of(&user, bucket).await? };
    let progress = extensions.get::<Arc<Progress>>().expect("the handler adds the progress");
    drop(progress.settings.set(Arc::clone(&settings)));

    supported::check(request)?;
    for name in ["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"] {
        let is_expected = header(headers, name).is_none_or(|owner| owner == user.account.name);
        ensure!(is_expected, AccessDenied, "{name} is not the name of the bucket's account");
    }
    let call = Call { scope, visitor, peer: Some(peer), ..Call::new(service, user, bucket, settings) };
    if matches!(operation, "PutObject" | "CopyObject" | "CreateMultipartUpload")
        && acl::of_request(headers)? == Some(true)
    {
        Box::pin(acl::publish_object(&call)).await?;
    }
    if matches!(operation, "CompleteMultipartUpload" | "CopyObject" | "UploadPartCopy") {
        progress.keep_alive.allow();
    }
    Ok(call)
}

/// Enforces the scope of a key, and returns the user with which its request runs.
fn restrict(user: Arc<User>, scope: &KeyScope, request: Request<'_>) -> Result<Arc<User>> {
    ensure!(!scope.read_only || request.method.is_safe(), AccessDenied, "the access key is read-only");
    let Some(only) = &scope.bucket else { return Ok(user) };
    let source = copy::source_name(request.headers)?;
    let is_in_scope = (request.bucket == only || request.operation == "ListBuckets")
        && source.is_none_or(|(bucket, _)| bucket == *only);
    ensure!(is_in_scope, AccessDenied, "the access key is limited to the bucket {only}");
    // Many clients create their bucket before every upload.
    let is_creation = request.operation == "CreateBucket" && acl::of_request(request.headers)? != Some(true);
    let is_for_objects = !request.key.is_empty() || request.operation == "DeleteObjects";
    ensure!(
        request.method.is_safe() || is_for_objects || is_creation,
        AccessDenied,
        "the access key is limited to the objects of the bucket {only}, and cannot change the bucket itself"
    );
    // No symlink leads out of the bucket.
    Ok(Arc::new(User { account: user.account.clone(), fs: user.fs.beneath(1) }))
}

impl Access {
    async fn admit(&self, context: &mut S3AccessContext<'_>) -> Result<()> {
        let mut extensions = std::mem::take(context.extensions_mut());
        let (operation, path, headers) = (context.s3_op().name(), context.s3_path(), context.headers());
        let request = Request {
            operation,
            method: context.method(),
            bucket: path.get_bucket_name().unwrap_or_default(),
            key: path.get_object_key().unwrap_or_default(),
            query: extensions.get().expect("the guard has parsed the query"),
            headers,
        };
        let key_id = context.credentials().map(|credentials| credentials.access_key.as_str());
        let call = admit(&self.0, &extensions, key_id, request).await?;
        let length = header(headers, CONTENT_LENGTH).and_then(|length| length.parse().ok());
        let is_bounded = matches!(operation, "PutObject" | "UploadPart")
            || length.is_none_or(|length: u64| length <= XML_MAX as u64);
        ensure!(is_bounded, MaxMessageLengthExceeded, "the request body exceeds {XML_MAX} bytes");
        extensions.insert(call);
        *context.extensions_mut() = extensions;
        Ok(())
    }
}

#[async_trait::async_trait]
impl S3Auth for Access {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(key(&self.0, access_key).await?.secret.as_str().into())
    }
}

#[async_trait::async_trait]
impl S3Access for Access {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        Ok(self.admit(context).await?)
    }

    async fn get_object(&self, request: &mut s3s::S3Request<s3s::dto::GetObjectInput>) -> S3Result<()> {
        // The gateway applies this parameter itself. s3s would refuse a file name that is not ASCII.
        request.input.response_content_disposition = None;
        Ok(())
    }
}
