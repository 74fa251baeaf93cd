//! Finds the bucket of a request, in its host name or in its path.

use axum::http::header::HOST;
use axum::http::request::Parts;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};

use super::guard::header;

/// The domain of virtual-hosted requests. Unlike the parsers of `s3s`, it ignores the port, and treats other hosts as
/// path-style.
#[derive(Clone, Debug)]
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

    pub(super) fn bucket(&self, host: &str) -> Option<String> {
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
        name.strip_suffix(&self.suffix).map(str::to_owned)
    }
}

impl S3Host for Domain {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.bucket(host) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

/// The bucket of a request, for the steps that come before `s3s`.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) bucket: String,
    pub(super) has_key: bool,
}

impl Target {
    /// Returns `None` unless the request has a valid bucket name.
    pub(super) fn of(head: &Parts, domain: Option<&Domain>) -> Option<Target> {
        let path = head.uri.path().strip_prefix('/')?;
        let (bucket, key) = match domain.and_then(|domain| domain.bucket(header(&head.headers, HOST)?)) {
            Some(bucket) => (bucket, path),
            None => {
                path.split_once('/').map_or((path.to_owned(), ""), |(bucket, key)| (bucket.to_owned(), key))
            }
        };
        s3s::path::check_bucket_name(&bucket).then_some(Target { bucket, has_key: !key.is_empty() })
    }
}
