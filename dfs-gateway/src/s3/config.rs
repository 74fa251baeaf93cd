//! The settings of `s3s`, which depend on the request.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::HeaderMap;
use s3s::config::{S3Config, S3ConfigProvider};

tokio::task_local! {
    static OF_REQUEST: Arc<S3Config>;
}

pub(super) struct Provider;

impl S3ConfigProvider for Provider {
    fn snapshot(&self) -> Arc<S3Config> {
        OF_REQUEST.try_with(Arc::clone).unwrap_or_else(|_| config(&HeaderMap::new()))
    }
}

fn config(headers: &HeaderMap) -> Arc<S3Config> {
    let mut config = S3Config::default();
    // The gateway's own options decide both.
    (config.enable_sig_v2, config.put_object_max_size) = (true, None);
    // The guard has refused unsigned headers. It has then added those that stand for signed parameters.
    let names = headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-"));
    config.unsigned_amz_header_allowlist = names.map(str::to_owned).collect();
    Arc::new(config)
}

/// Passes a request that the guard has checked to `s3s`.
pub(super) async fn call(
    s3s: &s3s::service::S3Service,
    request: Request<s3s::Body>,
) -> Result<s3s::HttpResponse, s3s::HttpError> {
    OF_REQUEST.scope(config(request.headers()), s3s.call(request)).await
}
