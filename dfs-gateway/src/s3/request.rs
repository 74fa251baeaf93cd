//! Takes one HTTP request through the guards and `s3s`, and completes its response.

use std::sync::{Arc, OnceLock};

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::header::{CONNECTION, CONTENT_RANGE, CONTENT_SECURITY_POLICY, EXPECT};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use dfs_proto::trace::carry;
use s3s::service::S3Service;

use super::cors::{self, CrossOrigin};
use super::error::{self, Result, bail, error};
use super::guard::{self, Signature};
use super::host::{Domain, Target};
use super::keep_alive::KeepAlive;
use super::region::{self, Credential};
use super::service::Service;
use super::settings::Settings;
use super::{access, body, config, form, read, version2};
use crate::secret;

pub(super) struct Handler {
    pub(super) service: Arc<Service>,
    pub(super) s3s: S3Service,
    pub(super) domain: Option<Domain>,
}

/// An extension in which a request's task leaves what its response needs, even if that starts before the task ends.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) keep_alive: KeepAlive,
    /// The bucket's settings, once the account is known.
    pub(super) settings: OnceLock<Arc<Settings>>,
}

/// An extension with the region for which a request was signed.
#[derive(Clone, Debug)]
pub(super) struct Region(pub(super) String);

pub(super) async fn handle(State(handler): State<Arc<Handler>>, request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let (awaits_continue, is_empty) = (head.headers.contains_key(EXPECT), body.is_end_stream());
    let (id, progress) = (hex::encode_upper(secret::random::<8>()), Arc::new(Progress::default()));
    let cross_origin = CrossOrigin::of(&head).filter(|_| head.method != Method::OPTIONS);
    let cross_origin =
        cross_origin.and_then(|request| Some((request, Target::of(&head, handler.domain.as_ref())?)));
    head.extensions.insert(Arc::clone(&progress));
    let is_safe = head.method.is_safe();
    let respond = Arc::clone(&handler).respond(head, body, id.clone());
    // A task of its own finishes a mutation even if the client disconnects.
    let mut response = if is_safe {
        respond.await
    } else {
        progress.keep_alive.wait_for(tokio::spawn(carry(respond))).await
    };

    let settings = progress.settings.get();
    let (is_success, headers) = (response.status().is_success(), response.headers_mut());
    if let Some((request, target)) = cross_origin {
        let store = &handler.service.settings;
        let allowed = match settings {
            Some(settings) => request.allowed_by(settings),
            None => request.allowed_by_name(store, &target.bucket).await.unwrap_or_default(),
        };
        headers.extend(allowed.unwrap_or_default());
    }
    if settings.is_none_or(|settings| settings.cors.is_some()) {
        cors::vary(headers);
    }
    headers.insert("x-amz-request-id", id.try_into().expect("hexadecimal digits are a valid value"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    // hyper sends `100 Continue` only when a body is read. After a response without one, botocore misreads the next
    // response on the same connection.
    if awaits_continue && (is_empty || !is_success) {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

impl Handler {
    async fn respond(self: Arc<Self>, head: Parts, body: Body, id: String) -> Response {
        let mut response = self.route(head, body).await.unwrap_or_else(error::Error::into_response);
        let status = response.status();
        // s3s cannot set this status for HEAD.
        if status == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if status.is_client_error() || status.is_server_error() {
            error::complete(response.body_mut(), status, &id);
        }
        response.map(Body::new)
    }

    async fn route(&self, head: Parts, body: Body) -> Result<Response<s3s::Body>> {
        let target = || Target::of(&head, self.domain.as_ref());
        if head.method == Method::OPTIONS {
            let (bucket, mut response) = (target().map(|target| target.bucket), Response::default());
            *response.headers_mut() =
                Box::pin(cors::preflight(&self.service.settings, &head, bucket.as_deref())).await?;
            return Ok(response);
        }
        if form::is_form(&head) {
            let target =
                target().ok_or_else(|| error!(InvalidBucketName, "a form must be sent to a bucket"))?;
            if target.has_key {
                bail!(MethodNotAllowed, "a form must be sent to its bucket, with the key in a field");
            }
            return Box::pin(form::upload(&self.service, head, &target.bucket, body)).await;
        }
        self.call_s3s(head, body).await
    }

    async fn call_s3s(&self, mut head: Parts, body: Body) -> Result<Response<s3s::Body>> {
        let (query, signature) = guard::check(&mut head, self.service.gateway.config.s3_refuse_signature_v2)?;
        let mut translation = None;
        match &signature {
            Signature::None => {}
            Signature::V2 => {
                Box::pin(version2::translate(&self.service, self.domain.as_ref(), &mut head)).await?
            }
            Signature::V4(v4) => {
                if let Some(credential) = Credential::parse(&v4.credential) {
                    head.extensions.insert(Region(credential.region.to_owned()));
                    if credential.needs_substitute() {
                        let key = access::key(&self.service, credential.key).await?;
                        translation = Some(region::translate(&mut head, v4, credential, &key.secret)?);
                    }
                }
            }
        }
        let (body, rejection) = body::checked(&mut head, &query, body, translation);
        let is_attributes = query.get("attributes").is_some();
        head.extensions.insert(query);
        let mut response = config::call(&self.s3s, Request::from_parts(head, body)).await;
        if is_attributes && let Ok(response) = &mut response {
            read::unquote_etag(response.body_mut());
        }
        match rejection.take() {
            Some(error) => Err(error),
            None => response.map_err(|cause| error!(InternalError, "cannot encode the response: {cause:?}")),
        }
    }
}
