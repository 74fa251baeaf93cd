//! The hooks that `s3s` calls before an operation: the bucket in the host name, the secret key and the account.

use std::sync::Arc;

use axum::http::header::CONTENT_LENGTH;
use s3s::S3Result;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::host::{S3Host, VirtualHost};

use super::body::XML_MAX;
use super::error::{Error, Result, ensure, error};
use super::guard::{Query, header};
use super::keep_alive::KeepAlive;
use super::supported;
use crate::accounts::Key;
use crate::gateway::Gateway;
use crate::server::Peer;

pub(super) struct Access(pub(super) Arc<Gateway>);

fn unknown_key() -> Error {
    error!(InvalidAccessKeyId, "the access key does not exist; create one with `dfs key create`")
}

impl Access {
    async fn key(&self, id: &str) -> Result<Arc<Key>> {
        self.0.cluster.accounts.key(id).await?.ok_or_else(unknown_key)
    }

    /// Adds the account of a request with a valid signature to its extensions.
    async fn admit(&self, context: &mut S3AccessContext<'_>) -> Result<()> {
        let credentials =
            context.credentials().ok_or_else(|| error!(AccessDenied, "the request is not signed"))?;
        let key = self.key(&credentials.access_key).await?;
        let user = self.0.cluster.accounts.owner(&key.owner).await?.ok_or_else(unknown_key)?;

        let query = context.extensions_mut().remove::<Query>().expect("the guard has parsed the query");
        let operation = context.s3_op().name();
        supported::check(operation, &query, context.headers())?;
        let length = header(context.headers(), CONTENT_LENGTH).and_then(|length| length.parse().ok());
        ensure!(
            matches!(operation, "PutObject" | "UploadPart")
                || length.is_none_or(|length: u64| length <= XML_MAX as u64),
            MaxMessageLengthExceeded,
            "the request body exceeds {XML_MAX} bytes"
        );
        let may_take_long = matches!(operation, "CompleteMultipartUpload" | "CopyObject" | "UploadPartCopy");

        let extensions = context.extensions_mut();
        self.0.admit(&user, extensions.get::<Peer>().expect("the server adds the peer"))?;
        if may_take_long && let Some(keep_alive) = extensions.get::<KeepAlive>() {
            keep_alive.allow();
        }
        extensions.insert(user);
        extensions.insert(query);
        Ok(())
    }
}

#[async_trait::async_trait]
impl S3Auth for Access {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.key(access_key).await?.secret.as_str().into())
    }
}

#[async_trait::async_trait]
impl S3Access for Access {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        Ok(self.admit(context).await?)
    }
}

/// The domain of virtual-hosted requests. Unlike the parsers of `s3s`, it ignores the port, and treats other hosts as
/// path-style.
pub(super) struct Domain {
    /// The domain with a leading dot, in lower case.
    suffix: String,
}

impl Domain {
    pub(super) fn new(domain: &str) -> anyhow::Result<Domain> {
        let is_label =
            |label: &str| !label.is_empty() && label.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
        anyhow::ensure!(
            domain.split('.').all(is_label),
            "--s3-domain {domain}: expected a domain without a scheme or port, such as s3.example.com"
        );
        Ok(Domain { suffix: format!(".{}", domain.to_ascii_lowercase()) })
    }
}

impl S3Host for Domain {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
        Ok(match name.strip_suffix(&self.suffix) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket.to_owned()),
            None => VirtualHost::new(host),
        })
    }
}
